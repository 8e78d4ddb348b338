//! Measures the CPU time that a token adds to a call of etcd's API, in turns between a server with authentication and one without.

use std::error::Error;
use std::path::Path;

use bytes::Bytes;
use futures::future::try_join_all;
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

use crate::Failure;
use crate::connection::channel;
use crate::connection::etcd_v3::auth_client::AuthClient;
use crate::connection::etcd_v3::kv_client::KvClient;
use crate::connection::etcd_v3::{self as etcd, PutRequest, RangeRequest};
use crate::etcd::leader_of;
use crate::figure::{Figure, Limit, Spread};
use crate::operation::Operation;
use crate::processes::{ClusterSettings, Members, Servers};
use crate::usage::threads_ms;

/// The turns are short, so that both servers meet the same noise from the rest of the machine.
const CALLERS: usize = 64;
const CALLS_EACH: usize = 30;
/// The name of the callers' user and of its role.
const USER: &str = "app";
const PASSWORD: &str = "benchmark";

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// One node, and a connection to its port for etcd's clients.
struct Server {
    process: Servers,
    channel: Channel,
    token: Option<AsciiMetadataValue>,
}

impl Server {
    async fn start(program: &Path, directory: &Path, name: &str) -> Outcome<Self> {
        let (members, ports) = Members::on_loopback(2)?.halves();
        let addr = ports.addrs().swap_remove(0);
        let settings = ClusterSettings {
            binary: program.to_owned(),
            directory: directory.to_owned(),
            name: name.to_owned(),
            members,
            partitions: 1,
            http: None,
            flags: vec!["--etcd".to_owned(), addr.clone()],
        };

        let mut process = Servers::start(settings, &[1])?;
        leader_of(&ports, || process.check()).await?;
        Ok(Self { process, channel: channel(&addr).await?, token: None })
    }

    /// Enables authentication, and logs in as a user who may use one prefix.
    async fn protect(&mut self) -> Outcome<()> {
        let mut auth = AuthClient::new(self.channel.clone());
        let perm_type = etcd::permission::Type::Readwrite.into();
        let perm = Some(etcd::Permission { perm_type, key: "app/".into(), range_end: "app0".into() });
        auth.role_add(etcd::AuthRoleAddRequest { name: USER.into() }).await?;
        auth.role_grant_permission(etcd::AuthRoleGrantPermissionRequest { name: USER.into(), perm }).await?;
        for name in ["root", USER] {
            auth.user_add(etcd::AuthUserAddRequest { name: name.into(), password: PASSWORD.into(), ..Default::default() })
                .await?;
            auth.user_grant_role(etcd::AuthUserGrantRoleRequest { user: name.into(), role: name.into() }).await?;
        }
        auth.auth_enable(etcd::AuthEnableRequest {}).await?;

        let login = auth.authenticate(etcd::AuthenticateRequest { name: USER.into(), password: PASSWORD.into() }).await?;
        self.token = Some(login.into_inner().token.parse()?);
        Ok(())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    /// Returns the server's CPU time for one turn of puts or gets.
    async fn cost_ms(&self, operation: Operation) -> Outcome<f64> {
        let caller = async |number: usize| {
            let mut client = KvClient::new(self.channel.clone());
            for key in std::iter::repeat_n(Bytes::from(format!("app/{number}")), CALLS_EACH) {
                if operation == Operation::Put {
                    client.put(self.request(PutRequest::new(key, Bytes::new()))).await?;
                } else {
                    client.range(self.request(RangeRequest { key, ..Default::default() })).await?;
                }
            }
            Outcome::Ok(())
        };

        let pid = self.process.pid(1)?;
        let used_ms = || threads_ms(pid, "").ok_or("the server's CPU time cannot be read");
        let before = used_ms()?;
        try_join_all((0..CALLERS).map(caller)).await?;
        Ok(used_ms()? - before)
    }
}

/// Runs the benchmark, with its data below `directory`.
pub async fn run(program: &Path, directory: &Path, rounds: u64) -> Result<Vec<Figure>, Failure> {
    measure(program, directory, rounds).await.map_err(Failure::doing("measuring the cost of a token"))
}

async fn measure(program: &Path, directory: &Path, rounds: u64) -> Outcome<Vec<Figure>> {
    let directory = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(directory)?;
    let open = Server::start(program, directory.path(), "open").await?;
    let mut protected = Server::start(program, directory.path(), "protected").await?;
    protected.protect().await?;

    let mut figures = Vec::new();
    for operation in [Operation::Put, Operation::Get] {
        let mut ratios = Vec::new();
        for _ in 0..rounds {
            ratios.push(protected.cost_ms(operation).await? / open.cost_ms(operation).await?);
        }

        let Spread { median, least, most } = Spread::of(&ratios);
        let name = format!("{}: server CPU with a token ({least:.2} to {most:.2})", operation.name());
        figures.push(Figure {
            experiment: "token",
            name,
            value: median,
            unit: "x without",
            limit: Limit::None,
            note: String::new(),
        });
    }
    Ok(figures)
}

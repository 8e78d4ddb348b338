//! Measures the cost of TLS and authorization. An unauthenticated and an authenticated three-node cluster run side by side
//! and get the same load alternately. Each figure is the median of the ratios over the rounds. The authenticated cluster is
//! called by a user with 64 grants.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use hyper_util::rt::TokioIo;
use kontiki::access::Right;
use kontiki::{Client, ClientOptions, Dial as _, PartitionId, Secret, TcpDial, UserToken, limits};
use kontiki_tls::Credentials;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::time::Instant;
use tonic::transport::Endpoint;

use crate::connection::Connection;
use crate::connection::kontiki_v1::kv_client::KvClient;
use crate::figure::Spread;
use crate::keys::{Distribution, Keyspace};
use crate::load::{self, Load, Tally};
use crate::operation::Operation;
use crate::processes::{self, ClusterSettings, Members, Servers};
use crate::{Failure, leaders, workload};

const CALLERS: usize = 64;
/// The number of clients that connect at once, as they would after a server restart.
const CROWD: usize = 1000;
/// The names of the access paths, in the order of [`Side::ways`].
const WAYS: [&str; 2] = ["streamed", "unary"];

/// One of the two clusters.
struct Side {
    servers: Servers,
    leader: String,
    token: Option<UserToken>,
    ways: [Connection; 2],
}

impl Side {
    async fn start(server: &Path, directory: &Path, members: Members, secret: Option<Secret>) -> Result<Self, Failure> {
        let mut flags = Vec::new();
        let addrs = members.addrs();
        if let Some(secret) = &secret {
            let file = directory.join("secret");
            std::fs::write(&file, secret.expose()).map_err(Failure::doing("writing the secret"))?;
            flags = vec!["--secret-file".to_owned(), file.display().to_string()];
        }

        let name = if secret.is_some() { "closed" } else { "open" }.to_owned();
        let settings = ClusterSettings {
            binary: server.into(),
            directory: directory.into(),
            name,
            members,
            partitions: 1,
            http: None,
            flags,
        };

        let mut servers = Servers::start(settings, &[1, 2, 3])?;
        let root =
            processes::connect(&mut servers, &addrs, &ClientOptions { secret: secret.clone(), ..Default::default() }).await?;
        processes::wait_until_served(&mut servers, &root, addrs.len()).await?;
        leaders::lead(&root, 1, PartitionId(2)).await?;

        let token = if secret.is_some() { Some(add_user(&root).await.map_err(Failure::doing("adding a user"))?) } else { None };
        let client =
            processes::connect(&mut servers, &addrs, &ClientOptions { token: token.clone(), ..Default::default() }).await?;
        let ways = [Connection::Library(client), unary(&addrs[0], token.clone())?];
        Ok(Self { servers, leader: addrs[0].clone(), token, ways })
    }

    async fn load(&self, way: usize, operation: Operation, keyspace: &Arc<Keyspace>, seed: u64) -> Result<Tally, Failure> {
        let load = Load {
            connections: &self.ways[way..=way],
            keyspace,
            operation,
            distribution: Distribution::Uniform,
            callers: CALLERS,
            rate: None,
            warm_up: Duration::from_millis(300),
            window: Duration::from_millis(1500),
            servers: &self.servers.pids(),
            device: None,
            seed,
        };
        let tally = load.run().await?;
        tally.first_error.clone().map_or(Ok(tally), |error| Err(Failure::new(error)))
    }

    /// Measures the time until each of many new connections has received a response.
    async fn crowd(&self) -> Result<Duration, Failure> {
        let connections: Result<Vec<_>, _> = (0..CROWD).map(|_| unary(&self.leader, self.token.clone())).collect();
        let since = Instant::now();
        let calls = connections?.into_iter().map(|mut one| tokio::spawn(async move { one.get("key".into()).await.map(|_| one) }));
        let answers = try_join_all(calls).await.map_err(Failure::doing("waiting for the clients"))?;
        let took = since.elapsed();
        answers.into_iter().find_map(Result::err).map_or(Ok(took), |error| Err(Failure::new(error)))
    }
}

async fn add_user(root: &Client) -> Result<UserToken, kontiki::Error> {
    let (token, _) = root.add_user("bench", None).await?;
    let others = (2..limits::USER_GRANTS_MAX).map(|at| Right::Read.on_prefix(format!("other/{at}/")));
    root.grant("bench", others.chain([Right::Read.everywhere(), Right::Write.everywhere()]).collect::<Vec<_>>()).await?;
    Ok(token)
}

/// Returns a plain gRPC client with one connection, which is opened by the first call.
fn unary(addr: &str, token: Option<UserToken>) -> Result<Connection, Failure> {
    let guard = token.is_some().then(|| TcpDial.guard(Credentials { token, ..Credentials::default() })).transpose();
    let guard = guard.map_err(Failure::doing("reading the token"))?;
    let addr = addr.to_owned();
    let connector = tower::service_fn(move |_| {
        let guard = guard.clone();
        let addr = addr.clone();
        async move {
            let io = TcpDial.dial(addr.clone()).await?;
            Ok::<_, std::io::Error>(TokioIo::new(if let Some(guard) = guard { guard.connect(io, &addr).await? } else { io }))
        }
    });
    Ok(Connection::Grpc(KvClient::new(Endpoint::from_static("http://node").connect_with_connector_lazy(connector))))
}

/// Runs the benchmark, and passes each line of the result to `say`.
pub async fn run(server: &Path, directory: &Path, rounds: u64, say: &dyn Fn(&str)) -> Result<(), Failure> {
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    raised.map_err(Failure::doing("raising the limit of open files"))?;

    let directory = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(directory);
    let directory = directory.map_err(Failure::doing("making a directory"))?;
    let (first, second) = Members::on_loopback(6)?.halves();
    let secret = Secret::generate().map_err(Failure::doing("making a secret"))?;
    let open = Side::start(server, directory.path(), first, None).await?;
    let closed = Side::start(server, directory.path(), second, Some(secret)).await?;
    let keyspace = Arc::new(Keyspace::new(workload::KEYS_LOADED, workload::VALUE_BYTES));
    for side in [&open, &closed] {
        load::fill(&side.ways[..1], &keyspace, 1).await?;
    }

    for (operation, way) in [(Operation::Get, 0), (Operation::Get, 1), (Operation::Put, 0), (Operation::Put, 1)] {
        let mut rates = Vec::new();
        let mut tails = Vec::new();
        for round in 0..rounds {
            let plain = open.load(way, operation, &keyspace, round);
            let tls = closed.load(way, operation, &keyspace, round);
            let (plain, tls) = if round % 2 == 0 {
                (plain.await?, tls.await?)
            } else {
                let tls = tls.await?;
                (plain.await?, tls)
            };
            rates.push(tls.per_second() / plain.per_second());
            tails.push(tls.latency.value_at_quantile(0.99) as f64 / plain.latency.value_at_quantile(0.99) as f64);
        }

        let rate = Spread::of(&rates).median;
        let tail = Spread::of(&tails).median;
        say(&format!(
            "{} {:<8}  throughput {rate:.2} (target 0.90)  99th percentile {tail:.2} (target 1.15)",
            operation.name(),
            WAYS[way]
        ));
    }

    let plain = open.crowd().await?;
    let tls = closed.crowd().await?;
    say(&format!("{CROWD} clients connect at once: all are served after {tls:.2?} (target 2 s); without TLS {plain:.2?}"));
    Ok(())
}

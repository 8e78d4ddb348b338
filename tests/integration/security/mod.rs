//! Tests authenticated clusters over real TLS on loopback.
//!
//! ```text
//!   matrix       each operation on keys x each kind of caller x each path to a replica
//!   methods      each method of the proto files x each kind of caller
//!   http2        the limits on malformed requests and on small frames
//!   rules        when changes take effect; audit rows; nodes that are cut off
//!   watches      watches and leases: which keys they show, and what a revocation ends
//!   namespaces   what a team may do and see in other namespaces
//!   explanations who learns why a call was slow
//!   checks       who may compare the replicas
//!   copies       who may read exports and backups
//!   readmission  a removed node returns to a closed cluster
//!   etcd         the etcd front end
//!   passwords    etcd's passwords and roles; any certificate of an authority
//!   etcd_front   its snapshots and WebSockets
//!   files        the program, with certificates from openssl; a change of secret; a connection
//!                flood
//!   services     nodes with the cryptography of default features, and each type of key
//!   settings     a setting that requests protection gets it, or is refused or reported
//! ```
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test with real files, sockets and processes"
)]
#![allow(clippy::unwrap_used, reason = "the helpers of tests fail as these do")]

mod checks;
mod copies;
mod etcd;
mod etcd_front;
mod explanations;
mod files;
mod http2;
mod matrix;
mod methods;
mod namespaces;
mod partitions;
mod passwords;
mod readmission;
mod rules;
mod services;
mod settings;
mod transactions;
mod watches;

use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use kontiki::access::Grant;
use kontiki::dial::TcpDial;
use kontiki::{Client, ClientOptions, Dial as _, Node, NodeBuilder, Secret, UserToken};
use kontiki_client::rpc::Remote;
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::DEADLINE;
use kontiki_tls::Credentials;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

/// A new cluster in this process, authenticated by a cluster secret and split at `b/m`.
struct Closed {
    nodes: Vec<Node>,
    builders: Vec<NodeBuilder>,
    secret: Secret,
    root: Client,
    _folder: TempDir,
}

impl Closed {
    async fn start(count: u64, tune: impl Fn(NodeBuilder) -> NodeBuilder) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let secret = Secret::generate().unwrap();
        let members: Vec<_> = (1..=count).map(|id| (id, free_addr())).collect();
        let builder = |(id, addr): &(u64, String)| {
            let node = Node::builder(folder.path().join(id.to_string()))
                .node_id(*id)
                .listen(addr)
                .members(members.clone());
            let node = node.boundaries(["b/m"]).secret(secret.expose()).balance(false);
            tune(node)
        };
        let builders: Vec<_> = members.iter().map(builder).collect();
        let nodes = futures::future::try_join_all(builders.iter().cloned().map(NodeBuilder::start))
            .await
            .unwrap();
        for node in &nodes {
            node.ready(DEADLINE).await.unwrap();
        }
        let options = ClientOptions { secret: Some(secret.clone()), ..ClientOptions::default() };
        let root = Client::connect_with(nodes.iter().map(Node::addr), options).await.unwrap();
        Self { nodes, builders, secret, root, _folder: folder }
    }

    async fn user(&self, name: &str, grants: &[Grant]) -> UserToken {
        let (token, _) = self.root.add_user(name, None).await.unwrap();
        if !grants.is_empty() {
            assert_eq!(self.root.grant(name, grants).await.unwrap().unconfirmed, []);
        }
        token
    }

    async fn client(&self, token: &UserToken) -> Client {
        let options = ClientOptions { token: Some(token.clone()), ..ClientOptions::default() };
        Client::connect_with([self.nodes[0].addr()], options).await.unwrap()
    }
}

fn with_token(token: &UserToken) -> Credentials {
    Credentials { token: Some(token.clone()), ..Credentials::default() }
}

/// Returns a direct connection to one node, which bypasses client-side routing.
fn remote(node: &Node, token: Option<&UserToken>) -> Remote {
    Remote::new(
        node.addr(),
        Arc::new(TcpDial),
        &ClientOptions { token: token.cloned(), ..ClientOptions::default() },
    )
    .unwrap()
}

/// A connection for generated gRPC code.
fn channel(node: &Node, credentials: &Credentials) -> Channel {
    channel_to(node.addr(), credentials)
}

fn channel_to(addr: &str, credentials: &Credentials) -> Channel {
    let addr = addr.to_owned();
    let guard = (!credentials.is_empty()).then(|| TcpDial.guard(credentials.clone()).unwrap());
    Endpoint::from_static("http://node").connect_with_connector_lazy(tower::service_fn(move |_| {
        let addr = addr.clone();
        let guard = guard.clone();
        async move {
            let io = TcpDial.dial(addr.clone()).await?;
            Ok::<_, std::io::Error>(TokioIo::new(if let Some(guard) = guard {
                guard.connect(io, &addr).await?
            } else {
                io
            }))
        }
    }))
}

/// Polls until `is_so` returns true.
pub(crate) async fn until(what: &str, mut is_so: impl AsyncFnMut() -> bool) {
    let asking = async {
        while !is_so().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(DEADLINE, asking).await.unwrap_or_else(|_| panic!("not in time: {what}"));
}

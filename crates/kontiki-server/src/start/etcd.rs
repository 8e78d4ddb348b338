//! Starts the etcd front end.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::StreamExt as _;
use kontiki_client::Client;
use kontiki_etcd::{Front, Settings};
use kontiki_types::Error;
use tokio::task::JoinSet;
use tonic::transport::server::Connected as _;

use super::sockets::acceptor;
use crate::base::env::{Env, Listener};
use crate::base::etcd::WriteSnapshot;
use crate::base::options::NodeOptions;
use crate::services::etcd::{EtcdCaller, EtcdHost};
use crate::state::this_node::ThisNode;
use crate::transport::handshake::Acceptor;
use crate::transport::incoming::Incoming;

/// Returns the `host:port` at which clients reach a front end whose configured address is `told` and whose bound address is
/// `listening`.
fn advertised(told: &str, listening: &str, own: &str) -> String {
    let is_anywhere = listening.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_unspecified());
    let (host, _) = if is_anywhere { own } else { told }.rsplit_once(':').unwrap_or_default();
    format!("{host}:{}", listening.rsplit_once(':').unwrap_or_default().1)
}

/// Returns a future that serves the listener, with at most `places` concurrent connections, until the node stops.
pub(super) fn start(
    env: &Env,
    options: &NodeOptions,
    this: &ThisNode,
    client: &Client,
    snapshots: Option<WriteSnapshot>,
    (listener, addr, places): (Box<dyn Listener>, String, u64),
) -> Result<impl Future<Output = ()> + use<>, Error> {
    let (etcd, own) = (options.etcd.clone(), this.info().addr);
    let reached_at = etcd.advertise.unwrap_or_else(|| advertised(&etcd.listen.unwrap_or_default(), &addr, &own));
    let guard = options.security.guard(env, this.identity().store, vec![own, reached_at.clone()], "h2,http/1.1")?;
    let url = format!("{}://{reached_at}", if guard.is_some() { "https" } else { "http" });
    tracing::info!(%url, namespace = etcd.namespace, "the node answers the clients of etcd");
    let (namespace, version, seed) = (etcd.namespace, etcd.version, env.seed.wrapping_add(this.incarnation().nonce));
    let settings =
        Settings { namespace, url, version, progress_every: etcd.progress_every, compact_after: etcd.compact_after, seed };
    let front = Front::new(Arc::new(EtcdHost(this.clone(), snapshots)), client.clone(), settings, this.stopping().clone());
    let acceptor = acceptor(guard, this, options).map(|acceptor| Acceptor { is_tls_only: etcd.is_tls_only, ..acceptor });
    let incoming = Incoming::new(listener, acceptor, places, this.cut().clone());
    let (this, is_http_open) = (this.clone(), options.security.http_open);
    Ok(async move {
        let mut tasks = JoinSet::new();
        tasks.spawn(front.clone().run());
        let mut incoming = std::pin::pin!(incoming.into_stream().take_until(this.stopping().cancelled()));
        while let Some(Ok(connection)) = incoming.next().await {
            let caller = Arc::new(EtcdCaller::new(this.clone(), connection.connect_info(), is_http_open));
            tasks.spawn(front.clone().serve(connection, caller));
            while tasks.try_join_next().is_some() {}
        }
        while tasks.join_next().await.is_some() {}
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_told_an_address_that_they_can_reach() {
        assert_eq!(advertised("localhost:0", "127.0.0.1:4711", "kv1:7601"), "localhost:4711");
        assert_eq!(advertised("0.0.0.0:2379", "0.0.0.0:2379", "kv1:7601"), "kv1:2379");
        assert_eq!(advertised("[::]:2379", "[::]:2379", "[fd00::1]:7601"), "[fd00::1]:2379");
    }
}

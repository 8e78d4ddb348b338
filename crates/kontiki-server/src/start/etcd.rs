//! Starts the etcd front end.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use kontiki_client::Client;
use kontiki_etcd::{Front, Settings, Tuning};
use kontiki_types::Error;
use kontiki_types::limits::{PINNED_RAISED_BYTES_MAX, PINNED_RAISED_OPS_MAX};
use tokio::task::JoinSet;
use tonic::transport::server::Connected as _;

use super::sockets::acceptor;
use crate::base::env::{Env, Listener};
use crate::base::etcd::{EtcdOptions, WriteSnapshot};
use crate::base::options::NodeOptions;
use crate::services::etcd::{EtcdCaller, EtcdHost, EtcdLogins};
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

/// Returns the address to advertise by default: the first that other machines can reach, or the first address if there is none.
fn most_public(reached: &[String]) -> String {
    let is_local =
        |addr: &str| addr.starts_with("localhost:") || addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_loopback());
    reached.iter().find(|addr| !is_local(addr)).or(reached.first()).cloned().unwrap_or_default()
}

fn tuning(etcd: &EtcdOptions, scheme: &str) -> Tuning {
    let at_most = |what: &str, given: usize, limit: usize| {
        if given > limit {
            tracing::warn!("the limit on {what} is set to {given}, and is lowered to {limit}, which is the highest possible");
        }
        given.min(limit)
    };
    let mut tuning = Tuning::default();
    tuning.txn_ops_max = at_most("the operations of an etcd transaction", etcd.txn_ops_max, PINNED_RAISED_OPS_MAX);
    tuning.request_bytes_max = at_most("the bytes of an etcd request", etcd.request_bytes_max, PINNED_RAISED_BYTES_MAX);
    tuning.kept_revisions = etcd.kept_revisions;
    tuning.origins = etcd.origins.clone().filter(|origins| !origins.iter().any(|origin| origin == "*"));
    tuning.more_urls = etcd.more_advertise.iter().map(|addr| format!("{scheme}://{addr}")).collect();
    tuning
}

/// Listeners, each with its bound address.
type Listeners = Vec<(Box<dyn Listener>, String)>;

/// Returns a future that serves the listeners until the node stops. `places` is the limit on concurrent connections, which is
/// divided equally among the listeners.
pub(super) fn start(
    env: &Env,
    options: &NodeOptions,
    this: &ThisNode,
    client: &Client,
    snapshots: Option<WriteSnapshot>,
    (listeners, places): (Listeners, u64),
) -> Result<impl Future<Output = ()> + use<>, Error> {
    let logins = Arc::new(EtcdLogins::new(&options.etcd));
    let (etcd, own) = (options.etcd.clone(), this.info().addr);
    let listens = options.etcd.listens();
    let reached: Vec<_> = listens.iter().zip(&listeners).map(|((told, _), (_, addr))| advertised(told, addr, &own)).collect();
    let reached_at = etcd.advertise.clone().unwrap_or_else(|| most_public(&reached));
    let named = [vec![own, reached_at.clone()], etcd.more_advertise.clone(), reached].concat();
    let guard = options.security.guard(env, this.identity().store, named, "h2,http/1.1")?;
    guard.iter().filter(|_| !etcd.is_tls13_only).for_each(|guard| guard.allow_tls12());
    let scheme = if guard.is_some() { "https" } else { "http" };
    let (url, host) = (format!("{scheme}://{reached_at}"), EtcdHost(this.clone(), tuning(&etcd, scheme), snapshots));
    tracing::info!(%url, namespace = etcd.namespace, "the node answers the clients of etcd");
    let (namespace, version, seed) = (etcd.namespace, etcd.version, env.seed.wrapping_add(this.incarnation().nonce));
    let settings =
        Settings { namespace, url, version, progress_every: etcd.progress_every, compact_after: etcd.compact_after, seed };
    let front = Front::new(Arc::new(host), client.clone(), settings, this.stopping().clone());
    let (share, mut incoming) = (places / listeners.len().max(1) as u64, stream::SelectAll::new());
    for ((listener, _), (_, is_tls_only)) in listeners.into_iter().zip(listens) {
        let acceptor = acceptor(guard.clone(), this, options).map(|acceptor| Acceptor { is_tls_only, ..acceptor });
        incoming.push(Incoming::new(listener, acceptor, share, this.cut().clone()).into_stream().boxed());
    }
    let (this, is_http_open) = (this.clone(), options.security.http_open);
    Ok(async move {
        let mut tasks = JoinSet::new();
        tasks.spawn(front.clone().run());
        let mut incoming = std::pin::pin!(incoming.take_until(this.stopping().cancelled()));
        while let Some(Ok(connection)) = incoming.next().await {
            let caller = Arc::new(EtcdCaller::new(this.clone(), connection.connect_info(), is_http_open, logins.clone()));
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
        let first = |addrs: &[&str]| most_public(&addrs.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(first(&["127.0.0.1:1", "localhost:2", "[::1]:3", "kv1:4", "kv1:5"]), "kv1:4");
        assert_eq!(first(&["localhost:1", "127.0.0.1:2"]), "localhost:1");
    }
}

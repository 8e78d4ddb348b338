//! Starts the etcd front end.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kontiki_client::Client;
use kontiki_etcd::{Front, Settings, Tuning};
use kontiki_tls::{Guard, NodeCredentials, Tls};
use kontiki_types::Error;
use kontiki_types::access::relative_time;
use kontiki_types::limits::{PINNED_RAISED_BYTES_MAX, PINNED_RAISED_OPS_MAX};
use kontiki_types::problem::{Problem, Severity, code};
use tokio::task::JoinSet;
use tonic::transport::server::Connected as _;

use crate::base::env::{Env, Listener};
use crate::base::etcd::{EtcdOptions, Scheme};
use crate::base::options::NodeOptions;
use crate::services::etcd::{EtcdCaller, EtcdHost, EtcdPort};
use crate::state::this_node::ThisNode;
use crate::transport::batching;
use crate::transport::handshake::Acceptor;
use crate::transport::incoming::Incoming;

/// The addresses for metrics together get the port's limit on connections divided by this.
const MONITORING_SHARE: u64 = 16;
/// The interval at which the port is checked for problems.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A refusal is a problem once it has lasted this many checks. A new cluster needs a moment to
/// create the namespace.
const REFUSALS_MIN: u32 = 4;

/// A `host:port` and its scheme.
type Url = (String, Scheme);

/// Returns the `host:port` at which clients reach a front end whose configured address is `told`
/// and whose bound address is `listening`.
fn advertised(told: &str, listening: &str, own: &str) -> String {
    let is_anywhere = listening.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_unspecified());
    let (host, _) = if is_anywhere { own } else { told }.rsplit_once(':').unwrap_or_default();
    format!("{host}:{}", listening.rsplit_once(':').unwrap_or_default().1)
}

/// Returns the URLs for the member list, given those at which the listeners are reached. The
/// default is the first that other machines can reach. An advertised address without a scheme gets
/// that of the listener that it most likely leads to.
fn urls(etcd: &EtcdOptions, mut reached: Vec<Url>) -> Vec<Url> {
    reached.sort_by_key(|(addr, _)| {
        addr.starts_with("localhost:")
            || addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_loopback())
    });
    let takes_plaintext = reached.iter().any(|(_, scheme)| *scheme != Scheme::Https);
    let given = etcd.advertised().map(|(addr, given)| {
        let listener = reached.iter().min_by_key(|(own, _)| {
            (own != addr, own.rsplit(':').next() != addr.rsplit(':').next())
        });
        let is_kept = given != Scheme::Unstated && takes_plaintext;
        (addr.to_owned(), listener.filter(|_| !is_kept).map_or(given, |(_, scheme)| *scheme))
    });
    reached.first().filter(|_| etcd.advertise.is_none()).cloned().into_iter().chain(given).collect()
}

/// Builds the port's TLS layer, if the node has credentials. `addrs` are the addresses that a
/// generated certificate must name.
fn guard(
    env: &Env,
    options: &NodeOptions,
    this: &ThisNode,
    addrs: Vec<String>,
) -> Result<Option<Arc<dyn Guard>>, Error> {
    let store = this.own.identity().store;
    let protocol = "h2,http/1.1";
    let guard =
        match options.etcd.certificates.clone() {
            Some(own) => {
                let tls = Tls::separate(
                    own,
                    NodeCredentials { store, addrs, protocol, wall_ms: env.wall_ms.clone() },
                );
                Some(Arc::new(tls.map_err(|error| {
                    Error::new(error.kind(), format!("for the etcd port, {error}"))
                })?) as Arc<dyn Guard>)
            }
            None => options.security.guard(env, store, addrs, protocol)?,
        };
    guard.iter().filter(|_| !options.etcd.is_tls13_only).for_each(|guard| guard.allow_tls12());
    Ok(guard)
}

/// Lists the port's problems: that it refuses all calls, and that its own certificate, if it has
/// one, needs an operator.
async fn watch_port(this: ThisNode, front: Front, own_guard: Option<Arc<dyn Guard>>) {
    let node = this.node;
    let mut refusals = 0;
    let mut logged = None;
    loop {
        let refusal = front.refusal().filter(|_| this.standing.is_ready());
        refusals = if refusal.is_some() { refusals + 1 } else { 0 };
        let refused = refusal.filter(|_| refusals >= REFUSALS_MIN).map(|why| {
            let summary = format!(
                "the etcd port of {node} refuses all calls, because it has no namespace to serve"
            );
            Problem::new(code::PORT_UNAVAILABLE, Severity::Critical, summary, why)
        });
        let expiring = own_guard.as_deref().and_then(|guard| expiry(&this, guard));
        this.problems
            .note("etcd port", refused.into_iter().chain(expiring).map(|problem| problem.on(node)));

        let warning = own_guard.as_ref().and_then(|guard| guard.own().warning);
        if let Some(new) = warning.as_ref().filter(|_| warning != logged) {
            tracing::warn!("on the etcd port, {new}");
        }
        logged = warning;
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

fn expiry(this: &ThisNode, guard: &dyn Guard) -> Option<Problem> {
    let now_ms = this.wall_ms();
    let end_ms = guard.own().expires_ms?;
    let (severity, verb) = if end_ms > now_ms {
        (Severity::Warning, "expires")
    } else {
        (Severity::Critical, "expired")
    };
    let summary = format!(
        "the certificate of the etcd port of {} {verb} {}",
        this.node,
        relative_time(end_ms, now_ms)
    );
    (now_ms >= guard.due_ms()?)
        .then(|| Problem::new(code::CERTIFICATE_EXPIRES, severity, summary, "replace it"))
}

/// Logs who gets more permissions than the operator may expect.
fn warn_of_exposure(NodeOptions { etcd, .. }: &NodeOptions, this: &ThisNode) {
    if etcd.is_open && !this.access.has_logins() {
        tracing::warn!(
            "--etcd-open lets etcd clients without credentials make every call until \
             `etcdctl auth enable`"
        );
    }
}

fn tuning(NodeOptions { etcd, security, .. }: &NodeOptions, more_urls: Vec<String>) -> Tuning {
    let at_most = |what: &str, given: usize, limit: usize| {
        if given > limit {
            tracing::warn!(
                "the limit on {what} is set to {given}, and is lowered to {limit}, which is the \
                 highest possible"
            );
        }
        given.min(limit)
    };
    let mut tuning = Tuning::default();
    tuning.txn_ops_max =
        at_most("the operations of an etcd transaction", etcd.txn_ops_max, PINNED_RAISED_OPS_MAX);
    tuning.request_bytes_max =
        at_most("the bytes of an etcd request", etcd.request_bytes_max, PINNED_RAISED_BYTES_MAX);
    tuning.kept_revisions = etcd.kept_revisions;
    tuning.origins = etcd.origins.clone();
    tuning.more_urls = more_urls;
    tuning.follows_etcd = etcd.follows_etcd();
    tuning.has_peer_tls = security.has_credentials();
    tuning
}

/// Listeners, each with its bound address.
type Listeners = Vec<(Box<dyn Listener>, String)>;

/// Returns a future that serves the listeners until the node stops. `places` is the limit on
/// concurrent connections, which is divided among the listeners.
pub(super) fn start(
    env: &Env,
    options: &NodeOptions,
    this: &ThisNode,
    client: &Client,
    (listeners, places): (Listeners, u64),
) -> Result<impl Future<Output = ()> + use<>, Error> {
    let etcd = options.etcd.clone();
    let own = this.own.info().addr;
    let listens = options.etcd.listens();
    let bound = listens.iter().zip(&listeners);
    let reached: Vec<Url> = bound
        .map(|((told, served), (_, addr))| (advertised(told, addr, &own), served.scheme))
        .collect();
    let for_api = listens.iter().filter(|(_, served)| !served.is_monitoring_only).count();
    let urls = urls(&etcd, reached[..for_api].to_vec());
    let guard = guard(
        env,
        options,
        this,
        urls.iter().chain(&reached).map(|(addr, _)| addr.clone()).chain([own]).collect(),
    )?;
    let port = Arc::new(EtcdPort::new(options, urls.iter().map(|(_, scheme)| *scheme).collect()));

    let mut texts = urls.iter().map(|(addr, scheme)| match (scheme, &guard) {
        (Scheme::Http, _) | (Scheme::Unstated, None) => format!("http://{addr}"),
        (Scheme::Https, _) | (Scheme::Unstated, Some(_)) => format!("https://{addr}"),
    });
    let url = texts.next().unwrap_or_default();
    let host = EtcdHost(this.clone(), tuning(options, texts.collect()), options.etcd_snapshots);
    warn_of_exposure(options, this);
    tracing::info!(%url, namespace = etcd.namespace, "the node answers the clients of etcd");

    let seed = env.seed.wrapping_add(this.own.incarnation().nonce);
    let settings = Settings {
        namespace: etcd.namespace,
        url,
        version: etcd.version,
        progress_every: etcd.progress_every,
        compact_after: etcd.compact_after,
        seed,
    };
    let front = Front::new(Arc::new(host), client.clone(), settings, this.stopping.clone());
    let for_metrics = (listens.len() - for_api) as u64;
    let for_api = for_api as u64;

    let reserved = places / MONITORING_SHARE * for_metrics.min(1);
    let mut incoming = stream::SelectAll::new();
    for ((listener, _), (_, served)) in listeners.into_iter().zip(listens) {
        let share = if served.is_monitoring_only {
            reserved / for_metrics
        } else {
            (places - reserved) / for_api
        };
        let is_tls_only = served.scheme == Scheme::Https;
        let acceptor =
            guard.clone().map(|guard| Acceptor::new(guard, this.wall_ms.clone(), is_tls_only));
        let accepted = Incoming::new(listener, acceptor, share, this.aborting.clone());
        this.problems.monitor_port(accepted.limit.clone());
        incoming.push(accepted.connections.map(move |connection| (connection, served)).boxed());
    }

    let this = this.clone();
    let own_guard = guard.filter(|_| options.etcd.certificates.is_some());
    Ok(async move {
        let mut tasks = JoinSet::new();
        tasks.spawn(this.loops.watched("maintaining the etcd namespace", front.clone().run()));
        let watching = this.stopping.clone().run_until_cancelled_owned(watch_port(
            this.clone(),
            front.clone(),
            own_guard,
        ));
        tasks.spawn(
            this.loops.watched("watching etcd's ports", async move {
                watching.await.unwrap_or_default()
            }),
        );

        let mut incoming = std::pin::pin!(incoming.take_until(this.stopping.cancelled()));
        while let Some((connection, served)) = incoming.next().await {
            let caller = Arc::new(EtcdCaller::new(
                this.clone(),
                connection.connect_info(),
                port.clone(),
                served,
            ));
            let front = front.clone();
            // One commit may have events for each of a connection's watch streams, so more output
            // can always follow.
            tasks.spawn(batching::serve(connection, || true, move |io| front.serve(io, caller)));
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

    #[test]
    fn an_advertised_address_has_a_scheme_that_its_listener_serves() {
        use Scheme::{Http, Https, Unstated};
        let mixed = [("127.0.0.1:1", Http), ("[::1]:1", Http), ("kv:1", Https), ("kv:2", Http)];
        for (reached, advertise, expected) in [
            (&mixed[..], None, ("kv:1", Https)),
            (&mixed[..2], None, ("127.0.0.1:1", Http)),
            (&mixed[..], Some("name:1"), ("name:1", Https)),
            (&mixed[..], Some("name:2"), ("name:2", Http)),
            (&mixed[..], Some("127.0.0.1:1"), ("127.0.0.1:1", Http)),
            (&mixed[2..3], Some("http://name:1"), ("name:1", Https)),
            (&[("kv:1", Unstated)][..], Some("http://name:1/"), ("name:1", Http)),
        ] {
            let mut etcd = EtcdOptions::default();
            etcd.advertise = advertise.map(str::to_owned);
            let reached = reached.iter().map(|&(addr, scheme)| (addr.to_owned(), scheme)).collect();
            assert_eq!(
                urls(&etcd, reached),
                [(expected.0.to_owned(), expected.1)],
                "{advertise:?}"
            );
        }
    }
}

//! Refuses to start a node whose ports other machines could use without credentials.
//!
//! The bound addresses decide, because a host name may or may not lead to loopback. No port is
//! served before this check.

use std::net::SocketAddr;

use kontiki_types::Error;

use crate::base::env::Env;
use crate::base::options::{NodeOptions, config};
use crate::cluster::access::exposure::Exposure;
use crate::start::sockets::Sockets;

const MAKE_A_SECRET: &str = "make a secret with `kontiki secret` or `openssl rand -hex 32`, and \
                             give it to every node with `NodeBuilder::secret`";

/// Returns which ports other machines can reach, or an error if the options neither protect nor
/// deliberately open one of them.
pub(super) fn check(
    env: &Env,
    options: &NodeOptions,
    sockets: &Sockets,
) -> Result<Exposure, Error> {
    let exposed =
        |addr: &String| (env.listen.is_shared() && !is_loopback(addr)).then(|| addr.clone());
    // An address of `etcd.metrics` is meant for unauthenticated callers, and serves no keys.
    let mut for_etcd = options
        .etcd
        .listens()
        .into_iter()
        .zip(&sockets.etcd)
        .filter(|((_, served), _)| !served.is_monitoring_only);
    let etcd = for_etcd.find_map(|(_, (_, addr))| exposed(addr));
    let grpc = exposed(&sockets.addr);
    let http = sockets.http.as_ref().and_then(|(_, addr)| exposed(addr));

    let security = &options.security;
    if !security.has_credentials() && !security.insecure {
        let for_keys = [("listen", &grpc), ("etcd.listen", &etcd)];
        if let Some((option, addr)) =
            for_keys.into_iter().find_map(|(option, addr)| Some((option, addr.as_ref()?)))
        {
            return Err(config(format!(
                "{option} is {addr}, which other machines can reach, and the node has no \
                 credentials; {MAKE_A_SECRET}; or let every caller do everything with \
                 `NodeBuilder::insecure`, which a cluster that already runs open needs until it is \
                 closed (docs/operate/security.md#close-a-running-cluster)"
            )));
        }
        if let Some(addr) = http.as_ref().filter(|_| !security.http_open) {
            return Err(config(format!(
                "http_listen is {addr}, which other machines can reach, and the node has no \
                 credentials; let every caller read the metrics and the status with \
                 `NodeBuilder::http_open`; or {MAKE_A_SECRET}"
            )));
        }
    }

    let open_etcd = etcd.clone().filter(|_| options.etcd.is_open);
    Ok(Exposure { addr: grpc.or(etcd).or(http.filter(|_| !security.http_open)), open_etcd })
}

fn is_loopback(bound: &str) -> bool {
    bound.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_is_out_of_reach() {
        for bound in ["127.0.0.1:1", "127.0.1.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(is_loopback(bound), "{bound}");
        }
        for bound in
            ["0.0.0.0:1", "[::]:1", "10.0.0.1:1", "[::ffff:10.0.0.1]:1", "[fe80::1%2]:1", "unknown"]
        {
            assert!(!is_loopback(bound), "{bound}");
        }
    }
}

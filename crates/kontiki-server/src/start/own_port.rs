//! Finds out where a listed address leads, before the node has an identity. A probe connects and
//! sends nothing. A node that is looking for itself answers with the store id of its directory, and
//! other nodes close the connection.
//!
//! **Invariant:** a node listens before it probes. So of two nodes behind one name, at least one
//! finds the other.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::Dial;
use kontiki_types::{StoreId, address};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use crate::base::env::{Listen, Listener};

/// How long a node waits for a lookup, and for the answer to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the port waits for a request before it treats a connection as a probe. Other callers
/// send a request at once.
const SILENCE_MAX: Duration = Duration::from_millis(200);
/// This many probes in a row must lead to this node, because a load balancer may choose it by
/// chance.
const REPEATS: u32 = 16;

/// Where a connection has led.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Destination {
    ThisNode,
    AnotherProcess,
    Nowhere,
    /// Some connections have led to this node, and some to another process.
    Several,
}

/// Whether an address that leads to this node also stands for other machines.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sharing {
    No,
    /// The name also has an address of another machine, where nothing answers yet.
    Likely,
    /// Another process has answered.
    Proven,
}

/// Probes addresses for a node on whose port [`answer_probes`] is running.
#[derive(Clone, Copy)]
pub(super) struct Prober<'a> {
    /// Connects without TLS.
    pub(super) dial: &'a dyn Dial,
    pub(super) listen: &'a dyn Listen,
    pub(super) store: StoreId,
}

impl Prober<'_> {
    /// Returns whether an address leads to this node's port. This recognizes the node even if it is
    /// listed by a host name instead of its IP address, by a short name, or by a forwarded port.
    pub(super) async fn leads_here(self, addr: &str) -> bool {
        self.probe(addr).await == Destination::ThisNode
    }

    /// Finds out whether an address leads both to this node and to others, as the name of a
    /// headless service does.
    pub(super) async fn sharing(self, addr: &str) -> Sharing {
        let ips = self.addresses(addr).await;
        let targets = if ips.is_empty() {
            vec![addr.to_owned()]
        } else {
            ips.iter().map(SocketAddr::to_string).collect()
        };
        let found = join_all(targets.iter().map(|target| self.probe_repeatedly(target))).await;
        let has = |destination| found.contains(&destination);
        if has(Destination::Several)
            || (has(Destination::ThisNode) && has(Destination::AnotherProcess))
        {
            return Sharing::Proven;
        }

        // One machine may have several interfaces, a loopback address, and an address of each
        // family.
        let leading =
            |to| ips.iter().zip(&found).filter(move |(_, led)| **led == to).map(|(ip, _)| *ip);
        let own: Vec<_> =
            leading(Destination::ThisNode).filter(|ip| !ip.ip().is_loopback()).collect();
        let unanswered: Vec<_> = leading(Destination::Nowhere).collect();
        for ip in unanswered {
            if own.iter().any(|own| own.is_ipv4() == ip.is_ipv4()) && !self.is_local(ip).await {
                return Sharing::Likely;
            }
        }
        Sharing::No
    }

    /// Returns the loopback address to which a host name other than `localhost` leads on this
    /// machine.
    pub(super) async fn loopback_of(self, addr: &str) -> Option<SocketAddr> {
        self.addresses(addr).await.into_iter().find(|ip| ip.ip().is_loopback())
    }

    /// Returns nothing for an IP address, and for a name that does not resolve in time.
    async fn addresses(self, addr: &str) -> Vec<SocketAddr> {
        if !is_name(addr) {
            return Vec::new();
        }
        let found = timeout(PROBE_TIMEOUT, self.dial.addresses_of_name(addr.to_owned())).await;
        found.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Returns whether this machine has the IP address.
    async fn is_local(self, mut addr: SocketAddr) -> bool {
        addr.set_port(0);
        self.listen.listen(addr.to_string()).await.is_ok()
    }

    async fn probe_repeatedly(self, addr: &str) -> Destination {
        let first = self.probe(addr).await;
        if first == Destination::Nowhere {
            return first;
        }
        for _ in 1..REPEATS {
            match self.probe(addr).await {
                Destination::Nowhere => break,
                next if next != first => return Destination::Several,
                _ => {}
            }
        }
        first
    }

    async fn probe(self, addr: &str) -> Destination {
        let probing = async {
            let Ok(mut connection) = self.dial.dial(addr.to_owned()).await else {
                return Destination::Nowhere;
            };
            let mut told = StoreId::default();
            let is_told = connection.shutdown().await.is_ok()
                && connection.read_exact(&mut told.0).await.is_ok();
            if is_told && told == self.store {
                Destination::ThisNode
            } else {
                Destination::AnotherProcess
            }
        };
        timeout(PROBE_TIMEOUT, probing).await.unwrap_or(Destination::Nowhere)
    }
}

/// Returns whether an address has a host name other than `localhost`.
pub(super) fn is_name(addr: &str) -> bool {
    address::canonical(addr).parse::<SocketAddr>().is_err()
}

/// Sends the directory's store id to each caller that sends nothing, and closes all connections.
pub(super) async fn answer_probes(listener: &mut dyn Listener, store: StoreId) -> Infallible {
    loop {
        let Ok(mut accepted) = listener.accept().await else {
            sleep(SILENCE_MAX).await;
            continue;
        };
        let answer = async move {
            let mut first = [0];
            if accepted.io.read(&mut first).await? == 0 {
                accepted.io.write_all(&store.0).await?;
            }
            Ok::<_, io::Error>(())
        };
        // A failure affects only that caller, so it is ignored.
        let _ = timeout(SILENCE_MAX, answer).await;
    }
}

//! Network faults between the machines of a run, as one rule for each direction of each pair. The
//! virtual network consults the rules for every packet, and a proxy for every chunk of a stream.
//!
//! **Invariant:** a link without a rule delivers immediately, in order and without loss.

pub mod link;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

pub use link::{Fate, Link, Passage, Rule};

/// The links of a run. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Links(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    seed: u64,
    links: Mutex<BTreeMap<(Ipv4Addr, Ipv4Addr), Link>>,
    /// Notifies the proxy tasks that wait on a cut link when a rule changes.
    changed: watch::Sender<()>,
}

impl Links {
    /// Creates links without faults.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Inner { seed, links: Mutex::default(), changed: watch::Sender::new(()) }))
    }

    /// Sets the rule for one direction between two addresses.
    pub fn set(&self, from: Ipv4Addr, to: Ipv4Addr, rule: Rule) {
        let seed = self.0.seed;
        self.0.links.lock().entry((from, to)).or_insert_with(|| Link::new(seed, from, to)).rule =
            rule;
        self.0.changed.send_replace(());
    }

    /// Removes all faults.
    pub fn mend(&self) {
        self.0.links.lock().values_mut().for_each(|link| link.rule = Rule::default());
        self.0.changed.send_replace(());
    }

    /// Returns whether the link is cut.
    pub fn is_cut(&self, from: Ipv4Addr, to: Ipv4Addr) -> bool {
        self.0.links.lock().get(&(from, to)).is_some_and(|link| link.rule.cut)
    }

    /// Waits until the link is no longer cut.
    pub async fn opens(&self, from: Ipv4Addr, to: Ipv4Addr) {
        let mut changed = self.0.changed.subscribe();
        while self.is_cut(from, to) {
            // This cannot fail, because the channel's sender lives as long as `self`.
            let _ = changed.changed().await;
        }
    }

    /// Returns whether `to` drops what `from` sends to this port.
    pub fn is_closed(&self, from: Ipv4Addr, to: Ipv4Addr, port: u16) -> bool {
        self.0.links.lock().get(&(from, to)).is_some_and(|link| link.rule.closed_port == Some(port))
    }

    /// Waits until the port is no longer closed.
    pub async fn port_opens(&self, from: Ipv4Addr, to: Ipv4Addr, port: u16) {
        let mut changed = self.0.changed.subscribe();
        while self.is_closed(from, to, port) {
            // This cannot fail, because the channel's sender lives as long as `self`.
            let _ = changed.changed().await;
        }
    }

    /// Decides whether and when a packet of `bytes` arrives.
    pub fn pass(&self, from: Ipv4Addr, to: Ipv4Addr, now: Instant, bytes: usize) -> Fate {
        self.0.links.lock().get_mut(&(from, to)).map_or(Fate::Now, |link| link.pass(now, bytes))
    }

    /// Decides when a stream chunk of `bytes` arrives. The link must not be cut.
    pub fn carry(&self, from: Ipv4Addr, to: Ipv4Addr, now: Instant, bytes: usize) -> Passage {
        let whole = Passage { leaves: now, arrives: now };
        self.0.links.lock().get_mut(&(from, to)).map_or(whole, |link| link.carry(now, bytes))
    }

    /// Returns the additional time that a TCP handshake takes.
    pub fn greeting(&self, from: Ipv4Addr, to: Ipv4Addr) -> Duration {
        let mut links = self.0.links.lock();
        let mut one_way = |ends| links.get_mut(&ends).map_or(Duration::ZERO, Link::greeting);
        one_way((from, to)) + one_way((to, from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
    const OTHER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);

    #[tokio::test(start_paused = true)]
    async fn who_waits_for_the_end_of_a_cut_is_told_and_nobody_else_is_held_up() {
        let links = Links::new(1);
        links.set(ONE, OTHER, Rule { cut: true, ..Rule::default() });
        links.opens(OTHER, ONE).await;
        let waiting = tokio::spawn({
            let links = links.clone();
            async move { links.opens(ONE, OTHER).await }
        });
        links.set(OTHER, ONE, Rule { delay_ms: 1, ..Rule::default() });
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!waiting.is_finished(), "another link was changed");
        links.mend();
        waiting.await.expect("it ends");
        assert_eq!(links.pass(ONE, OTHER, Instant::now(), 1), Fate::Now);
    }
}

//! Judges this node's links to the other members by its pings: whether each works, is too slow, or is broken.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_types::NodeId;
use kontiki_types::problem::PeerLink;
use tokio::time::Instant;

/// A link is broken once this many pings in a row have failed. Unlike a time, a count is not fooled by a pause of this process.
const FAILURES_MIN: u32 = 3;
/// A link is slow if this many of its last eight pings were late or lost.
const LATE_MIN: u32 = 5;

/// The recent pings of each peer.
#[derive(Default)]
pub(crate) struct PeerLinks(BTreeMap<NodeId, Pings>);

#[derive(Default)]
struct Pings {
    /// When the last answered ping was sent.
    answered: Option<Instant>,
    /// The number of pings that have failed since.
    failures: u32,
    /// One bit for each of the last eight pings, set if it was late or lost.
    late: u8,
    limit: Duration,
}

impl PeerLinks {
    /// Records a ping that has just ended. It is late if it took longer than `limit`.
    pub(crate) fn note(&mut self, peer: NodeId, sent: Instant, is_answered: bool, limit: Duration) {
        let pings = self.0.entry(peer).or_default();
        pings.limit = limit;
        pings.late = (pings.late << 1) | u8::from(!is_answered || sent.elapsed() > limit);
        if is_answered {
            pings.answered = Some(sent);
            pings.failures = 0;
        } else {
            pings.failures = pings.failures.saturating_add(1);
        }

        // An outage says nothing about the speed of the link afterwards.
        if pings.failures >= FAILURES_MIN {
            pings.late = 0;
        }
    }

    pub(crate) fn keep_only(&mut self, peers: &[NodeId]) {
        self.0.retain(|peer, _| peers.contains(peer));
    }

    pub(crate) fn report(&self) -> BTreeMap<NodeId, PeerLink> {
        let judge = |pings: &Pings| {
            let mut link = PeerLink::default();
            link.answered_ago_ms = pings.answered.map(|sent| sent.elapsed().as_micros().div_ceil(1000) as u64);
            link.is_broken = pings.failures >= FAILURES_MIN;
            link.slower_than_ms = (pings.late.count_ones() >= LATE_MIN).then_some(pings.limit.as_millis() as u64);
            link
        };
        self.0.iter().map(|(peer, pings)| (*peer, judge(pings))).collect()
    }
}

//! Round-trip times to the other members, as moving averages, and which of them answered their last ping.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_raft::TransportError;
use kontiki_types::NodeId;
use parking_lot::Mutex;

/// The timeout of a ping.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The inverse weight of a new sample in the moving average. One late response changes it little, but five in a row change
/// it a lot.
const SMOOTHING: u64 = 4;

/// The results of the pings.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips {
    /// The moving averages, in µs.
    known: Mutex<BTreeMap<NodeId, u64>>,
    answered: Mutex<BTreeMap<NodeId, bool>>,
    /// The fsync latency that each member has reported in the last round of pings, in µs, or 0.
    fsyncs: Mutex<Vec<(NodeId, u64)>>,
}

impl RoundTrips {
    /// Returns the averages of all nodes that have one.
    pub(crate) fn all(&self) -> BTreeMap<NodeId, u64> {
        self.known.lock().clone()
    }

    /// Returns a member's average round-trip time and its fsync latency, if it has answered the last ping.
    pub(crate) fn of(&self, node: NodeId) -> Option<(Duration, Duration)> {
        let fsync_us = self.fsyncs.lock().iter().find(|(other, us)| *other == node && *us > 0)?.1;
        Some((Duration::from_micros(*self.known.lock().get(&node)?), Duration::from_micros(fsync_us)))
    }

    pub(crate) fn note_fsyncs(&self, fsyncs_us: &[(NodeId, u64)]) {
        fsyncs_us.clone_into(&mut self.fsyncs.lock());
    }

    /// Returns, for each member that has been pinged, whether it answered the last ping in time.
    pub(crate) fn answered(&self) -> BTreeMap<NodeId, bool> {
        self.answered.lock().clone()
    }

    /// Records the outcome of a ping. An unreachable node has no round-trip time. Whether it is down is decided elsewhere.
    pub(crate) fn note(&self, node: NodeId, answered: Result<(), TransportError>, took: Duration) {
        self.answered.lock().insert(node, answered.is_ok());
        let took = match answered {
            Ok(()) => took,
            Err(TransportError::Timeout(_)) => REQUEST_TIMEOUT,
            // A different node responded at the address, or the node's program is too old to support pings.
            Err(TransportError::Rejected { .. } | TransportError::Unreachable(_)) => {
                self.known.lock().remove(&node);
                return;
            }
        };
        let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1);
        let mut known = self.known.lock();
        let average = known.entry(node).or_insert(took_us);
        *average = (*average * (SMOOTHING - 1) + took_us) / SMOOTHING;
    }

    pub(crate) fn keep_only(&self, nodes: &[NodeId]) {
        self.known.lock().retain(|node, _| nodes.contains(node));
        self.answered.lock().retain(|node, _| nodes.contains(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    fn after(samples: &[u64]) -> u64 {
        let trips = RoundTrips::default();
        for took in samples {
            trips.note(PEER, Ok(()), Duration::from_micros(*took));
        }
        trips.all()[&PEER]
    }

    #[test]
    fn one_late_answer_says_little_and_many_say_it_all() {
        assert_eq!(after(&[400]), 400);
        assert_eq!(after(&[400, 400, 4000, 400, 400, 400]), 779);
        assert!(after(&[[400].as_slice(), &[40_000; 12]].concat()) > 38_000);
    }

    #[test]
    fn silence_counts_as_the_longest_and_a_node_that_is_down_is_not_judged() {
        let trips = RoundTrips::default();
        trips.note(PEER, Err(TransportError::Timeout("x".into())), Duration::ZERO);
        assert_eq!(trips.all()[&PEER], 1_000_000);
        assert_eq!(trips.answered(), [(PEER, false)].into());
        trips.note(PEER, Err(TransportError::Unreachable("x".into())), Duration::ZERO);
        assert!(trips.all().is_empty());
        trips.note(PEER, Ok(()), Duration::from_millis(1));
        assert_eq!(trips.answered(), [(PEER, true)].into());
        trips.keep_only(&[NodeId(3)]);
        assert!(trips.all().is_empty() && trips.answered().is_empty(), "it is no member any more");
    }
}

//! Estimates the round-trip time to the farthest peer from pings. Timeouts between nodes grow with
//! it.
//!
//! **Invariant:** a peer that does not respond lengthens no timeout.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_types::NodeId;
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

/// A peer that has answered no ping for this long is forgotten.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3);

/// The recent round trips of pings.
#[derive(Default)]
pub(super) struct Distance {
    peers: Mutex<BTreeMap<NodeId, Samples>>,
    farthest_us: AtomicU64,
}

struct Samples {
    /// The shorter of the two counts, so that one pause of a process, or the setup of a connection,
    /// does not.
    last_two: [Duration; 2],
    at: Instant,
}

impl Distance {
    /// Records how long a ping took, or `None` if it was not answered.
    pub(super) fn note(&self, peer: NodeId, took: Option<Duration>) {
        let mut peers = self.peers.lock();
        peers.retain(|_, samples| samples.at.elapsed() < FORGOTTEN_AFTER);
        if let Some(took) = took {
            let previous = peers.get(&peer).map_or(Duration::ZERO, |samples| samples.last_two[0]);
            peers.insert(peer, Samples { last_two: [took, previous], at: Instant::now() });
        }

        let farthest =
            peers.values().map(|samples| samples.last_two[0].min(samples.last_two[1])).max();
        self.farthest_us.store(farthest.unwrap_or_default().as_micros() as u64, Ordering::Relaxed);
    }

    pub(super) fn farthest(&self) -> Duration {
        Duration::from_micros(self.farthest_us.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_delay_of_a_responsive_peer_counts() {
        let distance = Distance::default();
        let after = |peer, took_ms: Option<u64>| {
            distance.note(NodeId(peer), took_ms.map(Duration::from_millis));
            distance.farthest().as_millis()
        };
        assert_eq!(
            [900, 1, 900, 1, 300, 310].map(|took_ms| after(2, Some(took_ms))),
            [0, 1, 1, 1, 1, 300]
        );
        assert_eq!([after(3, Some(5)), after(3, Some(5))], [300, 300]);

        tokio::time::advance(FORGOTTEN_AFTER).await;
        assert_eq!(after(2, None), 0);
    }
}

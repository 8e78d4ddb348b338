//! Lengthens timeouts by the measured round trips between nodes. A timeout can then be short enough
//! for one data centre, and still suffice between continents.

use std::sync::Arc;
use std::time::Duration;

use crate::base::transport::Transport;

/// The latency between this node and its farthest peer. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Latency(pub(crate) Arc<dyn Transport>);

impl Latency {
    pub(crate) fn round_trip(&self) -> Duration {
        self.0.round_trip()
    }

    /// Returns the timeout for a step that may take `base` without a network, and needs this many
    /// round trips.
    pub(crate) fn allow(&self, base: Duration, round_trips: u32) -> Duration {
        base + self.round_trip() * round_trips
    }
}

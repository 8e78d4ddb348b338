//! A node's state for retaining its log for lagging replicas. `upkeep/catch_up.rs` makes the decisions.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_types::NodeId;

use crate::node::groups::Groups;

/// The state for keeping the log beyond its normal retention while lagging replicas need it.
#[derive(Default)]
pub(crate) struct Laggards {
    /// How long the log is kept for a replica that makes no progress. With `None`, only the normal log retention applies.
    pub(crate) away_max: Option<Duration>,
    /// The other nodes that did not answer the last ping, or whose disks are stalled.
    pub(crate) absent: BTreeSet<NodeId>,
    /// The current size limit of the log, while it is kept beyond its normal retention.
    pub(crate) raised_bytes: Option<u64>,
}

impl Groups {
    /// Lets the log grow beyond its retention limits while that lets a replica catch up without a snapshot. For a replica that
    /// makes no progress, the log is kept for at most `away_max`.
    pub fn keep_log_for_catch_up(&self, away_max: Duration) {
        self.laggards().lock().away_max = Some(away_max);
    }

    /// Returns the size above which the log currently counts as too large.
    pub(crate) fn log_bytes_max(&self) -> u64 {
        self.laggards().lock().raised_bytes.unwrap_or(self.config().retention.node_bytes)
    }
}

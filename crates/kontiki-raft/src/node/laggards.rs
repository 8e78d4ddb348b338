//! A node's state for retaining its log for lagging replicas. `upkeep/catch_up.rs` makes the
//! decisions.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_types::NodeId;

/// The state for keeping the log beyond its normal retention while lagging replicas need it.
#[derive(Default)]
pub(crate) struct Laggards {
    /// How long the log is kept for a replica that makes no progress. With `None`, only the normal
    /// log retention applies.
    pub(crate) away_max: Option<Duration>,
    /// The other nodes that did not answer the last ping, or whose disks are stalled.
    pub(crate) absent: BTreeSet<NodeId>,
    /// The current size limit of the log, while it is kept beyond its normal retention.
    pub(crate) raised_bytes: Option<u64>,
}

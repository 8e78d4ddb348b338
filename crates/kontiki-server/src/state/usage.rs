//! The sizes of namespaces in the partitions that this node leads, and the usage that the other nodes last reported.
//! `cluster/namespaces` updates both.

use std::collections::BTreeMap;

use kontiki_storage::size::Size;
use kontiki_types::namespace::Usages;
use kontiki_types::{NamespaceId, NodeId, PartitionId, Version};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::allowance::Allowance;

/// As the `load_us` in an answer to a poll for counts, says that some of the namespace's keys are in no count. No release reads
/// the load from such an answer, and sums saturate, so the mark carries over to the total.
pub(crate) const INCOMPLETE: u64 = u64::MAX;

/// For each other node, when it was last polled and what it reported.
pub(crate) type Reports = Mutex<BTreeMap<NodeId, (Instant, Usages)>>;

/// The local size estimates of namespaces, and the other nodes' latest usage reports.
#[derive(Default)]
pub(crate) struct UsageBook {
    /// The size estimates, keyed by partition, range epoch and namespace.
    pub(crate) estimates: Mutex<BTreeMap<(PartitionId, u64, NamespaceId), Estimate>>,
    /// Limits the thorough measurements of namespaces.
    pub(crate) allowance: Allowance,
    /// The latest exact sizes, with the same keys.
    pub(crate) counts: Mutex<BTreeMap<(PartitionId, u64, NamespaceId), Estimate>>,
    /// When a count of a namespace was last dropped, because its partition has another leader or range.
    pub(crate) handed_over: Mutex<BTreeMap<NamespaceId, Instant>>,
    /// The namespaces whose exact size a node has recently asked for, and when.
    pub(crate) wanted: Mutex<BTreeMap<NamespaceId, Instant>>,
    /// Starts a round of counting those namespaces.
    pub(crate) count: Notify,
    /// Notifies the waiting calls after each such round.
    pub(crate) counted: Notify,
    /// The exact sizes of the namespaces that may have reached their byte quota.
    pub(crate) heard_counts: Reports,
    /// When the last measurement of the namespaces at their byte quota began, and when the next may begin. Locked during a
    /// measurement.
    pub(crate) remeasured: tokio::sync::Mutex<Option<(Instant, Instant)>>,
    /// Notified when a call waits for the total size of a pinned namespace to be counted again.
    pub(crate) recount: Notify,
    /// Notifies the waiting calls after each round of counting the sizes of pinned namespaces.
    pub(crate) recounted: Notify,
}

/// The size of one namespace in one partition.
#[derive(Clone, Debug)]
pub(crate) struct Estimate {
    pub(crate) size: Size,
    /// When the estimate began. `clock` is the partition's clock at that time.
    pub(crate) at: Instant,
    pub(crate) clock: Version,
}

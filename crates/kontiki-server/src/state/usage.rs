//! The sizes of namespaces in the partitions that this node leads, and the usage that the other nodes last reported.
//! `cluster/namespaces` updates both.

use std::collections::BTreeMap;

use kontiki_types::namespace::Usages;
use kontiki_types::{NamespaceId, NodeId, PartitionId, Version};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The local size estimates of namespaces, and the other nodes' latest usage reports.
#[derive(Default)]
pub(crate) struct UsageBook {
    /// The size estimates, keyed by partition, range epoch and namespace.
    pub(crate) estimates: Mutex<BTreeMap<(PartitionId, u64, NamespaceId), Estimate>>,
    /// For each other node, when it was last polled and the usage that it reported for the namespaces with quotas.
    pub(crate) heard: Mutex<BTreeMap<NodeId, (Instant, Usages)>>,
    /// When the last measurement of the namespaces at their byte quota began, and when the next may begin. Locked during a
    /// measurement.
    pub(crate) remeasured: tokio::sync::Mutex<Option<(Instant, Instant)>>,
    /// Notified when a call waits for the total size of a pinned namespace to be counted again.
    pub(crate) recount: Notify,
    /// Notifies the waiting calls after each round of counting the sizes of pinned namespaces.
    pub(crate) recounted: Notify,
}

/// The size of one namespace in one partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Estimate {
    pub(crate) bytes: u64,
    /// When the estimate began. `clock` is the partition's clock at that time.
    pub(crate) at: Instant,
    pub(crate) clock: Version,
}

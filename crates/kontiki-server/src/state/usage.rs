//! The sizes of namespaces in the partitions that this node leads, and what the other nodes have last reported.
//! `cluster/namespaces` writes both.

use std::collections::BTreeMap;

use kontiki_types::namespace::Usages;
use kontiki_types::{NamespaceId, NodeId, PartitionId, Version};
use parking_lot::Mutex;
use tokio::time::Instant;

/// See the module.
#[derive(Default)]
pub(crate) struct UsageBook {
    /// By partition, its bounds number, and namespace.
    pub(crate) estimates: Mutex<BTreeMap<(PartitionId, u64, NamespaceId), Estimate>>,
    /// The usage of the limited namespaces on each other node, and when it was asked.
    pub(crate) heard: Mutex<BTreeMap<NodeId, (Instant, Usages)>>,
    /// When the last measurement of the full namespaces began, and when the next one may. Held during one.
    pub(crate) remeasured: tokio::sync::Mutex<Option<(Instant, Instant)>>,
}

/// The size of one namespace in one partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Estimate {
    pub(crate) bytes: u64,
    /// When it was begun, and the partition's clock then.
    pub(crate) at: Instant,
    pub(crate) clock: Version,
}

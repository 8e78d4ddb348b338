//! Computes each partition's thresholds by applying the rules of the `limits` module to the
//! cluster's state (`View`).

use std::collections::BTreeMap;

use kontiki_types::partitioning::{BoundaryReason, Capacity, SplitLimit};
use kontiki_types::replication::odd;
use kontiki_types::{Descriptor, NodeId, NodeState};

use crate::View;
use crate::limits::{
    BALANCE_BYTES_MIN, BUSY_PERCENT, CEILING_BYTES, CORE_US, DISK_PARTS, Limits, SIZE_BYTES,
    hot_load_us, least_split_bytes, processor_us,
};

/// The cluster-wide inputs from which each partition's limits are derived.
pub(crate) struct Scale<'a> {
    view: &'a View,
    capacities: &'a BTreeMap<NodeId, Capacity>,
    /// The adaptive size limit and the adaptive limit for merges.
    adaptive_bytes: ((u64, BoundaryReason), u64),
    least_processor_us: u64,
}

impl<'a> Scale<'a> {
    /// `total_bytes` is the total size on disk of all partitions, or `None` if the size of some
    /// partition is unknown.
    pub(crate) fn new(
        view: &'a View,
        capacities: &'a BTreeMap<NodeId, Capacity>,
        total_bytes: Option<u64>,
    ) -> Self {
        let least_processor_us =
            capacities.values().map(|node| processor_us(node.millicores)).min().unwrap_or(CORE_US);
        let adaptive_bytes = adaptive_bytes(view, capacities, total_bytes);
        Self { view, capacities, adaptive_bytes, least_processor_us }
    }

    pub(crate) fn limits(&self, of: &Descriptor) -> Limits {
        let settings = &self.view.settings;
        let (split_bytes, merge_bytes) = match settings.split_size {
            SplitLimit::Auto => (Some(self.adaptive_bytes.0), self.adaptive_bytes.1),
            SplitLimit::At(bytes) => (Some((bytes, BoundaryReason::Size)), bytes / 8),
            SplitLimit::Off => (None, least_split_bytes(settings) / 8),
        };
        let leader = self.view.leaders.get(&of.id).and_then(|leader| self.capacities.get(leader));
        let processor_us =
            leader.map_or(self.least_processor_us, |node| processor_us(node.millicores));
        let hot_on = |processor_us: u64| {
            if self.view.has_adaptive_load() {
                processor_us * BUSY_PERCENT / 100
            } else {
                hot_load_us(settings)
            }
        };
        Limits {
            split_bytes,
            merge_bytes,
            processor_us,
            hot_us: hot_on(processor_us),
            least_hot_us: hot_on(self.least_processor_us),
        }
    }
}

/// Returns the adaptive size limit with its reason, and the maximum combined size for a merge.
fn adaptive_bytes(
    view: &View,
    capacities: &BTreeMap<NodeId, Capacity>,
    total_bytes: Option<u64>,
) -> ((u64, BoundaryReason), u64) {
    let disks = || {
        capacities
            .values()
            .filter_map(|node| node.disk_bytes.zip(node.disk_free_bytes))
            .filter(|(all, _)| *all > 0)
    };
    let ceiling =
        disks().map(|(all, _)| all / DISK_PARTS).fold(CEILING_BYTES, u64::min).max(SIZE_BYTES);
    let by_size = (ceiling, BoundaryReason::Size);
    let nodes = view.map.nodes.iter().filter(|node| node.state == NodeState::Active).count();
    let replicas = odd(view.factor);
    if replicas == 0 || nodes <= replicas {
        // Every node holds every key, so smaller partitions would balance nothing.
        return (by_size, ceiling / 2);
    }
    let mean = total_bytes.map(|total| (total / nodes as u64).saturating_mul(replicas as u64));
    let part_of_mean = |parts: u64| mean.map(|mean| (mean / parts).max(BALANCE_BYTES_MIN));
    let is_half_full = disks().any(|(all, free)| free < all / 2);
    let by_balance =
        part_of_mean(if is_half_full { 4 } else { 2 }).filter(|bytes| *bytes < ceiling);
    // The merge limit always assumes a disk that is more than half full, so that a disk near that
    // mark does not cause alternating splits and merges.
    let finest = part_of_mean(4).unwrap_or(BALANCE_BYTES_MIN).min(ceiling);
    (by_balance.map_or(by_size, |bytes| (bytes, BoundaryReason::Balance)), finest / 2)
}

//! Derives the thresholds for splits and merges from the cluster's settings and its machines. Loads
//! are in us of CPU time per second.
//!
//! An `Auto` limit is *adaptive*: it scales with the nodes' disks and cores. This keeps partitions
//! few, because each additional partition makes write batches smaller and transactions more
//! expensive. The `merges` module says how far below the limits two neighbours must be to be
//! merged. The table lists the triggers of a split. "A node's mean" is the mean amount of data per
//! node. If some disk is more than half full, the threshold is a quarter of that mean instead of
//! half.
//!
//! ```text
//!   size    stored bytes above 16 GiB, or above an eighth of the smallest disk
//!           with more nodes than replicas: above 4 GiB and above half of a node's mean
//!           more than half of a limit on leases
//!   load    calls cost 60% of the cores of the leader's node, which makes the partition hot
//!           applying takes 600 ms/s
//! ```
//!
//! A limit that is not adaptive is *fixed*. A fixed size limit counts only the newest versions, and
//! a fixed load limit includes the cost of Raft log entries.
//!
//! ```text
//!   load   0 ── merged ── counts for balancing ── may be split to even out nodes ── hot
//!                1/20             1/16                         1/4                   1    (of the limit, 400 ms/s)
//!   size   0 ── merged ───────────────────────────────────────────────────────── too large
//!                1/8                                                                 1    (of the limit, 512 MiB)
//! ```

use kontiki_types::partitioning::{BoundaryReason, PartitionSettings, SplitLimit};

const GIB: u64 = 1024 * 1024 * 1024;
/// The lowest `Auto` size limit. For balancing, this much data weighs as much as one additional
/// replica.
pub(crate) const SIZE_BYTES: u64 = GIB / 2;
/// The fixed load limit that stands in while the settings name none.
const LOAD_US: u64 = 400_000;
/// The highest adaptive size limit. It bounds the time that rebuilding a replica from a single
/// sender takes.
pub(crate) const CEILING_BYTES: u64 = 16 * GIB;
/// A partition may be at most as large as the smallest disk divided by this number, because a
/// replica keeps its old data while it receives a snapshot.
pub(crate) const DISK_PARTS: u64 = 8;
/// No partition up to this size is split for balance, because an uneven spread of data costs less
/// than an additional partition.
pub(crate) const BALANCE_BYTES_MIN: u64 = 4 * GIB;
/// A partition is split if it uses more than this percentage of one of its limits on leases.
pub const LEASE_PERCENT_MAX: u64 = 50;
/// The CPU utilisation, in percent, at which a node counts as busy.
pub(crate) const BUSY_PERCENT: u64 = 60;
/// The CPU time spent applying writes, in us per second, at which a partition is split.
pub(crate) const APPLY_US: u64 = 600_000;
/// The CPU time of one core, in us per second.
pub(crate) const CORE_US: u64 = 1_000_000;
/// The number of partitions at which the planner stops splitting. The gap between this number and
/// the cluster's limit on partitions is left for manual splits.
pub(crate) const AUTOMATIC_PARTITIONS_MAX: usize = 768;
/// The maximum number of replica changes in progress that one node leads, or that add a replica to
/// one node. Each copies a partition's data, on top of user traffic. With fewer than ten nodes,
/// this is also the limit for the whole cluster.
pub const CHANGES_MAX: usize = 4;
/// No further split or merge starts while this many partitions are still completing one
/// (`View::unsettled`).
pub const RESHAPES_MAX: usize = 4;

/// Returns the CPU time available to a node, in us per second. A node that has not reported its
/// cores counts as having one.
pub(crate) fn processor_us(millicores: Option<u32>) -> u64 {
    millicores
        .filter(|millicores| *millicores > 0)
        .map_or(CORE_US, |millicores| u64::from(millicores) * 1000)
}

/// Returns the settings that a leader's [`Gauge`](crate::load::Gauge) uses to look for a split key
/// if the load limit is adaptive, or `None` if it is fixed. `calls_us` and `apply_us` are the
/// partition's current measurements.
pub fn adaptive_settings(
    mut settings: PartitionSettings,
    millicores: Option<u32>,
    (calls_us, apply_us): (u64, u64),
) -> Option<PartitionSettings> {
    if settings.split_load != SplitLimit::Auto {
        return None;
    }
    let hot_us = processor_us(millicores) * BUSY_PERCENT / 100;
    // A partition that nears the limit on apply time needs a split key, however low the load of its
    // calls is.
    let hot_us = if apply_us >= APPLY_US / 4 * 3 { hot_us.min(calls_us) } else { hot_us };
    settings.split_load = SplitLimit::At((hot_us / 1000).max(1));
    Some(settings)
}

/// Returns the non-adaptive load limit, at which a partition is hot. The thresholds for balancing
/// are derived from it even if splits by load are turned off.
pub(crate) fn hot_load_us(settings: &PartitionSettings) -> u64 {
    match settings.split_load {
        SplitLimit::At(ms) => ms.saturating_mul(1000),
        SplitLimit::Auto | SplitLimit::Off => LOAD_US,
    }
}

/// Returns the load at which a leader starts looking for a split key.
pub(crate) fn watched_load_us(settings: &PartitionSettings) -> u64 {
    hot_load_us(settings) / 4
}

/// The size below which no partition is split for its size, however small the disks are.
pub fn least_split_bytes(settings: &PartitionSettings) -> u64 {
    match settings.split_size {
        SplitLimit::At(bytes) => bytes,
        SplitLimit::Auto | SplitLimit::Off => SIZE_BYTES,
    }
}

/// The thresholds that apply to one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    /// The size above which the partition is split, and why. `None` if splits by size are turned
    /// off.
    pub(crate) split_bytes: Option<(u64, BoundaryReason)>,
    /// The maximum combined size of two partitions that may be merged.
    pub(crate) merge_bytes: u64,
    /// The CPU time available to the leader's node, in us per second.
    pub(crate) processor_us: u64,
    /// The load at which the partition is hot on its leader's node.
    pub(crate) hot_us: u64,
    /// The load at which the partition would be hot on the node with the fewest cores.
    pub(crate) least_hot_us: u64,
}

impl Limits {
    /// Returns the load below which a partition is balanced by leader count only.
    pub(crate) fn warm_us(&self) -> u64 {
        self.least_hot_us / 16
    }
}

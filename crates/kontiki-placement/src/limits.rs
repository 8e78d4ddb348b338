//! Derives the borders of splits and merges from the cluster's settings. Loads are in us of processor time per second.
//!
//! ```text
//!   load   0 ── merged ── counts in the balance ── may be cut to even nodes out ── hot
//!                1/20             1/16                        1/4                   1    (of the limit, 400 ms/s)
//!   size   0 ── merged ──────────────────────────────────────────────────────── too large
//!                1/8                                                                1    (of the limit, 512 MiB)
//! ```

use kontiki_types::partitioning::{PartitionSettings, SplitLimit};
use kontiki_types::{Descriptor, NodeId};

/// The size limit of `Auto` while nodes hold few replicas, and the size that weighs as much as one more replica.
pub(crate) const SIZE_BYTES: u64 = 512 * 1024 * 1024;
/// The load limit of `Auto`: under half a core, a second group costs more than it brings.
const LOAD_US: u64 = 400_000;
/// From this many partitions on, none is split by the planner: the rest of the ids is left to splits by hand.
pub const AUTOMATIC_PARTITIONS_MAX: usize = 768;

/// The load from which a partition is hot. With splits by load switched off it still is the scale of the balance.
pub(crate) fn hot_load_us(settings: &PartitionSettings) -> u64 {
    match settings.split_load {
        SplitLimit::At(ms) => ms.saturating_mul(1000),
        SplitLimit::Auto | SplitLimit::Off => LOAD_US,
    }
}

/// The load from which a leader looks for a cut.
pub(crate) fn watched_load_us(settings: &PartitionSettings) -> u64 {
    hot_load_us(settings) / 4
}

/// The load below which a leadership counts as a head only.
pub(crate) fn warm_load_us(settings: &PartitionSettings) -> u64 {
    hot_load_us(settings) / 16
}

/// The size below which no partition is split, however few replicas its nodes hold.
pub fn least_split_bytes(settings: &PartitionSettings) -> u64 {
    match settings.split_size {
        SplitLimit::At(bytes) => bytes,
        SplitLimit::Auto | SplitLimit::Off => SIZE_BYTES,
    }
}

/// The size above which a partition is split, given how many replicas each node holds; `None`: at no size.
pub(crate) fn split_bytes(settings: &PartitionSettings, of: &Descriptor, holds: impl Fn(NodeId) -> usize) -> Option<u64> {
    match settings.split_size {
        SplitLimit::Off => None,
        SplitLimit::At(bytes) => Some(bytes),
        SplitLimit::Auto => Some(match of.replicas.iter().map(|replica| holds(replica.node)).max().unwrap_or(0) {
            ..32 => SIZE_BYTES,
            32..128 => 4 * SIZE_BYTES,
            _ => 16 * SIZE_BYTES,
        }),
    }
}

/// The most that two partitions may hold together to be merged.
pub(crate) fn merge_bytes(settings: &PartitionSettings) -> u64 {
    least_split_bytes(settings) / 8
}

/// The most that the peak loads of two partitions may come to for them to be merged.
pub(crate) fn merge_load_us(settings: &PartitionSettings) -> u64 {
    hot_load_us(settings) / 20
}

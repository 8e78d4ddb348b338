//! Fits a node's use of disk space to the size of its volume. The defaults assume gigabytes: the log alone may take one.

use super::explicit::Explicit;
use super::options::NodeOptions;

const MIB: u64 = 1 << 20;
/// The reserve of a store without data, which is two segments of the log.
const RESERVE_BYTES_MIN: u64 = 128 * MIB;
/// The reserve of a large store, which holds the output of a large compaction.
const RESERVE_BYTES_MAX: u64 = 2048 * MIB;
/// The room above the reserve that even a small store should have, if its volume is large enough.
const WARNING_BYTES_SMALL: u64 = 5120 * MIB;

/// Lowers the sizes that a volume of `bytes` cannot afford. The log's sizes and the reserve stay if they are set. A
/// memtable is always capped, because its flush must fit into the reserve.
pub(crate) fn fit(options: &mut NodeOptions, explicit: Explicit, bytes: u64) {
    let usual = NodeOptions::default();
    let share = |parts: u64| (bytes / parts).max(MIB) / MIB * MIB;
    for (size, usual, is_explicit, parts) in [
        (&mut options.log.segment_bytes, usual.log.segment_bytes, explicit.log, 64),
        (&mut options.log_retention.bytes_per_group, usual.log_retention.bytes_per_group, explicit.log_retention, 32),
        (&mut options.log_retention.node_bytes, usual.log_retention.node_bytes, explicit.log_retention, 8),
        (&mut options.snapshots.disk_reserve_bytes, usual.snapshots.disk_reserve_bytes, explicit.disk_reserve, 4),
    ] {
        if !is_explicit && *size == usual {
            *size = usual.min(share(parts));
        }
    }
    options.engine.memtable_bytes = options.engine.memtable_bytes.min(usize::try_from(share(64)).unwrap_or(usize::MAX));
}

/// Returns the space that must stay free for the log and for compactions, without which not even a delete frees anything. No
/// compaction needs more than the data, so a small store keeps running on a large disk that others have nearly filled.
pub(crate) fn reserve_bytes(volume_bytes: u64, data_bytes: u64) -> u64 {
    (RESERVE_BYTES_MIN + data_bytes).min(RESERVE_BYTES_MAX).min(volume_bytes / 4)
}

/// Returns the room above the reserve below which the disk is reported, so that an operator has time to enlarge it: 15 % of the
/// volume. On a large disk that others have filled, it is enough that the store can still double.
pub(crate) fn warning_bytes(volume_bytes: u64, data_bytes: u64) -> u64 {
    (volume_bytes / 100 * 15).min(data_bytes.max(WARNING_BYTES_SMALL))
}

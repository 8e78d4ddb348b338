//! Fits a node's use of disk space to the size of its volume. The defaults assume gigabytes: the
//! log alone may take one.

use kontiki_raft::{LogRetention, SnapshotOptions};
use kontiki_storage::log::LogOptions;
use kontiki_types::{Error, ErrorKind};

use super::options::NodeOptions;

const MIB: u64 = 1 << 20;
/// The reserve of a store without data, which is two segments of the log.
const RESERVE_BYTES_MIN: u64 = 128 * MIB;
/// The reserve of a large store, which holds the output of a large compaction.
const RESERVE_BYTES_MAX: u64 = 2048 * MIB;
/// The room above the reserve that even a small store should have, if its volume is large enough.
const WARNING_BYTES_SMALL: u64 = 5120 * MIB;

/// The options that depend on the size of the volume.
pub(crate) struct Fitted {
    pub(crate) log: LogOptions,
    pub(crate) log_retention: LogRetention,
    pub(crate) snapshots: SnapshotOptions,
    /// This caps even a memtable whose size is set, because its flush must fit into the reserve.
    pub(crate) memtable_bytes_max: usize,
}

/// Returns the options that are set, and for the others the defaults, lowered to what a volume of
/// `bytes` can afford.
pub(crate) fn fit(options: &NodeOptions, bytes: u64) -> Fitted {
    let share = |parts: u64| (bytes / parts).max(MIB) / MIB * MIB;

    let log = options.log.clone().unwrap_or_else(|| {
        let usual = LogOptions::default();
        LogOptions { segment_bytes: usual.segment_bytes.min(share(64)), ..usual }
    });
    let log_retention = options.log_retention.clone().unwrap_or_else(|| {
        let usual = LogRetention::default();
        LogRetention {
            bytes_per_group: usual.bytes_per_group.min(share(32)),
            node_bytes: usual.node_bytes.min(share(8)),
            ..usual
        }
    });
    let mut snapshots = options.given_snapshots();
    snapshots.disk_reserve_bytes = snapshots.disk_reserve_bytes.min(share(4));

    Fitted {
        log,
        log_retention,
        snapshots,
        memtable_bytes_max: usize::try_from(share(64)).unwrap_or(usize::MAX),
    }
}

/// Refuses a reserve with which the volume would count as full even if it were empty.
pub(crate) fn check_reserve(reserve_bytes: u64, volume_bytes: u64) -> Result<(), Error> {
    if reserve_bytes < volume_bytes {
        return Ok(());
    }
    let why = format!(
        "disk_reserve is {} MiB, and the volume has only {} MiB, so no data could be written; give \
         a smaller reserve, or none",
        reserve_bytes / MIB,
        volume_bytes / MIB
    );
    Err(Error::new(ErrorKind::Config, why))
}

/// Returns the space that must stay free for the log and for compactions, without which not even a
/// delete frees anything. No compaction needs more than the data, so a small store keeps running on
/// a large disk that others have nearly filled.
pub(crate) fn reserve_bytes(volume_bytes: u64, data_bytes: u64) -> u64 {
    (RESERVE_BYTES_MIN + data_bytes).min(RESERVE_BYTES_MAX).min(volume_bytes / 4)
}

/// Returns the room above the reserve below which the disk is reported, so that an operator has
/// time to enlarge it: 15 % of the volume. On a large disk that others have filled, it is enough
/// that the store can still double.
pub(crate) fn warning_bytes(volume_bytes: u64, data_bytes: u64) -> u64 {
    (volume_bytes / 100 * 15).min(data_bytes.max(WARNING_BYTES_SMALL))
}

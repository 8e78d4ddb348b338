//! The names of scheduled backups, such as `2026-01-05T02-30-00.000Z-full-9c1e40a7-03bd`. A name
//! consists of the start time by the cluster's clock, the kind of backup, a checksum of the
//! cluster's id, and a random number. Names sort by time.

use std::hash::{BuildHasher as _, RandomState};

use jiff::Timestamp;
use kontiki_types::ClusterId;

use crate::report::show_time;

/// Returns a new name.
pub(crate) fn new(started_ms: u64, is_full: bool, cluster: ClusterId) -> String {
    with(started_ms, is_full, cluster, RandomState::new().hash_one(()) as u16)
}

fn with(started_ms: u64, is_full: bool, cluster: ClusterId, random: u16) -> String {
    // Some file systems and tools do not accept a colon in a name.
    let time = show_time(started_ms).replace(':', "-");
    let kind = if is_full { "full" } else { "incr" };
    format!("{time}-{kind}-{:08x}-{random:04x}", crc32fast::hash(&cluster.0))
}

/// Whether a name that a schedule has generated is that of a full backup.
pub(super) fn is_full(name: &str) -> bool {
    name.contains("Z-full-")
}

/// Returns the start time in a backup's name, or `None` unless a schedule of this cluster has
/// generated the name.
pub(super) fn started_ms(name: &str, cluster: ClusterId) -> Option<u64> {
    let (date, rest) = name.split_once('T')?;
    let (clock, rest) = rest.split_once("Z-")?;
    let time: Timestamp = format!("{date}T{}Z", clock.replace('-', ":")).parse().ok()?;
    let started_ms = u64::try_from(time.as_millisecond()).ok()?;
    let random = u16::from_str_radix(rest.rsplit_once('-')?.1, 16).ok()?;
    (with(started_ms, rest.starts_with("full"), cluster, random) == name).then_some(started_ms)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    proptest! {
        #[test]
        fn only_unchanged_names_of_the_own_cluster_are_recognised(
            ms in 0..4_000_000_000_000_u64,
            is_full in any::<bool>(),
            added in "[a-zT0-9.é-]{1,6}",
        ) {
            let name = new(ms, is_full, CLUSTER);
            prop_assert_eq!(started_ms(&name, CLUSTER), Some(ms));
            prop_assert!(name < new(ms + 1, !is_full, CLUSTER));
            prop_assert_eq!(started_ms(&name, ClusterId([2; 16])), None);
            for other in [format!("{name}{added}"), format!("{added}{name}"), added.clone()] {
                prop_assert_eq!(started_ms(&other, CLUSTER), None);
            }
        }
    }
}

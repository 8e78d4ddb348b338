//! Determines which version a replica must have reached to serve a read with a read token. A token
//! has one version for each partition, but splits and merges move keys between partitions.
//!
//! If the map contains every partition in the token, the range epoch in the request excludes
//! replicas that have not applied a split or merge. A partition that is missing from the map,
//! however, may have been split off the partition being read. Lagging replicas of the partition
//! being read would then still serve the keys that have moved.

use std::time::Duration;

use kontiki_types::{PartitionId, ReadLevel, Token};
use tokio::time::Instant;

use super::map_cache::View;
use super::{Call, Router};

/// The minimum interval between two map refreshes caused by an unknown partition in a read token.
/// If a merge has removed that partition, no refresh will find it.
const REFRESH_EVERY: Duration = Duration::from_secs(1);
/// A short timeout for the refresh, because the fallback, a linearizable read, does not need a
/// newer map.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns whether it is enough for a replica of `partition` to reach the token's version for that
/// partition.
///
/// A partition that is in the token but not in the map matters only if its version in the token is
/// higher than that of `partition`. After a split, the child's versions are above the parent's
/// clock at the split, so a replica of the parent that has reached such a version has applied the
/// split.
pub(super) fn suffices(token: &Token, view: &View, partition: PartitionId) -> bool {
    let own = token.at(partition);
    let partitions = &view.map.partitions;
    // Fast path: until the first split or merge, partition ids are consecutive in key order.
    let is_in_place = |id: PartitionId| {
        partitions.get(id.0.wrapping_sub(1) as usize).is_some_and(|known| known.id == id)
    };
    let higher = token
        .seen
        .iter()
        .filter(|(id, seen)| **seen > own && !is_in_place(**id) && !view.gone.contains(id));
    let higher: Vec<_> = higher.map(|(id, _)| *id).collect();
    higher.is_empty()
        || partitions.iter().filter(|known| higher.binary_search(&known.id).is_ok()).count()
            == higher.len()
}

/// Returns the read level with its token reduced to the entry for this partition.
pub(super) fn level_for(level: &ReadLevel, partition: PartitionId) -> ReadLevel {
    let ReadLevel::AtLeast(token) = level else { return level.clone() };
    let mut part = Token { cluster: token.cluster, ..Token::default() };
    if let Some(version) = token.seen.get(&partition) {
        part.observe(partition, *version);
    }
    ReadLevel::AtLeast(part)
}

impl Router {
    /// Refreshes the map because a read token refers to an unknown partition, unless that was tried
    /// very recently. Returns whether there is a new map.
    pub(super) async fn refresh_for_token(&self, call: &Call) -> bool {
        {
            let mut last = self.refreshed_for_token.lock();
            if last.is_some_and(|last| last.elapsed() < REFRESH_EVERY) {
                return false;
            }
            *last = Some(Instant::now());
        }
        self.refresh(&Call::new(call.left().min(REFRESH_TIMEOUT)), self.map.view().generation)
            .await
            .is_ok()
    }
}

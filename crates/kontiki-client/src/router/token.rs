//! What a token demands of one partition. A token names partitions, and keys move between them. If the map knows all
//! that it names, the route's bounds number keeps replicas away that have not applied a split or a merge. A partition that
//! the map lacks may be a child of the one that is read, whose lagging replicas still answer for the child's keys.

use std::time::Duration;

use kontiki_types::{PartitionId, ReadLevel, Token};
use tokio::time::Instant;

use super::map_cache::View;
use super::{Call, Router};

/// The least time between two refreshes for a token's sake: a partition that was merged away never comes.
const REFRESH_EVERY: Duration = Duration::from_secs(1);
/// A linearizable read does without the map, so it does not wait long for one.
const REFRESH_WITHIN: Duration = Duration::from_millis(250);

/// Whether a token's version of a partition is all that a replica of it needs. A child's versions lie above its parent's
/// clock at the split, so a replica of the parent that has reached one of them has applied the split.
pub(super) fn suffices(token: &Token, view: &View, partition: PartitionId) -> bool {
    let (own, partitions) = (token.at(partition), &view.map.partitions);
    // Without a change of bounds, the ids of a map follow each other in key order.
    let is_in_place = |id: PartitionId| partitions.get(id.0.wrapping_sub(1) as usize).is_some_and(|known| known.id == id);
    let higher = token.seen.iter().filter(|(id, seen)| **seen > own && !is_in_place(**id) && !view.gone.contains(id));
    let higher: Vec<_> = higher.map(|(id, _)| *id).collect();
    higher.is_empty() || partitions.iter().filter(|known| higher.binary_search(&known.id).is_ok()).count() == higher.len()
}

/// The level with only the partition's own part of a token.
pub(super) fn level_for(level: &ReadLevel, partition: PartitionId) -> ReadLevel {
    let ReadLevel::AtLeast(token) = level else { return level.clone() };
    let mut part = Token { cluster: token.cluster, ..Token::default() };
    if let Some(version) = token.seen.get(&partition) {
        part.observe(partition, *version);
    }
    ReadLevel::AtLeast(part)
}

impl Router {
    /// Refreshes the map because a token names a partition that it lacks, unless that was tried a moment ago. Returns
    /// whether there is a new map.
    pub(super) async fn refresh_for_token(&self, call: &Call) -> bool {
        {
            let mut last = self.refreshed_for_token.lock();
            if last.is_some_and(|last| last.elapsed() < REFRESH_EVERY) {
                return false;
            }
            *last = Some(Instant::now());
        }
        self.refresh(&Call::new(call.left().min(REFRESH_WITHIN)), self.map.view().generation).await.is_ok()
    }
}

//! What a token demands of one partition. A token names partitions, and keys move between them. If the map knows all
//! that it names, the route's bounds number keeps replicas away that have not applied a split or a merge. A partition that
//! the map lacks may be a child of the one that is read, whose lagging replicas still answer for the child's keys.

use std::time::Duration;

use kontiki_types::{PartitionId, PartitionMap, Read, ReadLevel, Token, Version};
use tokio::time::Instant;

use super::{Call, Place, Router};

/// The least time between two refreshes for a token's sake: a partition that was merged away never comes.
const REFRESH_EVERY: Duration = Duration::from_secs(1);
/// A linearizable read does without the map, so it does not wait long for one.
const REFRESH_WITHIN: Duration = Duration::from_millis(250);

/// The highest version that a token has of partitions which the map lacks.
fn of_unknown(token: &Token, map: &PartitionMap) -> Version {
    // Without a change of bounds, the ids of a map follow each other in key order.
    let is_in_place = |id: PartitionId| map.partitions.get(id.0.wrapping_sub(1) as usize).is_some_and(|known| known.id == id);
    let mut unknown: Vec<_> = token.seen.iter().filter(|(id, _)| !is_in_place(**id)).map(|(id, seen)| (*id, *seen)).collect();
    if unknown.is_empty() {
        return Version::ZERO;
    }
    for known in &map.partitions {
        if let Ok(at) = unknown.binary_search_by_key(&known.id, |(id, _)| *id) {
            unknown[at].1 = Version::ZERO;
        }
    }
    unknown.into_iter().map(|(_, seen)| seen).max().unwrap_or_default()
}

/// The level with only one partition's part of a token. A child's versions lie above its parent's clock at the split, so
/// a replica of the parent that has reached one of them has applied the split.
pub(super) fn level_for(level: &ReadLevel, map: &PartitionMap, partition: PartitionId) -> ReadLevel {
    let ReadLevel::AtLeast(token) = level else { return level.clone() };
    let mut part = Token { cluster: token.cluster, ..Token::default() };
    let version = token.at(partition).max(of_unknown(token, map));
    if version > Version::ZERO {
        part.observe(partition, version);
    }
    ReadLevel::AtLeast(part)
}

impl Router {
    /// Whether only a linearizable read meets a token: it names a partition that the map lacks, with a version that the
    /// partition to be read may never reach.
    pub(super) async fn needs_leader(&self, token: &Token, call: &Call, place: &impl Fn(&PartitionMap) -> Place<Read>) -> bool {
        let is_beyond = |map: &PartitionMap| {
            let unknown = of_unknown(token, map);
            unknown > Version::ZERO && !matches!(place(map), Place::At(at, _) if token.at(map.partitions[at].id) >= unknown)
        };
        let view = self.map.view();
        if !is_beyond(&view.map) {
            return false;
        }
        let is_due = {
            let mut last = self.refreshed_for_token.lock();
            last.take_if(|last| last.elapsed() >= REFRESH_EVERY);
            let is_due = last.is_none();
            last.get_or_insert_with(Instant::now);
            is_due
        };
        if is_due || view.map.partitions.is_empty() {
            let _ = self.refresh(&Call::new(call.left().min(REFRESH_WITHIN)), view.generation).await;
        }
        is_beyond(&self.map.view().map)
    }
}

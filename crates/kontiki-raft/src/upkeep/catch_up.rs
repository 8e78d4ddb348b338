//! Keeps the log beyond its retention while that is cheaper than sending a snapshot.
//! `compaction.rs` consults this module before it trims.
//!
//! ```text
//!   a snapshot is being sent ─────────────────────────────────────────────────┐
//!   a replica is catching up ─────────────────────────────────────────────────┼─> its entries are kept while the
//!   a replica is briefly absent, and lacks less than the partition's size ────┘   node's log is within its budget
//! ```
//!
//! Followers also keep their logs for an absent node, because one of them may be the leader when it
//! returns.
//!
//! **Invariant:** the budget is a fraction of the free disk space, so no replica can make another
//! node fill its disk.

use std::collections::BTreeMap;

use kontiki_storage::engine::Engine;
use kontiki_storage::{schema, size};
use kontiki_types::{Fault, KeyRange, NodeId, PartitionId, ReplicaId, limits};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Duration, Instant};

use crate::adapter::acknowledged::SILENT_AFTER;
use crate::base::options::LogRetention;
use crate::node::groups::Groups;
use crate::replica::group::Group;

/// During catch-up, the log may take at most `1 / DISK_SHARE` of the disk space available to it.
/// That space is the log's current size plus the free space, minus a reserve.
const DISK_SHARE: u64 = 4;
/// How long the estimated size of a snapshot is cached. Each estimate reads a few MiB.
const ESTIMATE_LASTS: Duration = Duration::from_secs(10);

impl Groups {
    /// Lets the log grow beyond its retention limits while that lets a replica catch up without a
    /// snapshot. For a replica that makes no progress, the log is kept for at most `away_max`.
    pub fn keep_log_for_catch_up(&self, away_max: Duration) {
        self.laggards.lock().away_max = Some(away_max);
    }

    /// Returns the size above which the log currently counts as too large.
    pub(crate) fn log_bytes_max(&self) -> u64 {
        self.laggards.lock().raised_bytes.unwrap_or(self.config.retention.node_bytes)
    }
}

/// A planned trim of one group's log. The entries before `upto` may be purged.
pub(super) struct Trim {
    pub(super) group: Group,
    pub(super) upto: u64,
}

/// The log entries that are kept beyond the retention limits for lagging replicas.
pub(super) struct Holds {
    /// For each affected group, the index of the first entry to keep.
    pub(super) floors: BTreeMap<PartitionId, u64>,
    /// The size limit of the node's log while these entries are kept.
    pub(super) node_bytes: u64,
}

/// Tracks the replicas that need log entries which the retention limits would trim.
#[derive(Default)]
pub(super) struct CatchUp {
    lagging: BTreeMap<(PartitionId, ReplicaId), Lagging>,
    /// The estimated size of each partition's snapshot, and the time of the estimate.
    snapshot_bytes: BTreeMap<PartitionId, (u64, Instant)>,
}

#[derive(Clone, Copy)]
struct Lagging {
    node: NodeId,
    /// The first index that the replica lacks or, if that is unknown, the log's first index when
    /// the replica was found absent.
    next: u64,
    /// When `next` last changed.
    since: Instant,
    /// Whether the replica was responsive when `next` last changed.
    answered: bool,
}

/// A reason to keep the entries of a group from `next` on.
struct Need {
    group: Group,
    next: u64,
    /// Whether a replica or snapshot transfer is making progress with these entries. If not, the
    /// entries are kept only while a snapshot would cost more than sending them.
    is_progressing: bool,
}

impl CatchUp {
    /// Decides which of the entries that `trims` would remove should be kept. Returns `None` if
    /// none should.
    pub(super) async fn holds(
        &mut self,
        groups: &Groups,
        retention: &LogRetention,
        trims: &[Trim],
    ) -> Option<Holds> {
        let away_max = groups.laggards.lock().away_max?;
        let needs = self.needs(groups, trims, away_max);
        if needs.is_empty() || groups.log_stats().entries > limits::CATCH_UP_LOG_ENTRIES_MAX {
            return None;
        }
        let disk = groups.config.disk.clone();
        self.snapshot_bytes.retain(|_, (_, at)| at.elapsed() < ESTIMATE_LASTS);
        let unknown = needs.iter().filter(|need| {
            !need.is_progressing && !self.snapshot_bytes.contains_key(&need.group.partition())
        });
        let ranges: BTreeMap<_, _> = unknown
            .map(|need| (need.group.partition(), need.group.descriptor().range.clone()))
            .collect();
        let measured = groups.with_engine("measuring the disk", move |engine| {
            let free = disk
                .free_bytes()
                .map_err(|error| Fault::io("asking how much room the disk has", error))?;
            let estimates = ranges
                .into_iter()
                .map(|(partition, range)| Ok((partition, snapshot_bytes(&*engine, &range)?)));
            Ok((free, estimates.collect::<Result<Vec<_>, Fault>>()?))
        });
        let measured = measured.await;
        if let Some(fault) = groups.failures().first("measuring the disk", None, &measured) {
            tracing::warn!(%fault, "the log is not kept for replicas that lag");
        }
        let (free, estimates) = measured.ok()?;
        self.snapshot_bytes.extend(
            estimates.into_iter().map(|(partition, bytes)| (partition, (bytes, Instant::now()))),
        );

        let config = &groups.config;
        let log = groups.log_reader();
        let size = log.size_bytes();
        let budget = free.map_or(retention.node_bytes, |free| {
            budget(free, size, config.snapshots.disk_reserve_bytes)
        });
        if log.needed_bytes() > budget {
            return None;
        }
        let mut floors = BTreeMap::new();
        for Need { group, next, is_progressing } in needs {
            // A small partition is quick to send as a snapshot, and must not pin the segments that
            // all groups share.
            let is_cheaper = || {
                let bytes =
                    self.snapshot_bytes.get(&group.partition()).map_or(0, |(bytes, _)| *bytes);
                bytes > retention.bytes_per_group
                    && log.tail_start(group.partition(), bytes).is_some_and(|start| start <= next)
            };
            if is_progressing || is_cheaper() {
                let floor = floors.entry(group.partition()).or_insert(next);
                *floor = next.min(*floor);
            }
        }
        (!floors.is_empty()).then(|| Holds { floors, node_bytes: budget.max(retention.node_bytes) })
    }

    /// Returns the log entries needed by each snapshot transfer or replica that can catch up from
    /// the log now, but could not after `trims`.
    fn needs(&mut self, groups: &Groups, trims: &[Trim], away_max: Duration) -> Vec<Need> {
        let absent = groups.laggards.lock().absent.clone();
        let now = Instant::now();
        let before = std::mem::take(&mut self.lagging);
        let mut needs = Vec::new();
        for Trim { group, upto } in trims {
            let members = group.membership();
            let first = group.log().first_index().max(group.acknowledged().kept_from());
            let term = group.raft().metrics().borrow_watched().current_term;
            let mut need = |next: u64, is_progressing: bool| {
                if (first..*upto).contains(&next) {
                    needs.push(Need { group: group.clone(), next, is_progressing });
                }
            };
            if let Some(next) = group.outgoing().floor() {
                need(next, true);
            }

            for (replica, node) in
                members.nodes.iter().filter(|(replica, _)| **replica != group.replica())
            {
                let key = (group.partition(), *replica);
                let known = before.get(&key).copied();
                let is_absent = absent.contains(node);

                // Only a leader knows a replica's progress, and a new leader knows it only after
                // that replica has replied.
                let assumed =
                    known.map(|known| known.next).filter(|_| is_absent || group.is_leader());
                let next = group
                    .acknowledged()
                    .next_of(*replica, term)
                    .or(assumed)
                    .or(is_absent.then_some(first));
                let Some(next) = next.filter(|next| next < upto) else { continue };
                let moved = Lagging {
                    node: *node,
                    next,
                    since: now,
                    answered: members.answers.contains(replica),
                };
                let lagging = known.filter(|known| known.next == next).unwrap_or(moved);
                self.lagging.insert(key, lagging);
                if now - lagging.since < away_max {
                    need(next, lagging.answered && now - lagging.since < SILENT_AFTER);
                }
            }
        }

        // Keep the records of absent replicas. Otherwise a replica whose `away_max` has run out
        // would look newly absent, and the log would be kept for it again.
        for (key, lagging) in
            before.into_iter().filter(|(_, lagging)| absent.contains(&lagging.node))
        {
            self.lagging.entry(key).or_insert(lagging);
        }
        needs
    }
}

/// Estimates the size in bytes of a range's snapshot, which contains old versions and is not
/// compressed. The size on disk includes old versions but is compressed, and the live size is
/// uncompressed but excludes them. The larger of the two is the better estimate.
fn snapshot_bytes(engine: &dyn Engine, range: &KeyRange) -> Result<u64, Fault> {
    let (from, to) = schema::data(range);
    let stored_bytes = engine.stored_bytes(&from, &to)?;
    let size = size::measure(engine, range, size::Precision::Quick, stored_bytes, &|| false)?;
    Ok(stored_bytes.max(size.live_bytes))
}

/// Returns the size in bytes to which the log may grow, given its current `size`, the `free` disk
/// space and the `reserve` that must stay free.
fn budget(free: u64, size: u64, reserve: u64) -> u64 {
    (free.saturating_add(size).saturating_sub(reserve) / DISK_SHARE)
        .min(limits::CATCH_UP_LOG_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snapshot_of_compressible_rows_is_larger_than_their_tables() {
        use kontiki_storage::engine::{Batch, RocksEngine, RocksOptions};
        use kontiki_types::{NamespaceId, Version, key};
        const ROWS: u64 = 1000;
        let folder = tempfile::tempdir().expect("a folder");
        let engine = RocksEngine::open(folder.path(), RocksOptions::default()).expect("opens");
        let mut batch = Batch::new();
        for row in 0..ROWS {
            let record = schema::Key::Data {
                key: key::internal(NamespaceId::DEFAULT, &row.to_be_bytes()),
                version: Version(1),
            };
            batch.put_with(
                |out| record.encode_into(out),
                |out| kontiki_storage::mvcc::put_into(&[7; 4096], out),
            );
        }
        engine.write(&batch).and_then(|()| engine.flush()).expect("one table");
        let bytes = snapshot_bytes(&*engine, &KeyRange::namespace(NamespaceId::DEFAULT))
            .expect("estimates");
        assert!((ROWS * 4096..ROWS * 4200).contains(&bytes), "{bytes}");
    }

    #[test]
    fn the_budget_is_a_share_of_the_disk_without_its_reserve() {
        assert_eq!(budget(4100, 0, 100), 1000);
        assert_eq!(budget(3100, 1000, 100), 1000, "the growth of the log does not change it");
        assert_eq!(budget(50, 20, 100), 0);
        assert_eq!(budget(u64::MAX, 1, 0), limits::CATCH_UP_LOG_BYTES_MAX);
    }
}

//! Finds the parts of a node's data that hold enough obsolete records, and compacts them.
//!
//! Records become obsolete only when a horizon advances. So a part is sampled in a few rounds, at
//! new positions each time, and then left alone until its horizon or its tables change. On a full
//! disk nothing is left to chance: each part is counted.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_storage::engine::{Engine, Garbage, Part};
use kontiki_storage::schema;
use kontiki_types::{Fault, Version};
use tokio::time::Instant;

use crate::log::exec::try_blocking;
use crate::node::groups::Groups;

/// The size in bytes of a part: the key range that is compacted at a time. This is about a second's
/// work, so that a shutdown need not wait long.
pub(super) const PART_BYTES: u64 = 64 * 1024 * 1024;
/// A round examines at least this many parts, if so many are due. The next round continues after
/// them.
const PARTS_PER_ROUND_MIN: usize = 64;
/// The number of samples after which an unchanged part is left alone.
const SAMPLES: u32 = 3;
/// A part is compacted when its garbage, uncompressed, amounts to its size on disk divided by this
/// number. So at most this many bytes are rewritten for each byte that clients have overwritten or
/// deleted.
const DEAD_FRACTION: u64 = 4;
/// The same for a full disk.
const FULL_DEAD_FRACTION: u64 = 128;
/// The SST files that overlap a part may hold mostly other partitions' data. So a part is compacted
/// only if its own garbage is also at least `reclaim_bytes_min` divided by this number. Otherwise a
/// few old versions in the system partition would cause gigabytes to be rewritten.
const OWN_FRACTION: u64 = 16;
/// Searches that lead to no compaction take at most one part in this many of the time, but never
/// pause for more than a quarter of the retention.
const REST_TIMES: u64 = 10;

/// The action named in the error if the executor has stopped.
pub(super) const REMOVING: &str = "removing old versions";

/// A part, with everything else that decides whether it is worth compacting.
#[derive(Clone, PartialEq, Eq)]
struct Candidate {
    part: Part,
    horizon: Version,
    is_disk_full: bool,
}

#[derive(Debug)]
enum Verdict {
    TooSmall,
    Keep(Garbage),
    Compact(Garbage),
}

/// The state that is carried from one round to the next.
#[derive(Default)]
pub(super) struct Compactor {
    /// The parts by their first key, and how many more samples each is due.
    parts: BTreeMap<Vec<u8>, (Candidate, u32)>,
    /// The end of the part that was examined last.
    resume: Vec<u8>,
    rests_until: Option<Instant>,
    seed: u64,
}

impl Compactor {
    /// Examines enough parts to get through all of them in `rounds_per_pass` rounds.
    pub(super) async fn round(
        &mut self,
        groups: &Groups,
        rounds_per_pass: usize,
    ) -> Result<(), Fault> {
        let mut rests_until = Instant::now();
        if self.rests_until.is_some_and(|until| until > rests_until) {
            return Ok(());
        }
        self.list_parts(groups).await?;

        let share = self.parts.len().div_ceil(rounds_per_pass.max(1)).max(PARTS_PER_ROUND_MIN);
        let mut due: Vec<_> = self.parts.values_mut().filter(|(_, samples)| *samples > 0).collect();
        let passed = if self.resume.is_empty() {
            // Each process begins at another part, or processes that end early would never reach
            // the last ones.
            groups.wall_ms().checked_rem(due.len() as u64).unwrap_or_default() as usize
        } else {
            due.partition_point(|(candidate, _)| candidate.part.from < self.resume)
        };
        due.rotate_left(passed);
        due.truncate(if groups.is_disk_full() { usize::MAX } else { share });

        for (candidate, samples) in due {
            self.resume.clone_from(&candidate.part.to);
            self.seed = self.seed.wrapping_add(groups.wall_ms());
            match reclaim(groups, candidate.clone(), self.seed).await? {
                Verdict::TooSmall => *samples = 0,
                Verdict::Keep(garbage) => {
                    *samples = if garbage.is_exact { 0 } else { *samples - 1 };
                    rests_until += Duration::from_nanos(garbage.effort_bytes * REST_TIMES);
                }
                Verdict::Compact(Garbage { dead_bytes: dead, .. }) => {
                    tracing::info!(
                        bytes = candidate.part.bytes,
                        dead,
                        "a part of the data was rewritten, of which much was old versions"
                    );
                    groups.note_reclaim();
                }
            }
        }
        let rest_max = Duration::from_millis(groups.config.history.retention_ms / 4);
        self.rests_until = Some(
            Instant::now() + rests_until.saturating_duration_since(Instant::now()).min(rest_max),
        );
        Ok(())
    }

    async fn list_parts(&mut self, groups: &Groups) -> Result<(), Fault> {
        let before = std::mem::take(&mut self.parts);
        for group in groups.all() {
            let (from, to) = schema::data(&group.descriptor().range);
            let horizon = groups.engine().horizons().in_effect(&from);
            if horizon == Version::ZERO {
                continue;
            }

            for part in groups
                .with_engine(REMOVING, move |engine| engine.parts(&from, &to, PART_BYTES))
                .await?
            {
                let candidate = Candidate { part, horizon, is_disk_full: groups.is_disk_full() };
                let unchanged =
                    before.get(&candidate.part.from).filter(|(known, _)| *known == candidate);
                let samples = unchanged.map_or(SAMPLES, |(_, samples)| *samples);
                self.parts.insert(candidate.part.from.clone(), (candidate, samples));
            }
        }
        Ok(())
    }
}

/// Compacts a part if that is worthwhile.
async fn reclaim(groups: &Groups, candidate: Candidate, seed: u64) -> Result<Verdict, Fault> {
    let engine = groups.engine().clone();
    let least_bytes = groups.config.history.reclaim_bytes_min;
    let work = move || {
        let examine = || examine(&*engine, &candidate, least_bytes, seed);
        let compact = || engine.compact(&candidate.part.from, &candidate.part.to);

        let verdict = examine()?;
        if matches!(verdict, Verdict::Compact(_)) {
            compact()?;
            // RocksDB skips the tables that its own compactions write meanwhile, although those may
            // use an earlier horizon. A process that is stopping has no next round for them.
            if matches!(examine()?, Verdict::Compact(_)) {
                compact()?;
            }
        }
        Ok(verdict)
    };
    try_blocking(groups.exec(), REMOVING, work).await.inspect_err(|fault| groups.note_fault(fault))
}

fn examine(
    engine: &dyn Engine,
    candidate: &Candidate,
    least_bytes: u64,
    seed: u64,
) -> Result<Verdict, Fault> {
    let Candidate { part, is_disk_full, .. } = candidate;
    let own_bytes = engine.stored_bytes(&part.from, &part.to)?;
    // `part.bytes` leaves out the files that begin in an earlier part.
    let file_bytes = part.bytes.max(own_bytes).max(1);
    // The other data in those files is assumed to have as much garbage, so the part needs only its
    // share of the minimum.
    let share_bytes =
        (u128::from(least_bytes) * u128::from(own_bytes) / u128::from(file_bytes)) as u64;
    let worthwhile_bytes = if *is_disk_full {
        own_bytes / FULL_DEAD_FRACTION
    } else {
        share_bytes.max(own_bytes / DEAD_FRACTION)
    };
    let threshold_bytes = worthwhile_bytes.max(least_bytes / OWN_FRACTION).max(1);
    if own_bytes < threshold_bytes {
        return Ok(Verdict::TooSmall);
    }

    let garbage = if *is_disk_full {
        Garbage::count(engine, part)
    } else {
        Garbage::estimate(engine, part, threshold_bytes, seed)
    }?;
    Ok(if garbage.dead_bytes >= threshold_bytes {
        Verdict::Compact(garbage)
    } else {
        Verdict::Keep(garbage)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use kontiki_storage::engine::{Batch, RocksEngine, RocksOptions};
    use kontiki_types::{KeyRange, NamespaceId, key};

    use super::*;
    use crate::testing::cluster::Cluster;

    /// Returns an engine with one table, in which one key of each namespace has this many old
    /// versions.
    fn overwritten(folder: &tempfile::TempDir, versions: &[u64]) -> Arc<RocksEngine> {
        let engine = RocksEngine::open(folder.path(), RocksOptions::default()).expect("opens");
        let mut batch = Batch::new();
        for (namespace, versions) in (1..).map(NamespaceId).zip(versions) {
            for version in 1..=*versions {
                let record = schema::Key::Data {
                    key: key::internal(namespace, b"k"),
                    version: Version(version),
                };
                batch.put_with(
                    |out| record.encode_into(out),
                    |out| kontiki_storage::mvcc::put_into(b"v", out),
                );
            }
            let (from, to) = schema::data(&KeyRange::namespace(namespace));
            engine.horizons().announce(&from, &to, Version(*versions));
        }
        engine.write(&batch).and_then(|()| engine.flush()).expect("one table");
        engine
    }

    fn part_of(engine: &dyn Engine, namespace: u32) -> Part {
        let (from, to) = schema::data(&KeyRange::namespace(NamespaceId(namespace)));
        engine.parts(&from, &to, PART_BYTES).expect("lists").remove(0)
    }

    fn is_compacted(engine: &dyn Engine, part: Part) -> bool {
        let candidate = Candidate {
            horizon: engine.horizons().in_effect(&part.from),
            part,
            is_disk_full: false,
        };
        matches!(examine(engine, &candidate, 256 * 1024, 0).expect("samples"), Verdict::Compact(_))
    }

    #[test]
    fn a_little_garbage_does_not_cause_the_tables_of_a_large_neighbour_to_be_rewritten() {
        let folder = tempfile::tempdir().expect("a folder");
        let engine = overwritten(&folder, &[10, 200_000]);
        assert_eq!(
            [1, 2].map(|namespace| is_compacted(&*engine, part_of(&*engine, namespace))),
            [false, true]
        );
    }

    #[test]
    fn garbage_counts_although_its_table_begins_in_an_earlier_part() {
        let folder = tempfile::tempdir().expect("a folder");
        let engine = overwritten(&folder, &[100_000]);
        assert!(is_compacted(&*engine, Part { bytes: 1000, ..part_of(&*engine, 1) }));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn one_round_removes_the_garbage_that_a_compaction_has_skipped() {
        let cluster = Cluster::start_with(1, crate::LogRetention::default()).await;
        let leader = cluster.leader().await;
        let groups = cluster.groups(0);
        for _ in 0..21 {
            cluster.write("k", &"v".repeat(300_000)).await;
        }
        leader.advance_horizon(leader.reader().clock()).await.expect("moves");
        groups.flush().await.expect("flushes");

        cluster.nodes[0].troubles.skips_compaction.store(true, Ordering::SeqCst);
        let mut compactor = Compactor::default();
        compactor.round(groups, 1).await.expect("compacts");
        let (candidate, _) = compactor.parts.values().next().expect("a part");
        assert_eq!(
            Garbage::count(&**groups.engine(), &candidate.part).expect("counts").dead_bytes,
            0
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_part_with_little_garbage_is_left_alone_until_the_disk_is_full() {
        let cluster = Cluster::start_with(1, crate::LogRetention::default()).await;
        let leader = cluster.leader().await;
        let groups = cluster.groups(0);
        for number in 0..21 {
            cluster.write(&format!("k{}", number % 20), &"v".repeat(300_000)).await;
        }
        leader.advance_horizon(leader.reader().clock()).await.expect("moves");
        groups.flush().await.expect("flushes");

        let mut compactor = Compactor::default();
        compactor.round(groups, 1).await.expect("examines");
        assert_eq!(groups.reclaims(), 0);
        assert!(
            compactor.parts.values().map(|(_, samples)| *samples).eq([0]),
            "it would be read again"
        );

        groups.note_disk_full(true);
        compactor.rests_until = None;
        compactor.round(groups, 1).await.expect("compacts");
        let (candidate, _) = compactor.parts.values().next().expect("a part");
        assert_eq!(
            Garbage::count(&**groups.engine(), &candidate.part).expect("counts").dead_bytes,
            0
        );
    }
}

//! Garbage collection of old versions. Every write adds a version of its key. All versions stay
//! readable for the retention period. After that only the newest version is kept, and the space of
//! the others is reclaimed. A partition's horizon is the oldest version that can still be read.
//!
//! ```text
//!   periodically
//!     on the leader   advance the GC horizon to the retention limit, by a log entry, so that all
//!                     replicas refuse the same reads
//!     on every node   flush, so that the horizons are durable
//!                     compact the parts of its replicas that hold much garbage (`garbage`)
//! ```
//!
//! The engine's own compactions also drop versions below the horizon, but only writes trigger them.
//! Without this loop, the old versions of a data set that was overwritten and then left alone would
//! stay indefinitely.
//!
//! A scan of a partition that was never written returns version 0, which must stay readable like
//! any other version. So a horizon advances past zero only once the partition is known to have had
//! a write at least one retention period ago.
//!
//! **Invariant:** only a log entry moves a horizon. This loop decides when that happens and which
//! files are worth rewriting. It never decides what may be read.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use kontiki_storage::engine::Engine;
use kontiki_storage::schema;
use kontiki_types::{Fault, KeyRange, PartitionId, Version};
use tokio::time::{Instant, sleep, timeout};

use super::garbage::{Compactor, PART_BYTES, REMOVING};
use crate::base::options::HistoryOptions;
use crate::node::groups::Groups;
use crate::replica::group::Group;

/// The number of garbage collection rounds per retention period. Old versions outlive the retention
/// by at most one round.
const ROUNDS_PER_RETENTION: u64 = 8;
/// How often in each retention period all data is examined for garbage, at least.
const PASSES_PER_RETENTION: u64 = 4;
/// The minimum interval between rounds, however short the retention is.
const ROUND_MS_MIN: u64 = 1000;
/// The maximum interval between rounds, however long the retention is.
const ROUND_MS_MAX: u64 = 5 * 60 * 1000;
/// How long a round waits for the horizons to advance. A leader that can reach a majority needs far
/// less.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(5);
/// How many 64 MiB parts of a partition are searched for a record older than the retention period.
const SEARCHED_PARTS: usize = 256;
/// How many keys at the start of each 64 MiB part are searched for a record older than the
/// retention period.
const SEARCHED_KEYS: usize = 16;

/// Returns the interval between garbage collection rounds.
fn round(options: &HistoryOptions) -> Duration {
    Duration::from_millis(
        (options.retention_ms / ROUNDS_PER_RETENTION).clamp(ROUND_MS_MIN, ROUND_MS_MAX),
    )
}

/// Collects garbage until the groups shut down.
pub(crate) async fn run(groups: Weak<Groups>) {
    let mut reclaimer = Reclaimer::default();
    // The first rounds start early and at short intervals, because the previous process may have
    // left much garbage, and the first leaders take a while to be elected.
    let Some(node) = groups.upgrade().map(|groups| groups.node()) else { return };
    let mut wait = Duration::from_millis(node.staggered(ROUND_MS_MIN));
    loop {
        sleep(wait).await;
        let Some(groups) = groups.upgrade() else { return };
        wait = round(&groups.config.history).min(wait * 2);
        reclaimer.round(&groups).await;
    }
}

/// Runs a round now, if a horizon lags by more than the interval between rounds. The horizons are
/// stored, so they show when a round is due even if no process lives long enough for its first one.
pub(super) async fn run_if_overdue(groups: &Groups) {
    let interval = round(&groups.config.history);
    let lag = |group: &Group| {
        Duration::from_millis(
            retention_limit(groups).ms().saturating_sub(group.reader().horizon().ms()),
        )
    };

    let mut reclaimer = Reclaimer::default();
    let due = reclaimer.due_horizons(groups).await;
    if due.iter().any(|(_, group)| lag(group) >= interval) {
        reclaimer.advance_and_reclaim(groups, due).await;
    }
}

/// The state that is carried from one round to the next.
#[derive(Default)]
struct Reclaimer {
    /// Each partition's clock at each round of the last retention period.
    clocks: BTreeMap<PartitionId, VecDeque<(Instant, Version)>>,
    compactor: Compactor,
}

impl Reclaimer {
    async fn round(&mut self, groups: &Groups) {
        let due = self.due_horizons(groups).await;
        self.advance_and_reclaim(groups, due).await;
    }

    /// Returns the groups whose horizons should advance, each after its next horizon.
    async fn due_horizons(&mut self, groups: &Groups) -> Vec<(Version, Group)> {
        let mut due = Vec::new();
        for group in groups.all() {
            if let Some(target) = self.due(groups, &group)
                && (group.reader().horizon() > Version::ZERO
                    || self.has_outlived_retention(groups, &group).await)
            {
                due.push((target, group));
            }
        }
        due
    }

    async fn advance_and_reclaim(&mut self, groups: &Groups, due: Vec<(Version, Group)>) {
        // Advance all horizons concurrently and with a timeout, because a leader that has lost its
        // majority never finishes and must not delay the other partitions.
        let moved = join_all(due.iter().map(|(target, group)| advance(group, *target)));
        if timeout(ADVANCE_TIMEOUT, moved).await.is_err() {
            tracing::debug!("not every horizon was moved in time; it is tried again");
        }
        self.clocks.retain(|partition, _| groups.get(*partition).is_some());
        let reclaimed = self.reclaim(groups).await;
        if let Some(fault) = groups.failures().first("reclaiming", None, &reclaimed) {
            tracing::warn!(%fault, "old versions were not removed from disk; it is tried again");
        }
    }

    /// Returns a partition's next horizon (its oldest readable version), if this node leads it and
    /// the horizon should advance.
    fn due(&mut self, groups: &Groups, group: &Group) -> Option<Version> {
        let reader = group.reader();
        let retention_ms = groups.config.history.retention_ms;
        let clock = reader.clock();
        // An etcd-compatible (pinned) namespace is compacted only at the request of its clients.
        if reader.descriptor().is_pinned() {
            return None;
        }
        // Sample the clock on followers too, because this node may become the next leader.
        let aged = self.aged_clock(
            group.partition(),
            clock,
            Instant::now(),
            Duration::from_millis(retention_ms),
        );
        let target = retention_limit(groups).min(aged);
        (group.is_leader() && reader.seal().is_none() && target.min(clock) > reader.horizon())
            .then_some(target)
    }

    /// Returns whether a partition is known to have had a write at least one retention period ago.
    /// The evidence is an old sample of its clock or, because a restart loses the samples, an old
    /// record. Otherwise a node that restarts often would never collect garbage.
    async fn has_outlived_retention(&self, groups: &Groups, group: &Group) -> bool {
        let retention = Duration::from_millis(groups.config.history.retention_ms);
        if self
            .clocks
            .get(&group.partition())
            .and_then(VecDeque::front)
            .is_some_and(|(at, _)| at.elapsed() >= retention)
        {
            return true;
        }
        let descriptor = group.descriptor();
        let limit = retention_limit(groups);
        let found = groups
            .with_engine(REMOVING, move |engine| {
                finds_record_upto(&*engine, &descriptor.range, limit)
            })
            .await;
        found.unwrap_or_else(|fault| {
            tracing::debug!(
                partition = %group.partition(),
                %fault,
                "the search for an old record failed; it is tried again"
            );
            false
        })
    }

    /// Samples a partition's clock, and returns the newest sample that is at least `age` old. If no
    /// sample is that old, returns the first nonzero sample. The horizon (the oldest readable
    /// version) must not pass the result. An idle partition serves reads at the old version of its
    /// last write, and that version must stay readable for the retention period after the next
    /// write.
    fn aged_clock(
        &mut self,
        partition: PartitionId,
        clock: Version,
        now: Instant,
        age: Duration,
    ) -> Version {
        let seen = self.clocks.entry(partition).or_default();
        seen.extend((clock > Version::ZERO).then_some((now, clock)));
        while seen.get(1).is_some_and(|(at, _)| now.saturating_duration_since(*at) >= age) {
            seen.pop_front();
        }
        seen.front().map_or(clock, |(_, aged)| *aged)
    }

    /// Compacts the key ranges that contain much garbage.
    async fn reclaim(&mut self, groups: &Groups) -> Result<(), Fault> {
        if groups.engine().horizons().unflushed() {
            // Flush first, because compactions may rely only on durable horizons.
            groups.flush().await?;
        }
        let options = &groups.config.history;
        let rounds_per_pass =
            u128::from(options.retention_ms / PASSES_PER_RETENTION) / round(options).as_millis();
        self.compactor.round(groups, rounds_per_pass as usize).await
    }
}

/// Returns the version that corresponds to the wall-clock time one retention period ago.
fn retention_limit(groups: &Groups) -> Version {
    Version::from_ms(groups.wall_ms().saturating_sub(groups.config.history.retention_ms))
}

/// Searches a range for a record at or below `version`, and returns whether one was found. Only the
/// first few keys of each 64 MiB part are searched.
fn finds_record_upto(
    engine: &dyn Engine,
    range: &KeyRange,
    version: Version,
) -> Result<bool, Fault> {
    let (from, to) = schema::data(range);
    let parts = engine.parts(&from, &to, PART_BYTES)?;
    let mut cursor = engine.cursor(&from, &to)?;
    for part in parts.iter().take(SEARCHED_PARTS) {
        cursor.seek(&part.from)?;
        for _ in 0..SEARCHED_KEYS {
            let Some((prefix, found)) = schema::split_data(cursor.key()) else { break };
            if found <= version {
                return Ok(true);
            }
            let Some(key) = schema::data_key(prefix) else { break };
            // The seek lands on this key's newest record at or below `version`, or on the next key
            // if there is no such record.
            cursor.seek(&schema::Key::Data { key, version }.encode())?;
        }
    }
    Ok(false)
}

async fn advance(group: &Group, target: Version) {
    if let Err(error) = group.advance_horizon(target).await {
        tracing::debug!(
            partition = %group.partition(),
            %error,
            "the horizon was not moved; it is tried again"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kontiki_types::{Descriptor, NamespaceId, Op, PartitionId, key};

    use super::*;
    use crate::testing::cluster::{Cluster, WAIT, descriptor_on, put};

    const OTHER: NamespaceId = NamespaceId(9);

    /// Creates and writes to a second partition, which has a replica on the first node only.
    async fn lone_partition(cluster: &Cluster) -> Group {
        let lone = Descriptor {
            id: PartitionId(3),
            range: KeyRange::namespace(OTHER),
            ..descriptor_on(1)
        };
        let lone = cluster.groups(0).create(lone).await.expect("creates");
        lone.initialize().await.expect("initialises");
        timeout(WAIT, lone.leadership().wait_for(Option::is_some))
            .await
            .expect("in time")
            .expect("runs");
        let mut write = put("k", "v", None);
        write.ops = vec![Op::Put { key: key::internal(OTHER, b"k"), value: "v".into() }];
        lone.write(write).await.expect("writes");
        lone
    }

    fn unflushed(groups: &Arc<Groups>) -> bool {
        groups.engine().horizons().unflushed()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_horizon_below_that_of_another_partition_is_flushed_too() {
        let cluster = Cluster::start_with(1, crate::LogRetention::default()).await;
        let busy = cluster.leader().await;
        let lone = lone_partition(&cluster).await;
        let newest = busy.write(put("k", "v", None)).await.expect("writes").version;
        let mut reclaimer = Reclaimer::default();
        let groups = cluster.groups(0);
        assert_eq!(busy.advance_horizon(newest).await.expect("moves"), newest);
        assert!(unflushed(groups));
        reclaimer.reclaim(groups).await.expect("reclaims");
        assert!(!unflushed(groups));
        lone.advance_horizon(Version(newest.0 / 2)).await.expect("moves");
        assert!(unflushed(groups), "it came later, and is lower");
        reclaimer.reclaim(groups).await.expect("reclaims");
        assert!(!unflushed(groups), "no compaction would drop what is below it");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_leader_without_a_majority_does_not_keep_others_from_forgetting() {
        let cluster = Cluster::start().await;
        cluster.write("k", "v").await;
        cluster.group(0).elect().await.expect("runs");
        let mut leadership = cluster.group(0).leadership();
        let here = Some(cluster.nodes[0].id);
        timeout(WAIT, leadership.wait_for(|leader| *leader == here))
            .await
            .expect("in time")
            .expect("runs");
        cluster.write("k", "w").await;
        let lone = lone_partition(&cluster).await;
        // Move the horizons off zero, where they would otherwise stay for a whole retention period.
        for group in [&cluster.group(0), &lone] {
            group.advance_horizon(Version(1)).await.expect("moves");
        }
        for node in &cluster.nodes[1..] {
            cluster.wires.cut(node.id, true);
        }
        assert!(cluster.group(0).is_leader());
        timeout(2 * ADVANCE_TIMEOUT, Reclaimer::default().round(cluster.groups(0)))
            .await
            .expect("a round ends");
        assert!(lone.reader().horizon() > Version(1), "it needs no other node");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_horizon_leaves_zero_only_for_a_record_older_than_the_retention() {
        let cluster = Cluster::start_with(1, crate::LogRetention::default()).await;
        let leader = cluster.leader().await;
        let groups = cluster.groups(0);
        for name in ["a", "a", "b"] {
            cluster.write(name, "v").await;
        }
        Reclaimer::default().round(groups).await;
        assert_eq!(leader.reader().horizon(), Version::ZERO);

        // The test's wall clock stands still, so the old record is written directly to the engine.
        let key = key::internal(NamespaceId::DEFAULT, b"b");
        let mut batch = kontiki_storage::engine::Batch::new();
        let old = schema::Key::Data { key, version: retention_limit(groups) };
        batch.put_with(
            |out| old.encode_into(out),
            |out| kontiki_storage::mvcc::put_into(b"old", out),
        );
        groups.engine().write(&batch).expect("writes");
        Reclaimer::default().round(groups).await;
        assert_eq!(leader.reader().horizon(), retention_limit(groups));
    }

    #[test]
    fn the_version_of_an_idle_partition_outlasts_the_next_write_by_the_retention() {
        let mut reclaimer = Reclaimer::default();
        let start = Instant::now();
        let mut aged = |seconds, clock| {
            reclaimer
                .aged_clock(
                    PartitionId(2),
                    Version(clock),
                    start + Duration::from_secs(seconds),
                    Duration::from_secs(10),
                )
                .0
        };
        assert_eq!(
            [aged(0, 0), aged(1, 5), aged(100, 5), aged(101, 900), aged(110, 950), aged(111, 950)],
            [0, 5, 5, 5, 5, 900]
        );
    }

    #[test]
    fn rounds_follow_the_retention_within_bounds() {
        let round = |retention_ms| {
            super::round(&HistoryOptions { retention_ms, ..HistoryOptions::default() }).as_millis()
        };
        assert_eq!(
            [1000, 80_000, 3_600_000, u64::MAX].map(round),
            [1000, 10_000, 300_000, 300_000]
        );
    }
}

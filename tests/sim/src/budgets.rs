//! Small budgets are resource limits so low that the few KiB of data in a simulated run reach them.
//! The usual checks apply to such a run. This module imposes the limits that cannot be set through
//! node options, and counts how often the nodes reach their limits.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kontiki_raft::GroupStatus;
use kontiki_server::{AdmissionOptions, LogRetention, Node};
use kontiki_storage::engine::Engine as _;
use kontiki_testing::look::Seen;
use kontiki_types::{NodeId, PartitionId};

use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::host::Host;

/// The number of 1 ms steps after which the limits are imposed again, because restarts and new
/// watches reset them.
const IMPOSE_EVERY_STEPS: u64 = 10;
/// The number of 1 ms steps between two samples. Without faults, a commit or a log purge takes less
/// time than this.
const SAMPLE_EVERY_STEPS: u64 = 250;
/// The memory limit for range deletes. It is set only so that leaders count the keys in the ranges
/// of etcd transactions, and must be high enough that no workload exceeds it.
const RANGE_BYTES: usize = 256 * 1024;

/// The resource limits of each node, apart from those in the plan's log retention and snapshot
/// options.
#[derive(Clone, Debug)]
pub struct Budgets {
    /// The limits on concurrent calls.
    pub admission: AdmissionOptions,
    /// The size of the cache of log entries.
    pub log_cache_bytes: usize,
    /// The combined size of the node's row caches.
    pub row_cache_bytes: usize,
    /// The size of each replica's in-memory event buffer for watches.
    pub tail_bytes: usize,
    /// How long log entries are kept for an unresponsive replica, so that it can catch up without a
    /// snapshot.
    pub away_max: Duration,
}

impl Budgets {
    pub(crate) fn draw(dice: &mut Dice) -> Self {
        let calls_max = *dice.pick(&[2, 4]);
        Self {
            admission: AdmissionOptions {
                reads_max: calls_max,
                scans_max: 1,
                forwards_max: calls_max,
                ..AdmissionOptions::default()
            },
            log_cache_bytes: *dice.pick(&[0, 512, 2048]),
            row_cache_bytes: *dice.pick(&[512, 2048]),
            tail_bytes: *dice.pick(&[256, 2048]),
            away_max: Duration::from_secs(*dice.pick(&[2, 600])),
        }
    }

    /// Sets the cache and buffer sizes directly. A node normally derives them from its memory
    /// budget, whose minimum is far above what a run can fill.
    fn impose(&self, host: &Host, node: &Node) {
        let Some(groups) = node.groups() else { return };
        groups.limit_log_cache(self.log_cache_bytes);
        groups.limit_range_memory(RANGE_BYTES);
        groups.keep_log_for_catch_up(self.away_max);
        host.engine().cache_budget().set_bytes_max(self.row_cache_bytes);
        for group in
            groups.all().iter().filter(|group| group.reader().tail_bytes() > self.tail_bytes)
        {
            group.reader().keep_tail(self.tail_bytes);
        }
    }
}

/// How often the nodes of a run have reached their limits.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reached {
    /// The number of times that a log entry stayed uncommitted for two consecutive samples,
    /// although a follower had the entry. An entry is counted only if that follower had a backlog
    /// of entries to apply.
    pub delayed_commits: u64,
    /// Writes that were answered with `Overloaded`.
    pub refused_writes: u64,
    /// Reads and scans that were answered with `Overloaded`.
    pub refused_reads: u64,
    /// The number of times that a follower's log exceeded its retention limit in two consecutive
    /// samples, without being purged between them.
    pub kept_logs: u64,
    /// Snapshots that were installed.
    pub snapshots: u64,
    /// Chunks of snapshots that were received.
    pub chunks: u64,
    /// Pages of watch events that were read from stored history instead of the in-memory event
    /// buffer.
    pub history_pages: u64,
}

impl Reached {
    /// Reads the counters of a node's process.
    fn of(node: &Node) -> Self {
        let metrics = node.metrics();
        let count = |name: &str| -> u64 {
            metrics
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
                .unwrap_or(0)
        };
        let refused = |what: &str| {
            count(&format!(
                "kontiki_operations_total{{operation=\"{what}\",outcome=\"overloaded\"}}"
            ))
        };
        let snapshots = node.groups().map(|groups| groups.snapshot_stats()).unwrap_or_default();
        Self {
            refused_writes: refused("write"),
            refused_reads: refused("read") + refused("scan"),
            snapshots: snapshots.installed,
            chunks: snapshots.received_chunks,
            history_pages: count("kontiki_watch_pages_total"),
            ..Self::default()
        }
    }

    /// Adds two sets of counts.
    pub fn plus(self, other: Self) -> Self {
        Self {
            delayed_commits: self.delayed_commits + other.delayed_commits,
            refused_writes: self.refused_writes + other.refused_writes,
            refused_reads: self.refused_reads + other.refused_reads,
            kept_logs: self.kept_logs + other.kept_logs,
            snapshots: self.snapshots + other.snapshots,
            chunks: self.chunks + other.chunks,
            history_pages: self.history_pages + other.history_pages,
        }
    }
}

impl fmt::Display for Reached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            delayed_commits,
            refused_writes,
            refused_reads,
            kept_logs,
            snapshots,
            chunks,
            history_pages,
        } = self;
        write!(
            f,
            "small budgets: {delayed_commits} delayed commits, {refused_writes} writes and \
             {refused_reads} reads refused, "
        )?;
        write!(
            f,
            "{kept_logs} kept logs, {snapshots} snapshots in {chunks} chunks, {history_pages} \
             pages of history"
        )
    }
}

/// A log index of one replica.
type Position = (NodeId, PartitionId, u64);

/// Imposes the budgets of a run, and observes their effects.
pub(crate) struct Pressure {
    budgets: Budgets,
    /// The counts of delayed commits and overlong logs, which come from comparing consecutive
    /// samples.
    sampled: Reached,
    /// The latest counters of each node process, by machine name and start count.
    processes: BTreeMap<(String, u64), Reached>,
    /// The entries whose commit was delayed at the last sample.
    delayed: BTreeSet<Position>,
    /// The first entries of the logs that exceeded their retention at the last sample.
    kept: BTreeSet<Position>,
}

impl Pressure {
    pub(crate) fn new(budgets: Budgets) -> Self {
        Self {
            budgets,
            sampled: Reached::default(),
            processes: BTreeMap::new(),
            delayed: BTreeSet::new(),
            kept: BTreeSet::new(),
        }
    }

    pub(crate) fn step(&mut self, cluster: &Cluster) {
        if cluster.steps().is_multiple_of(IMPOSE_EVERY_STEPS) {
            running(cluster).for_each(|(host, node)| self.budgets.impose(host, &node));
        }
        if cluster.steps().is_multiple_of(SAMPLE_EVERY_STEPS) {
            self.processes.extend(
                running(cluster)
                    .map(|(host, node)| ((host.name.clone(), host.start()), Reached::of(&node))),
            );
            let seen = Seen::look(cluster);
            let retention = &cluster.plan().retention;
            let delayed = delayed_commits(&seen);
            let kept = kept_logs(&seen, retention);
            self.sampled.delayed_commits += delayed.intersection(&self.delayed).count() as u64;
            self.sampled.kept_logs += kept.intersection(&self.kept).count() as u64;
            self.delayed = delayed;
            self.kept = kept;
        }
    }

    pub(crate) fn reached(&self) -> Reached {
        self.processes.values().copied().fold(self.sampled, Reached::plus)
    }
}

fn running(cluster: &Cluster) -> impl Iterator<Item = (&Host, Arc<Node>)> {
    let alive = cluster.hosts().iter().enumerate().filter(|(at, _)| cluster.is_alive(*at));
    alive.filter_map(|(_, host)| Some((&**host, host.running()?)))
}

/// Returns the first uncommitted entry of each leader, if some follower has that entry but has not
/// applied all committed entries.
fn delayed_commits(seen: &Seen) -> BTreeSet<Position> {
    let waits = |leader: &GroupStatus| {
        let replicas = seen.replicas().map(|(_, replica)| replica);
        let mut followers = replicas.filter(|replica| {
            (replica.partition, replica.term) == (leader.partition, leader.term) && !replica.leads
        });
        followers.any(|follower| {
            follower.last_next > leader.committed_next
                && follower.applied_next < follower.committed_next
        })
    };
    let leaders = seen.replicas().filter(|(_, replica)| replica.leads && waits(replica));
    leaders.map(|(node, leader)| (node.node, leader.partition, leader.committed_next)).collect()
}

/// Returns the first log index of each follower whose log holds more applied entries than the
/// retention allows. Leaders are left out, because they also keep entries for followers that are
/// merely slow.
fn kept_logs(seen: &Seen, retention: &LogRetention) -> BTreeSet<Position> {
    let is_long = |replica: &GroupStatus| {
        replica.applied_next > replica.purged_next + retention.entries_per_group
    };
    let followers = seen.replicas().filter(|(_, replica)| !replica.leads && is_long(replica));
    followers.map(|(node, replica)| (node.node, replica.partition, replica.purged_next)).collect()
}

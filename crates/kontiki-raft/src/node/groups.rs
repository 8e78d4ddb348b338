//! All Raft groups of a node. They share one worker, one log, one engine and one transport. Each
//! partition on this node has one replica here.

mod children;
mod creating;
mod damage;
mod diverged;
mod log_size;
mod reopen;
mod replicas;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use kontiki_storage::disk::Disk;
use kontiki_storage::engine::{Engine, EngineStats};
use kontiki_storage::log::{Log, LogOptions, LogReader, Recovered, RecoveredGroup};
use kontiki_storage::machine::Machine;
use kontiki_types::{
    CallError, ClusterId, ClusterLevel, Fault, Lineage, NodeId, PartitionId, StoreId,
};
use openraft::Config;
use parking_lot::{Mutex, RwLock};
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use self::children::Children;
use self::creating::Creating;
use crate::adapter::applier::Applier;
use crate::adapter::link::Links;
use crate::adapter::state_machine::EffectSink;
use crate::base::dormancy::Dormancy;
use crate::base::failures::Failures;
use crate::base::identity::{Identity, Members};
use crate::base::loops::Loops;
use crate::base::options::{HistoryOptions, LogRetention, RaftOptions};
use crate::base::transport::Transport;
use crate::base::worker::Worker;
use crate::log::disk_watch::{DiskHang, DiskWatch};
use crate::log::exec::{Exec, try_blocking};
use crate::log::flush::FlushBarrier;
use crate::log::queue::{LogQueue, log_queue};
use crate::log::read_queue::ReadKind;
use crate::node::heartbeat_state::Heartbeats;
use crate::node::laggards::Laggards;
use crate::node::log_room::LogRoom;
use crate::replica::group::Group;
use crate::replica::leadership::Elected;
use crate::replica::proposer::WallMs;
use crate::replica::range_memory::RangeMemory;
use crate::replica::read_index::rounds::Rounds;
use crate::snapshot::rate::LogLoad;
use crate::snapshot::{self, SnapshotOptions, SnapshotStats};

/// The dependencies and options of a node's groups.
pub struct GroupsConfig {
    /// The cluster, checked on every message.
    pub cluster: ClusterId,
    /// The cluster's name in logs.
    pub cluster_name: String,
    /// This node.
    pub node: NodeId,
    /// The id of this node's data directory.
    pub store: StoreId,
    /// The current start (incarnation) of this node, and the earlier starts that it descends from.
    pub lineage: Lineage,
    /// Whether the node had a log at an earlier start. If so, the log must still exist.
    pub had_log: bool,
    /// What the node knows of the other nodes.
    pub members: Arc<dyn Members>,
    /// The cluster level: the version that all nodes support, which determines the features that
    /// may be used.
    pub level: ClusterLevel,
    /// The disk that stores the log.
    pub disk: Arc<dyn Disk>,
    /// Options of the log's files.
    pub log: LogOptions,
    /// The engine that stores the state machines.
    pub engine: Arc<dyn Engine>,
    /// The transport to other nodes.
    pub transport: Arc<dyn Transport>,
    /// The wall clock, in ms since the Unix epoch. It is only a hint for choosing versions, and is
    /// never trusted.
    pub wall_ms: WallMs,
    /// The executor for blocking work.
    pub exec: Arc<dyn Exec>,
    /// A callback for the side effects of applied commands, such as a changed descriptor. It runs
    /// during apply and must not block.
    pub effects: EffectSink,
    /// Raft's timers.
    pub options: RaftOptions,
    /// How much of the log is kept.
    pub retention: LogRetention,
    /// How long old versions are kept.
    pub history: HistoryOptions,
    /// Limits for snapshot transfers.
    pub snapshots: SnapshotOptions,
}

/// Statistics of the Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// The total size of all segments in bytes.
    pub size_bytes: u64,
    /// The number of segments.
    pub segments: usize,
    /// The number of retained entries of all groups.
    pub entries: u64,
    /// The total size of the retained entries in bytes.
    pub entries_bytes: u64,
    /// How many times a group's log has been trimmed since the node started.
    pub trims: u64,
    /// The number of engine flushes requested since the node started, for trimming and other
    /// purposes.
    pub flushes: u64,
    /// How long ago the last successful flush finished, or `None` if there was none.
    pub flushed_ago_ms: Option<u64>,
    /// The fsync latency in us: the median of the most recent fsyncs, or the age of a stalled disk
    /// call. 0 before the first fsync.
    pub fsync_us: u64,
}

/// The groups of one node.
pub struct Groups {
    pub(crate) config: GroupsConfig,
    pub(crate) identity: Identity,
    raft_config: Arc<Config>,
    pub(crate) worker: Worker,
    loops: Loops,
    dormancy: Dormancy,
    failures: Failures,
    links: Arc<Links>,
    rounds: Rounds,
    elected: Elected,
    range_memory: Arc<OnceLock<RangeMemory>>,
    /// Watches the version of the access rules that this node enforces.
    rules_version: OnceLock<tokio::sync::watch::Receiver<u64>>,
    applier: Arc<Applier>,
    pub(crate) queue: LogQueue,
    reader: LogReader,
    /// The state recovered from the log for each group that is not open yet.
    recovered: Mutex<BTreeMap<PartitionId, RecoveredGroup>>,
    open: RwLock<BTreeMap<PartitionId, Group>>,
    flush: Arc<FlushBarrier>,
    pub(crate) snapshots: Arc<snapshot::Shared>,
    /// Held while replicas are created, replaced or removed in the engine.
    replicas: Arc<tokio::sync::Mutex<()>>,
    trims: AtomicU64,
    reclaims: AtomicU64,
    is_disk_full: AtomicBool,
    /// Cancelled when the groups shut down.
    pub(crate) stopping: CancellationToken,
    broken: Mutex<BTreeMap<PartitionId, Fault>>,
    /// The state of the heartbeats of quiescent groups.
    pub(crate) heartbeats: Heartbeats,
    pub(crate) laggards: Mutex<Laggards>,
    log_room: Mutex<LogRoom>,
    creating: Creating,
    children: Children,
    pub(crate) disk: Arc<DiskWatch>,
    /// A cached copy of the engine's statistics, because fetching them may block.
    engine_stats: Mutex<EngineStats>,
    /// When the last attempt to reopen stopped replicas finished.
    reopening: tokio::sync::Mutex<Option<Instant>>,
    /// Why the engine could not be reopened. Cleared once reopening succeeds.
    closed: Mutex<Option<Fault>>,
    /// Set if the engine's files are damaged and this node is therefore giving up its replicas.
    damage: Mutex<Option<Fault>>,
    /// Whether a reset has shown that the engine implements `Engine::damage`, which tells a stale
    /// fault from a new one.
    engine_tracks_damage: AtomicBool,
    /// The files that mark diverged replicas, by name.
    diverged_marks: Arc<Mutex<BTreeMap<String, diverged::Mark>>>,
}

impl Groups {
    /// Recovers the log, starts the log writer, and starts every replica in the engine. A replica
    /// that cannot be opened stays down without affecting the others ([`Groups::broken`]).
    pub(crate) async fn recover(mut config: GroupsConfig) -> Result<Arc<Self>, Fault> {
        let watch = DiskWatch::new(config.exec.clone());
        config.exec = watch.clone();
        let raft_config = config.options.config(config.cluster_name.clone());
        let raft_config = raft_config
            .map_err(|error| Fault::Invariant(format!("unchecked Raft options: {error}")))?;
        let disk = config.disk.clone();
        let store = config.store;

        let options = config.log.clone();
        let had_log = config.had_log;
        let engine = config.engine.clone();
        let opened = try_blocking(config.exec.as_ref(), "opening the raft log", move || {
            let held = Machine::list(engine.as_ref())?;
            let log = open_log(disk.clone(), store, options, had_log, &held)?;
            Ok((held, log, diverged::read_marks(disk.as_ref())?, engine.stats()))
        });

        let (held, (log, recovered), diverged_marks, engine_stats): (_, (Log, Recovered), _, _) =
            opened.await?;
        let reader = log.reader();
        let (queue, writer, preallocator) = log_queue(log, config.exec.clone());
        let loops = Loops::default();
        loops.spawn("preallocating log segments", preallocator.run(config.exec.clone()));
        config
            .exec
            .spawn_log_writer(writer)
            .map_err(|error| Fault::io("starting the log writer", error))?;

        let identity = Identity {
            cluster: config.cluster,
            founded: Arc::default(),
            node: config.node,
            store: config.store,
            incarnation: config.lineage.newest(),
            lineage: Arc::new(config.lineage.clone()),
            members: config.members.clone(),
            level: config.level.clone(),
        };

        let requests = queue.counter();
        let log = reader.clone();
        let most_bytes = config.retention.node_bytes;
        let backlog = queue.backlog().clone();
        let log_load = move || LogLoad {
            requests: requests(),
            bytes: backlog.appended_bytes(),
            is_full: log.needed_bytes() > most_bytes,
        };
        let groups = Arc::new(Self {
            worker: Worker::start(config.options.tick()),
            links: Arc::new(Links::new(identity.clone(), config.transport.clone())),
            rounds: Rounds::start(&loops, identity.clone(), config.transport.clone()),
            loops,
            dormancy: Dormancy::default(),
            failures: Failures::default(),
            elected: Elected::new(kontiki_types::limits::PARTITIONS_MAX as usize),
            range_memory: Arc::default(),
            rules_version: OnceLock::new(),
            applier: Arc::new(Applier::new(watch.clone())),
            identity,
            raft_config: Arc::new(raft_config),
            queue,
            reader,
            recovered: Mutex::new(recovered.groups),
            open: RwLock::default(),
            flush: Arc::new(FlushBarrier::new(config.engine.clone(), config.exec.clone())),
            snapshots: snapshot::Shared::new(config.snapshots.clone(), Arc::new(log_load)),
            replicas: Arc::default(),
            trims: AtomicU64::new(0),
            reclaims: AtomicU64::new(0),
            is_disk_full: AtomicBool::new(false),
            stopping: CancellationToken::new(),
            broken: Mutex::default(),
            heartbeats: Heartbeats::default(),
            laggards: Mutex::default(),
            log_room: Mutex::default(),
            creating: Creating::default(),
            children: Children::new(),
            disk: watch,
            engine_stats: Mutex::new(engine_stats),
            reopening: tokio::sync::Mutex::default(),
            closed: Mutex::default(),
            damage: Mutex::default(),
            engine_tracks_damage: AtomicBool::new(false),
            diverged_marks: Arc::new(Mutex::new(diverged_marks)),
            config,
        });

        // Make all recovered state durable, including anything that the previous process had not
        // flushed.
        groups.flush.flush().await?;
        groups.forget_removed(&held).await?;
        groups.start_all(&held).await?;
        Ok(groups)
    }

    /// Starts the replicas that the engine holds.
    async fn start_all(&self, held: &[PartitionId]) -> Result<(), Fault> {
        let mut broken = BTreeMap::new();
        for partition in held {
            match self.open_machine(*partition).await {
                // A failure to start fails the whole node. The log is shared and holds the votes of
                // all replicas, so if it fails for one replica, it cannot be trusted for any.
                Ok(Some(machine)) => drop(self.start(machine).await?),
                Ok(None) => {}
                Err(fault) => drop(broken.insert(*partition, fault)),
            }
        }
        // If no replica can be opened, the whole node has failed.
        if broken.len() == held.len()
            && let Some((_, fault)) = broken.pop_first()
        {
            return Err(fault);
        }
        *self.broken.lock() = broken;
        Ok(())
    }

    /// Returns the replicas that could not be opened at startup, with the reasons. Each stays down
    /// without affecting the others.
    pub fn broken(&self) -> BTreeMap<PartitionId, Fault> {
        self.broken.lock().clone()
    }

    /// Returns the open replica of a partition.
    pub fn get(&self, partition: PartitionId) -> Option<Group> {
        self.open.read().get(&partition).cloned()
    }

    /// Returns all open replicas, ordered by partition.
    pub fn all(&self) -> Vec<Group> {
        self.open.read().values().cloned().collect()
    }

    /// Delivers each new leader that a replica on this node learns of from now on.
    pub fn new_leaders(&self) -> tokio::sync::broadcast::Receiver<(PartitionId, NodeId)> {
        self.elected.subscribe()
    }

    /// Returns the recent round-trip time to the farthest peer that responds.
    pub fn round_trip(&self) -> std::time::Duration {
        self.config.transport.round_trip()
    }

    /// Returns the cluster's id.
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster()
    }

    /// Replaces the provisional cluster id with which a new node was started. Call it before the
    /// first replica is created. Only the first call has an effect.
    pub fn adopt_cluster(&self, cluster: ClusterId) {
        self.identity.founded.get_or_init(|| cluster);
    }

    /// Makes the leaders on this node send the version of the node's access rules with each read
    /// index, so that no follower serves a read under older rules. Only the first call has an
    /// effect.
    pub fn report_rules_version(&self, version: tokio::sync::watch::Receiver<u64>) {
        self.rules_version.get_or_init(|| version);
    }

    pub(crate) fn rules_version(&self) -> u64 {
        self.rules_version.get().map_or(0, |version| *version.borrow())
    }

    /// Returns this node's id.
    pub fn node(&self) -> NodeId {
        self.config.node
    }

    /// Returns the id of this node's data directory.
    pub fn store(&self) -> StoreId {
        self.config.store
    }

    /// Returns the cluster level: the version that all nodes support, which determines the features
    /// that may be used.
    pub fn level(&self) -> &ClusterLevel {
        &self.identity.level
    }

    /// Makes all applied state durable, so that a restart has nothing to replay.
    pub async fn flush(&self) -> Result<(), Fault> {
        self.flush.flush().await
    }

    /// Counts one log trim.
    pub(crate) fn note_trim(&self) {
        self.trims.fetch_add(1, Ordering::Relaxed);
    }

    /// Records whether the disk is full. While it is, even small amounts of garbage are reclaimed.
    pub fn note_disk_full(&self, is_full: bool) {
        self.is_disk_full.store(is_full, Ordering::Relaxed);
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed)
    }

    /// Counts one compaction that was run to reclaim disk space.
    pub(crate) fn note_reclaim(&self) {
        self.reclaims.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how many key ranges have been compacted to reclaim the space of old versions since
    /// the node started.
    pub fn reclaims(&self) -> u64 {
        self.reclaims.load(Ordering::Relaxed)
    }

    /// Returns the wall-clock time in ms.
    pub(crate) fn wall_ms(&self) -> u64 {
        (self.config.wall_ms)()
    }

    /// If a snapshot of the partition is being sent, returns the first log index after the
    /// snapshot. The receiver will need the log from that index on.
    pub(crate) fn transfer_floor(&self, partition: PartitionId) -> Option<u64> {
        self.get(partition)?.outgoing().floor()
    }

    /// Returns how many replicas of this node are quiescent.
    pub fn resting(&self) -> usize {
        self.open.read().values().filter(|group| group.is_resting()).count()
    }

    /// Limits the total size of the log entries that all groups cache in memory. Entries that are
    /// not yet durable are always cached.
    pub fn limit_log_cache(&self, bytes: usize) {
        self.queue.cached.set_bytes_max(bytes);
    }

    /// Limits the memory for the keys that range operations, such as range deletes, hold while they
    /// are applied. The limit covers the writes that this node proposes. A write waits until enough
    /// memory is free, and an etcd transaction that exceeds the limit by itself is rejected. Only
    /// the first call has an effect.
    pub fn limit_range_memory(&self, bytes: usize) {
        self.range_memory.get_or_init(|| RangeMemory::new(bytes));
    }

    /// Returns statistics of snapshot transfers.
    pub fn snapshot_stats(&self) -> SnapshotStats {
        self.snapshots.stats()
    }

    /// Makes the configured rate of snapshots a hard cap, even if it equals the default.
    pub fn cap_snapshot_rate(&self) {
        self.snapshots.rate.cap();
    }

    /// Returns the engine's statistics. They are refreshed twice a second while the disk responds.
    pub fn engine_stats(&self) -> EngineStats {
        *self.engine_stats.lock()
    }

    pub(crate) fn note_engine_stats(&self, stats: EngineStats) {
        *self.engine_stats.lock() = stats;
    }

    /// Returns the current disk hang, if there is one. The node recovers by itself when the hung
    /// call returns.
    pub fn disk_hang(&self) -> Option<DiskHang> {
        self.disk.hang()
    }

    /// Returns whether a disk call on the given node has lasted half a second or more. For a peer,
    /// the answer is based on its last report.
    pub fn is_disk_stalled(&self, node: NodeId) -> bool {
        if node == self.config.node {
            self.disk.stalled_us() > 0
        } else {
            self.disk.is_stalled(node)
        }
    }

    /// Runs an engine read for a client request on a blocking thread. Returns `Unavailable` if the
    /// disk hangs in the meantime.
    pub async fn read_blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, CallError> {
        self.disk.read(ReadKind::Other, read).await
    }

    /// Returns the base size of the pages that a replica check reads. A check may use a multiple of
    /// it. It is 256 KiB, and much less in a simulation.
    pub fn check_page_bytes(&self) -> u32 {
        32 * self.disk.keys_per_survey_step().min(1 << 16) as u32
    }

    /// Returns an executor with hang detection, for any other work on this node's disk. If such
    /// work takes long, the disk is probed.
    pub fn watched_exec(&self) -> Arc<dyn Exec> {
        self.config.exec.clone()
    }

    /// The engine that stores the state machines.
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.config.engine
    }

    /// Opens a replica's state in the engine. Returns `None` if there is none.
    async fn open_machine(&self, partition: PartitionId) -> Result<Option<Machine>, Fault> {
        self.with_engine("opening a replica", move |engine| Machine::open(engine, partition)).await
    }

    /// Runs `work` on a thread that may block. `action` names it if the executor has stopped.
    pub(crate) async fn with_engine<T: Send + 'static>(
        &self,
        action: &str,
        work: impl FnOnce(Arc<dyn Engine>) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        let engine = self.engine().clone();
        try_blocking(self.exec(), action, move || work(engine)).await
    }

    /// Returns the node's background loops.
    pub fn loops(&self) -> &Loops {
        &self.loops
    }

    /// Returns the node's dormancy, which its loops follow.
    pub fn dormancy(&self) -> &Dormancy {
        &self.dormancy
    }

    /// Returns the repeated tasks that are failing.
    pub fn failures(&self) -> &Failures {
        &self.failures
    }

    /// The executor for blocking work.
    pub(crate) fn exec(&self) -> &dyn Exec {
        self.config.exec.as_ref()
    }

    /// The reader of the log that all groups share.
    pub fn log_reader(&self) -> &LogReader {
        &self.reader
    }

    /// Returns the fault that prevents this node from serving, if any. Either its log has failed
    /// permanently, so that it can neither vote nor acknowledge entries, or its engine could not be
    /// reopened. A transient fault stops only replicas, not the node.
    pub fn fault(&self) -> Option<Fault> {
        self.queue.fault().filter(|_| self.queue.has_ended()).or_else(|| self.closed.lock().clone())
    }

    /// Returns statistics of the log.
    pub fn log_stats(&self) -> LogStats {
        let kept = self
            .open
            .read()
            .keys()
            .filter_map(|group| self.reader.footprint(*group))
            .collect::<Vec<_>>();
        let (flushes, flushed) = self.flush.stats();
        LogStats {
            size_bytes: self.reader.size_bytes(),
            segments: self.reader.segments(),
            entries: kept.iter().map(|kept| kept.entries).sum(),
            entries_bytes: kept.iter().map(|kept| kept.bytes).sum(),
            trims: self.trims.load(Ordering::Relaxed),
            flushes,
            fsync_us: self.fsync_us(),
            flushed_ago_ms: flushed
                .map(|at| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX)),
        }
    }

    /// Returns the largest number of write batches that a leader on this node currently allows in
    /// flight, or 0 if none leads.
    pub fn widest_window(&self) -> usize {
        self.all()
            .iter()
            .filter(|group| group.is_leader())
            .map(|group| group.shared().proposer.window())
            .max()
            .unwrap_or(0)
    }

    /// Returns the log's fsync latency in us, as in [`Groups::log_stats`].
    pub fn fsync_us(&self) -> u64 {
        self.queue.disk().fsync_us().max(self.disk.stalled_us())
    }

    /// Returns the total duration of the log's fsyncs since the start, and a histogram of them: the
    /// upper bound of each bucket, and the number of fsyncs above the previous bound. The last
    /// bound is [`Duration::MAX`].
    pub fn fsync_histogram(&self) -> (Duration, Vec<(Duration, u64)>) {
        self.queue.disk().histogram()
    }

    /// Records the fsync latency of each other node in us, or 0 for a node that did not respond. If
    /// one is high, this node's disk is probed more often too. No leadership is transferred to a
    /// node whose disk is stalled.
    pub fn note_peer_disks(&self, fsyncs_us: &[(NodeId, u64)]) {
        self.queue.disk().note_others(fsyncs_us.iter().map(|(_, us)| *us).max().unwrap_or(0));
        self.disk.note_peers(fsyncs_us);
        let absent = fsyncs_us
            .iter()
            .filter(|(node, us)| *us == 0 || self.disk.is_stalled(*node))
            .map(|(node, _)| *node)
            .collect();
        self.laggards.lock().absent = absent;
    }

    /// Stops every replica. All acknowledged writes are already durable.
    pub async fn shutdown(&self) {
        self.stopping.cancel();
        let groups: Vec<Group> = std::mem::take(&mut *self.open.write()).into_values().collect();
        futures::future::join_all(groups.iter().map(Group::shutdown)).await;
    }
}

/// Opens the log. Fails if the log is missing from a directory that had one, because without its
/// votes and newest entries this node could cause acknowledged writes to be lost. A directory had a
/// log if `had_log` is set or the engine contains replicas. A new node's engine contains none,
/// because replicas are recorded only after the log has been created.
pub(crate) fn open_log(
    disk: Arc<dyn Disk>,
    store: StoreId,
    options: LogOptions,
    had_log: bool,
    replicas: &[PartitionId],
) -> Result<(Log, Recovered), Fault> {
    if (had_log || !replicas.is_empty()) && !Log::exists(disk.as_ref())? {
        let detail = format!(
            "its segments are missing: it holds none, but this node had a log and has {} replicas, \
             which cannot do without their votes and entries; put the files back, or replace this \
             node by a new one (the other replicas have the data)",
            replicas.len()
        );
        return Err(Fault::corrupt(format!("the raft log's directory {}", disk.place("")), detail));
    }
    Log::open(disk, store, options)
}

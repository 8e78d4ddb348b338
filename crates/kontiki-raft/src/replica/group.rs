//! One partition's replica on this node, and the entry point for its writes and reads. Writes are batched in the proposer,
//! and linearizable reads in the read index. Other reads go to the state machine without involving Raft.

mod check;
mod expiry;
mod pinned;
mod read;
mod reshape;
mod sessions;
mod survey;
mod write;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use kontiki_observe::waiting;
use kontiki_storage::machine::MachineReader;
use kontiki_types::report::Stage;
use kontiki_types::{
    CallError, ClusterLevel, Command, Descriptor, Fault, NodeId, PartitionId, Reject, ReplicaId, Reply, Retry, SessionId,
    Version, limits,
};
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::errors::{InitializeError, RaftError};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Duration, Instant};

use crate::adapter::acknowledged::Acknowledged;
use crate::adapter::log_store::GroupLog;

use crate::adapter::raft::Raft;
use crate::base::log_filter::LogFilter;
use crate::base::type_config::{LeaderId, ReplicaNode, TypeConfig};
use crate::log::disk_watch::DiskWatch;
use crate::log::flush::{FlushBarrier, ReplicaProgress};
use crate::replica::bypass::Bypass;
use crate::replica::claims::Claims;
use crate::replica::freshness::Freshness;
use crate::replica::leader_lease::Lease;
use crate::replica::leadership::Leadership;
use crate::replica::lease_clock::LeaseClock;
use crate::replica::proposer::{Held, Proposer, WallMs};
use crate::replica::quiescence::Quiescence;
use crate::replica::range_memory::RangeMemory;
use crate::replica::read_index::ReadIndex;
use crate::replica::read_index::rounds::Rounds;
use crate::replica::status::GroupStatus;
use crate::replica::timeline::Timeline;
use crate::snapshot::check_view::CheckView;
use crate::snapshot::registry::{Incoming, Outgoing};

/// How far ahead of the wall clock a caller may push a partition's clock, in ms (30 days). A larger jump would be a mistake or an
/// attack, and would keep old versions from being collected for that long. A smaller limit would block scans: if one leader's
/// wall clock is ahead, the other partitions must be able to advance to that leader's versions. Otherwise no scan could span
/// these partitions until real time catches up.
const CLOCK_AHEAD_MS_MAX: u64 = 30 * 24 * 60 * 60 * 1000;

/// The longest wait for a lock. It is needed because adding a caller's timeout to an instant could overflow.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(3600);

/// A handle on one replica. Cheap to clone.
#[derive(Clone)]
pub struct Group {
    inner: Arc<Inner>,
}

struct Inner {
    node: NodeId,
    partition: PartitionId,
    replica: ReplicaId,
    raft: Raft,
    logs: LogFilter,
    proposer: Proposer,
    timeline: Arc<Timeline>,
    read_index: Arc<ReadIndex>,
    reader: MachineReader,
    disk: Arc<DiskWatch>,
    bypass: Bypass,
    applied: watch::Receiver<u64>,
    leadership: Leadership,
    /// Allows only one leadership transfer at a time.
    handing_over: tokio::sync::Mutex<()>,
    /// Allows only one change of the membership or the descriptor at a time.
    changing: Arc<tokio::sync::Mutex<()>>,
    freshness: Freshness,
    quiescence: Arc<Quiescence>,
    acknowledged: Arc<Acknowledged>,
    log: GroupLog,
    progress: Arc<ReplicaProgress>,
    flush: Arc<FlushBarrier>,
    outgoing: Arc<Outgoing>,
    incoming: Arc<Incoming>,
    check_view: Weak<CheckView>,
    wall_ms: WallMs,
    lease: Lease,
    /// The number of lock waits that the node has not yet collected for its metrics.
    lock_waits: AtomicU64,
    claims: Claims,
    expiry_claims: Claims,
    lease_clock: LeaseClock,
    /// The node's memory limit for range operations. Not set on a node without a memory budget.
    range_memory: Arc<OnceLock<RangeMemory>>,
    opened_at: Instant,
}

/// The values from which a `Group` is constructed.
pub(crate) struct Parts {
    pub(crate) node: NodeId,
    pub(crate) partition: PartitionId,
    pub(crate) replica: ReplicaId,
    pub(crate) raft: Raft,
    pub(crate) logs: LogFilter,
    pub(crate) reader: MachineReader,
    pub(crate) disk: Arc<DiskWatch>,
    pub(crate) applied: watch::Receiver<u64>,
    pub(crate) acknowledged: Arc<Acknowledged>,
    pub(crate) rounds: Rounds,
    pub(crate) range_memory: Arc<OnceLock<RangeMemory>>,
    pub(crate) log: GroupLog,
    pub(crate) progress: Arc<ReplicaProgress>,
    pub(crate) flush: Arc<FlushBarrier>,
    pub(crate) outgoing: Arc<Outgoing>,
    pub(crate) check_view: Weak<CheckView>,
    pub(crate) wall_ms: WallMs,
    pub(crate) level: ClusterLevel,
    pub(crate) freshness: Freshness,
    pub(crate) quiescence: Arc<Quiescence>,
}

impl Group {
    pub(crate) fn start(parts: Parts) -> Self {
        let Parts {
            node, partition, replica, raft, reader, applied, acknowledged, log, progress, flush, outgoing, wall_ms, ..
        } = parts;
        let (disk, bypass, freshness, quiescence) = (parts.disk, Bypass::default(), parts.freshness, parts.quiescence);
        let timeline = Arc::new(Timeline::new(acknowledged.clone(), log.clone()));
        let (level, wall) = (parts.level, wall_ms.clone());
        let proposer =
            Proposer::start(partition, raft.clone(), quiescence.clone(), wall, level, bypass.clone(), timeline.clone());
        let read_index = Arc::new(ReadIndex {
            partition,
            replica,
            raft: raft.clone(),
            acknowledged: acknowledged.clone(),
            log: log.clone(),
            applied: applied.clone(),
            rounds: parts.rounds,
            bypass: bypass.clone(),
            places: Semaphore::new(limits::READS_QUEUED_MAX),
            relayed_next: AtomicU64::new(0),
            voted_alone: false.into(),
        });
        let leadership = Leadership::follow(&raft, replica);
        let inner = Inner {
            lease_clock: LeaseClock::new(quiescence.lease()),
            logs: parts.logs,
            range_memory: parts.range_memory,
            opened_at: Instant::now(),
            node,
            partition,
            replica,
            raft,
            proposer,
            timeline,
            read_index,
            reader,
            disk,
            bypass,
            applied,
            leadership,
            handing_over: tokio::sync::Mutex::default(),
            changing: Arc::default(),
            freshness,
            quiescence,
            acknowledged,
            log,
            progress,
            flush,
            outgoing,
            incoming: Arc::default(),
            check_view: parts.check_view,
            wall_ms,
            lease: Lease::default(),
            lock_waits: AtomicU64::new(0),
            claims: Claims::default(),
            expiry_claims: Claims::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// The partition.
    pub fn partition(&self) -> PartitionId {
        self.inner.partition
    }

    /// The id of this node's replica.
    pub fn replica(&self) -> ReplicaId {
        self.inner.replica
    }

    /// The descriptor that this replica has applied.
    pub fn descriptor(&self) -> Arc<Descriptor> {
        self.inner.reader.descriptor()
    }

    /// The reader of the state machine.
    pub fn reader(&self) -> &MachineReader {
        &self.inner.reader
    }

    /// This node.
    pub(crate) fn node(&self) -> NodeId {
        self.inner.node
    }

    /// Returns the node whose replica leads and serves requests, as far as this replica knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.inner.leadership.leader()
    }

    /// Returns whether this replica believes that it is the leader. Only a quorum can confirm that.
    pub fn is_leader(&self) -> bool {
        self.leader() == Some(self.inner.node)
    }

    /// Returns whether this replica is quiescent: the group is idle, and all its responsive replicas have quiesced.
    pub fn is_resting(&self) -> bool {
        self.inner.quiescence.is_quiescent()
    }

    /// Returns a watch of the leader's node.
    pub fn leadership(&self) -> watch::Receiver<Option<NodeId>> {
        self.inner.leadership.watch()
    }

    /// Returns a watch of the next index to apply.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.inner.applied.clone()
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    /// Returns the filter for calls of openraft that log in the caller's task.
    pub(crate) fn logs(&self) -> &LogFilter {
        &self.inner.logs
    }

    /// The hang detector for the node's disk.
    pub(crate) fn disk(&self) -> &Arc<DiskWatch> {
        &self.inner.disk
    }

    /// The switch that redirects callers to other replicas.
    pub(crate) fn bypass(&self) -> &Bypass {
        &self.inner.bypass
    }

    /// The lock that is held during a leadership transfer.
    pub(crate) fn handing_over(&self) -> &tokio::sync::Mutex<()> {
        &self.inner.handing_over
    }

    /// The lock that is held during a change of the membership or the descriptor.
    pub(crate) fn changing(&self) -> &Arc<tokio::sync::Mutex<()>> {
        &self.inner.changing
    }

    /// Makes this replica stop reporting itself as the leader of `term`, because a leadership transfer begins.
    pub(crate) fn begin_hand_over(&self, term: u64) {
        self.inner.leadership.hands_over(term);
    }

    /// Waits until all entries in flight have completed. No further entry is proposed until the returned guard is dropped.
    pub(crate) async fn hold_proposals(&self) -> Held {
        self.inner.proposer.hold().await
    }

    /// The applied state, and how much of it is durable.
    pub(crate) fn progress(&self) -> &ReplicaProgress {
        &self.inner.progress
    }

    /// The group's log, whose contents survive when the replica is reopened.
    pub(crate) fn log(&self) -> &GroupLog {
        &self.inner.log
    }

    /// The replica's quiescence state.
    pub(crate) fn quiescence(&self) -> &Arc<Quiescence> {
        &self.inner.quiescence
    }

    /// The lease of a leader that this replica has presumed dead.
    pub(crate) fn lease(&self) -> &Lease {
        &self.inner.lease
    }

    /// What the followers have acknowledged.
    pub(crate) fn acknowledged(&self) -> &Acknowledged {
        &self.inner.acknowledged
    }

    /// Returns whether the replica was stopped by a possibly transient fault, such as a full or unresponsive disk.
    pub(crate) fn is_stopped_by_disk(&self) -> bool {
        let fault = self.inner.progress.stopped_by().or_else(|| self.inner.log.failed_read());
        matches!(fault, Some(Fault::Io { .. }))
    }

    /// The state of outgoing snapshot transfers.
    pub(crate) fn outgoing(&self) -> &Outgoing {
        &self.inner.outgoing
    }

    /// The state of an incoming snapshot transfer.
    pub(crate) fn incoming(&self) -> &Arc<Incoming> {
        &self.inner.incoming
    }

    /// The node's flush barrier.
    pub(crate) fn flush(&self) -> &FlushBarrier {
        &self.inner.flush
    }

    /// Replicates and applies one command. The caller must check the limits.
    pub(crate) async fn propose(&self, command: Command<Bytes>) -> Result<Reply, CallError> {
        self.propose_as(None, command).await
    }

    /// Like [`Self::propose`]. If `leader` is given, the command is appended only in that leader's term.
    pub(crate) async fn propose_as(&self, leader: Option<LeaderId>, command: Command<Bytes>) -> Result<Reply, CallError> {
        match self.inner.proposer.command(command, leader).await {
            Err(error @ CallError::Retry(Retry::Overloaded { .. })) => Err(Box::pin(self.refusal(error)).await),
            result => result,
        }
    }

    /// Writes the group's first membership entry. Call it on exactly one replica of a new group. Does nothing if the group
    /// already has a log. Also does nothing if the group was created by a split, because its empty replicas would otherwise start
    /// a second history without the data.
    pub async fn initialize(&self) -> Result<(), CallError> {
        if self.descriptor().epoch.bounds > 1 { Ok(()) } else { self.initialize_empty().await }
    }

    /// Like [`Group::initialize`], even if a split created the partition. Its former data must have been given up.
    #[doc(hidden)]
    pub async fn initialize_empty(&self) -> Result<(), CallError> {
        let descriptor = self.descriptor();
        let voters = descriptor.replicas.iter().filter(|replica| replica.votes());
        let members: BTreeMap<u64, ReplicaNode> = voters.map(|voter| (voter.id.0, ReplicaNode { node: voter.node.0 })).collect();
        match self.raft().initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(CallError::unavailable(format!("{} cannot be initialised: {error}", self.inner.partition))),
        }
    }

    /// Starts an election now.
    pub async fn elect(&self) -> Result<(), CallError> {
        self.quiescence().ensure_active().await;
        self.raft().trigger().elect(true).await.map_err(|fatal| self.stopped(&fatal))
    }

    /// Opens a session.
    pub async fn open_session(&self) -> Result<SessionId, CallError> {
        self.leads().await?;
        let command = Command::OpenSession { stamp_ms: (self.inner.wall_ms)() };
        match self.propose(command).await? {
            Reply::SessionOpened(session) => Ok(session),
            other => Err(unexpected(other)),
        }
    }

    /// Advances the partition's clock to at least `to` and returns the clock. After that, a snapshot at `to` never changes.
    pub async fn advance_clock(&self, to: Version) -> Result<Version, CallError> {
        self.leads().await?;
        self.check_not_far_ahead(to)?;
        match self.propose(Command::AdvanceClock { to }).await? {
            Reply::Clock(clock) => Ok(clock),
            other => Err(unexpected(other)),
        }
    }

    fn check_not_far_ahead(&self, version: Version) -> Result<(), Reject> {
        let newest = Version::from_ms((self.inner.wall_ms)().saturating_add(CLOCK_AHEAD_MS_MAX)).max(self.inner.reader.clock());
        if version > newest { Err(Reject::VersionInFuture { version, newest }) } else { Ok(()) }
    }

    /// This replica's status.
    pub fn status(&self) -> GroupStatus {
        let watched = self.inner.raft.metrics();
        let metrics = watched.borrow_watched();
        let next = |index: Option<u64>| index.map_or(0, |index| index + 1);
        let nodes: BTreeMap<u64, NodeId> = metrics.membership_config.nodes().map(|(id, node)| (*id, NodeId(node.node))).collect();
        let last_next = next(metrics.last_log_index);
        let caught_up = metrics.replication.iter().flatten();
        let caught_up = caught_up.filter(|(_, matched)| next(matched.as_ref().map(|id| id.index)) >= last_next);
        GroupStatus {
            partition: self.inner.partition,
            replica: self.inner.replica,
            term: metrics.current_term,
            leader: self.leader(),
            leads: metrics.state.is_leader(),
            applied_next: *self.inner.applied.borrow(),
            committed_next: next(metrics.cluster_committed.max(metrics.local_committed).map(|id| id.index)),
            last_next,
            snapshot_next: next(metrics.snapshot.map(|id| id.index)),
            purged_next: next(metrics.purged.map(|id| id.index)),
            clock: self.inner.reader.clock(),
            voters: metrics.membership_config.voter_ids().filter_map(|id| nodes.get(&id).copied()).collect(),
            caught_up: caught_up.filter_map(|(id, _)| nodes.get(id).copied()).collect(),
            reverted: self.inner.acknowledged.reverted(metrics.current_term).into_iter().collect(),
            fault: self.fault_of(&metrics),
        }
    }

    /// Why the replica has stopped, if it has.
    pub fn fault(&self) -> Option<String> {
        self.fault_of(&self.inner.raft.metrics().borrow_watched())
    }

    fn fault_of(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<String> {
        let told = metrics.running_state.as_ref().err().map(|fatal| match (fatal, self.corruption()) {
            (Fatal::Stopped, Some(corruption)) => corruption.to_string(),
            _ => fatal.to_string(),
        });
        told.or_else(|| self.has_ended().then(|| "its Raft core has ended, see the node's log; restart the node".to_owned()))
    }

    /// Returns whether the Raft core has exited. A core that panicked cannot report that, but its watches are closed.
    pub(crate) fn has_ended(&self) -> bool {
        self.inner.leadership.watch().has_changed().is_err()
    }

    /// Checks that this replica is the leader. Waits briefly first if no leader is known.
    pub async fn leads(&self) -> Result<(), CallError> {
        let leader = self.settled().await;
        self.check_led_by(leader)
    }

    /// Replaces openraft's leader hint in a `NotLeader` error with the confirmed leader. The hint may name the target of a
    /// leadership transfer that does not lead yet and would redirect callers back.
    async fn named(&self, error: CallError) -> CallError {
        let CallError::Retry(Retry::NotLeader { .. }) = error else { return error };
        let leader = if self.bypass().is_on() {
            self.leader()
        } else {
            waiting(Stage::Routing, Box::pin(self.inner.leadership.led_by_another(self.node()))).await
        };
        // This node may still believe that it is the leader, but the caller must not be redirected back to it.
        let leader = leader.filter(|leader| *leader != self.node());
        Retry::NotLeader { partition: self.inner.partition, leader }.into()
    }

    /// Returns the leader. Waits briefly first if none is known.
    pub(crate) async fn settled(&self) -> Option<NodeId> {
        match self.leader() {
            // A replica with a hung disk cannot learn of a new leader, because it cannot save its vote.
            None if !self.bypass().is_on() => waiting(Stage::Routing, Box::pin(self.inner.leadership.settled())).await,
            leader => leader,
        }
    }

    pub(crate) fn check_leads(&self) -> Result<(), CallError> {
        self.check_led_by(self.leader())
    }

    fn check_led_by(&self, leader: Option<NodeId>) -> Result<(), CallError> {
        if leader == Some(self.inner.node) {
            return Ok(());
        }
        Err(Retry::NotLeader { partition: self.inner.partition, leader }.into())
    }

    pub(crate) fn late(&self, why: &str, wait: Duration) -> CallError {
        CallError::unavailable(format!("{}: {why} within {} ms", self.inner.partition, wait.as_millis()))
    }

    pub(crate) fn stopped(&self, why: &dyn std::fmt::Display) -> CallError {
        CallError::unavailable(format!("the replica of {} has stopped: {why}", self.inner.partition))
    }

    /// Stops the replica. Afterwards it serves no message, write or read, and does not touch the engine. openraft's own
    /// shutdown waits only for its core, while the state machine may still be applying. This function therefore also waits
    /// for the watch of the applied index, which closes when the state machine is dropped.
    pub(crate) async fn shutdown(&self) {
        if let Err(error) = self.logs().around(self.inner.raft.shutdown()).await {
            tracing::warn!(partition = %self.inner.partition, %error, "the replica did not stop cleanly");
        }
        let mut applied = self.inner.applied.clone();
        while applied.changed().await.is_ok() {}
    }
}

pub(crate) fn unexpected(reply: Reply) -> CallError {
    match reply {
        Reply::Rejected(reject) => reject.into(),
        other => Fault::Invariant(format!("a command was answered with {other:?}")).into(),
    }
}

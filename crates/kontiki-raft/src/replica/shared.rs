//! What all parts of a replica share: its identity, its Raft core, log and state machine, and the
//! two queues through which writes and reads reach Raft. The methods answer what every part needs
//! to know: who leads, and whether a majority still responds.
//!
//! **Invariant:** state that only one part uses belongs to that part, and no part refers to the
//! `Group` that contains it.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_observe::waiting;
use kontiki_storage::machine::MachineReader;
use kontiki_types::report::Stage;
use kontiki_types::{CallError, Command, Fault, NodeId, PartitionId, ReplicaId, Reply, Retry};
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Duration, Instant, timeout};

use crate::adapter::abstention::Abstention;
use crate::adapter::acknowledged::Acknowledged;
use crate::adapter::log_store::GroupLog;
use crate::adapter::raft::Raft;
use crate::base::latency::Latency;
use crate::base::type_config::{LeaderId, TypeConfig};
use crate::log::disk_watch::DiskWatch;
use crate::replica::bypass::Bypass;
use crate::replica::freshness;
use crate::replica::leadership::Leadership;
use crate::replica::proposer::Proposer;
use crate::replica::quiescence::Quiescence;
use crate::replica::read_index::{ReadIndex, is_quorum};

/// A majority that takes longer than this to answer an append counts as lost, not as slow.
const SLOW_MAJORITY_WITHIN: Duration = Duration::from_secs(4);
/// How long the leader waits for a leadership check before it refuses a write. The wait is short,
/// because it delays the callers of an isolated leader in finding the new leader.
const CHECK_TIMEOUT: Duration = Duration::from_millis(50);

/// The handles that the parts of one replica share.
pub(crate) struct Shared {
    pub(super) node: NodeId,
    pub(super) partition: PartitionId,
    pub(super) replica: ReplicaId,
    pub(super) raft: Raft,
    pub(super) log: GroupLog,
    pub(super) reader: MachineReader,
    /// The next index to apply.
    pub(super) applied: watch::Receiver<u64>,
    pub(crate) disk: Arc<DiskWatch>,
    pub(crate) bypass: Bypass,
    pub(crate) latency: Latency,
    pub(super) acknowledged: Arc<Acknowledged>,
    pub(super) abstention: Arc<Abstention>,
    pub(super) quiescence: Arc<Quiescence>,
    pub(super) leadership: Leadership,
    pub(crate) proposer: Proposer,
    pub(crate) read_index: Arc<ReadIndex>,
}

impl Shared {
    /// Returns the node whose replica leads and serves requests, as far as this replica knows.
    pub(super) fn leader(&self) -> Option<NodeId> {
        if self.leadership.is_own() { Some(self.node) } else { self.leadership.leader() }
    }

    /// Returns whether this replica believes that it is the leader.
    pub(super) fn is_leader(&self) -> bool {
        self.leader() == Some(self.node)
    }

    /// Checks that this replica is the leader. Waits briefly first if no leader is known.
    pub(super) async fn leads(&self) -> Result<(), CallError> {
        let leader = self.settled().await;
        self.check_led_by(leader)
    }

    pub(super) fn check_leads(&self) -> Result<(), CallError> {
        self.check_led_by(self.leader())
    }

    fn check_led_by(&self, leader: Option<NodeId>) -> Result<(), CallError> {
        if leader == Some(self.node) {
            return Ok(());
        }
        Err(Retry::NotLeader { partition: self.partition, leader }.into())
    }

    /// Returns the leader. Waits briefly first if none is known.
    pub(super) async fn settled(&self) -> Option<NodeId> {
        match self.leader() {
            // A replica with a hung disk cannot learn of a new leader, because it cannot save its
            // vote.
            None if !self.bypass.is_on() => {
                waiting(Stage::Routing, Box::pin(self.leadership.settled())).await
            }
            leader => leader,
        }
    }

    /// Replaces openraft's leader hint in a `NotLeader` error with the confirmed leader. The hint
    /// may name the target of a leadership transfer that does not lead yet and would redirect
    /// callers back.
    pub(super) async fn named(&self, error: CallError) -> CallError {
        let CallError::Retry(Retry::NotLeader { .. }) = error else { return error };
        let leader = if self.bypass.is_on() {
            self.leader()
        } else {
            waiting(Stage::Routing, Box::pin(self.leadership.led_by_another(self.node))).await
        };
        // This node may still believe that it is the leader, but the caller must not be redirected
        // back to it.
        let leader = leader.filter(|leader| *leader != self.node);
        Retry::NotLeader { partition: self.partition, leader }.into()
    }

    /// Returns the leader according to openraft, or `None` on the leader itself.
    pub(super) fn followed(&self) -> Option<(ReplicaId, NodeId)> {
        let watched = self.raft.server_metrics();
        let now = watched.borrow_watched();
        let leader = now.current_leader.filter(|leader| *leader != self.replica.0)?;
        Some((ReplicaId(leader), NodeId(now.membership_config.get_node(&leader)?.node)))
    }

    /// Returns whether a majority has confirmed this leader within `time`.
    pub(super) fn has_led_within(&self, time: Duration) -> bool {
        self.confirmed_ago().is_some_and(|ago| ago <= time)
    }

    /// Returns how long ago a majority last confirmed this leader. Returns `None` unless this
    /// replica is a leader that has applied all acknowledged entries.
    pub(crate) fn confirmed_ago(&self) -> Option<Duration> {
        if !self.is_leader() {
            return None;
        }
        let watched = self.raft.metrics();
        let metrics = watched.borrow_watched();
        let applied = metrics.last_applied.map(|applied| applied.leader_id.term);
        let led_ago = self.led_ago(&metrics);
        // This replica counts toward its own quorum, but it may have voted for another replica
        // since, which openraft's metrics do not show yet.
        if self.log.vote().is_some_and(|vote| vote.leader_id != metrics.vote.leader_id) {
            return None;
        }
        freshness::of_leader(applied, metrics.current_term, led_ago)
    }

    /// On a leader: how long ago a majority last confirmed it.
    pub(crate) fn led_ago(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
        let now = Instant::now();
        let voters = metrics.membership_config.membership().get_joint_config();
        let led_at = self.acknowledged.led_at(self.replica, metrics.current_term, voters, now)?;
        Some(now.saturating_duration_since(led_at))
    }

    /// Replicates and applies one command. The caller must check the limits.
    pub(super) async fn propose(&self, command: Command<Bytes>) -> Result<Reply, CallError> {
        self.propose_as(None, command).await
    }

    /// Like [`Self::propose`]. If `leader` is given, the command is appended only in that leader's
    /// term.
    pub(super) async fn propose_as(
        &self,
        leader: Option<LeaderId>,
        command: Command<Bytes>,
    ) -> Result<Reply, CallError> {
        match self.proposer.command(command, leader).await {
            Err(error @ CallError::Retry(Retry::Overloaded { .. })) => {
                Err(Box::pin(self.refusal(error)).await)
            }
            result => result,
        }
    }

    /// Returns the error for a write that could not be proposed: `overloaded`, unless there is an
    /// [outage](Self::outage).
    pub(super) async fn refusal(&self, overloaded: CallError) -> CallError {
        // A follower answers appends only once it has stored them, but it answers a leadership
        // check at once. So the check distinguishes a slow majority from a lost one. Its result is
        // ignored, because the check records the followers' replies, which `outage` then examines.
        if self.disk.hang().is_none() && self.has_working_majority() && !self.is_confirmed() {
            let _ = timeout(self.latency.allow(CHECK_TIMEOUT, 1), self.read_index.wait()).await;
        }
        self.outage().unwrap_or(overloaded)
    }

    /// Returns an `Unavailable` error if no write can be proposed because the disk hangs or the
    /// quorum is lost. That error replaces `Overloaded`, because a caller retries `Overloaded` on
    /// the same node and would never find the successor of an isolated leader.
    pub(super) fn outage(&self) -> Option<CallError> {
        if let Some(hang) = self.disk.hang() {
            return Some(CallError::unavailable(hang.to_string()));
        }
        if self.has_working_majority() && self.is_confirmed() {
            return None;
        }
        let why = "nodes are down, or their disks or the network are stalled";
        Some(CallError::unavailable(format!(
            "no majority of {} answers its leader: {why}",
            self.partition
        )))
    }

    /// Returns whether a majority has confirmed this leader within its lease.
    fn is_confirmed(&self) -> bool {
        self.led_ago(&self.raft.metrics().borrow_watched())
            .is_some_and(|ago| ago <= self.latency.allow(self.quiescence.lease(), 1))
    }

    /// Returns whether this replica is the leader, and a majority has answered its appends or
    /// heartbeats lately.
    fn has_working_majority(&self) -> bool {
        let watched = self.raft.metrics();
        let now = watched.borrow_watched();
        let since = Instant::now().checked_sub(SLOW_MAJORITY_WITHIN.max(self.quiescence.lease()));
        let alive: Vec<_> = self
            .acknowledged
            .alive_since(now.current_term, since)
            .iter()
            .map(|replica| replica.0)
            .collect();
        now.state.is_leader() && is_quorum(&now.membership_config, self.replica, &alive)
    }

    pub(super) fn late(&self, why: &str, wait: Duration) -> CallError {
        CallError::unavailable(format!("{}: {why} within {} ms", self.partition, wait.as_millis()))
    }

    pub(super) fn stopped(&self, why: &dyn std::fmt::Display) -> CallError {
        CallError::unavailable(format!("the replica of {} has stopped: {why}", self.partition))
    }
}

pub(super) fn unexpected(reply: Reply) -> CallError {
    match reply {
        Reply::Rejected(reject) => reject.into(),
        other => Fault::Invariant(format!("a command was answered with {other:?}")).into(),
    }
}

//! The connection to one replica, which unary calls, the pipeline and the snapshot sender share.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use kontiki_types::{NodeId, ReplicaId};
use openraft::raft::AppendError;
use tokio::time::{Duration, Instant};

use crate::adapter::acknowledged::Acknowledged;
use crate::adapter::link::{AppendResult, Links};
use crate::adapter::log_store::GroupLog;
use crate::base::codec::{self, kind};
use crate::base::identity::ReplicaIdentity;
use crate::base::transport::{Address, Envelope, Transport, TransportError};
use crate::base::type_config::{AppendReply, AppendRequest, LeaderId, LogId, Vote, conflicts};
use crate::log::exec::Exec;
use crate::snapshot::Shared;
use crate::snapshot::registry::Outgoing;

/// The connection to one replica.
#[derive(Clone)]
pub(crate) struct Peer {
    pub(crate) from: ReplicaIdentity,
    pub(crate) to_node: NodeId,
    pub(crate) to_replica: ReplicaId,
    pub(crate) transport: Arc<dyn Transport>,
    pub(super) acknowledged: Arc<Acknowledged>,
    pub(crate) snapshots: SnapshotSending,
    pub(super) log: GroupLog,
    pub(super) links: Arc<Links>,
    pub(super) running: Weak<()>,
}

/// What a snapshot sender needs in addition to the connection to the target.
#[derive(Clone)]
pub(crate) struct SnapshotSending {
    pub(crate) shared: Arc<Shared>,
    pub(crate) outgoing: Arc<Outgoing>,
    pub(crate) exec: Arc<dyn Exec>,
}

/// What the reply to an append may refer to.
#[derive(Clone, Copy)]
pub(crate) struct Expected {
    vote: Vote,
    last: Option<LogId>,
}

impl Expected {
    pub(crate) fn of(request: &AppendRequest) -> Self {
        Self {
            vote: request.vote,
            last: request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id),
        }
    }

    /// Returns whether the leader's log, up to the end of the append, can hold this entry.
    pub(crate) fn covers(&self, id: LogId) -> bool {
        self.last.is_some_and(|last| id.index <= last.index && !conflicts(id, last))
    }
}

/// Returns the vote to report to the leader that holds `own`, whose follower has replied with
/// `theirs`. A later vote for that same leader may stem from a history that it has forgotten.
/// openraft would resume that term without an election, and write other entries under its ids. The
/// leader is deposed by a vote for no replica in the following term instead.
pub(crate) fn harmless_vote(own: &Vote, theirs: Vote) -> Vote {
    if theirs.leader_id.node_id != own.leader_id.node_id || theirs.leader_id <= own.leader_id {
        return theirs;
    }
    Vote {
        leader_id: LeaderId { term: theirs.leader_id.term.saturating_add(1), node_id: 0 },
        committed: false,
    }
}

impl Peer {
    pub(crate) fn envelope(&self, kind: u32, payload: Bytes, attachments: Vec<Bytes>) -> Envelope {
        self.from.envelope(self.to_node, self.to_replica, kind, payload, attachments)
    }

    pub(super) fn address(&self) -> Address {
        self.from.address(self.to_replica)
    }

    /// Returns whether the replica that owns this connection has stopped.
    pub(super) fn has_stopped(&self) -> bool {
        self.running.strong_count() == 0
    }

    /// Makes a unary call, and returns the payload of its reply.
    pub(super) async fn call(
        &self,
        kind: u32,
        payload: Bytes,
        attachments: Vec<Bytes>,
        within: Duration,
    ) -> Result<Bytes, TransportError> {
        let answer = self
            .transport
            .call(self.to_node, self.envelope(kind, payload, attachments), within)
            .await;
        Ok(self.checked(answer)?.payload)
    }

    /// Sends an append as a unary call.
    pub(super) async fn append(&self, request: AppendRequest, within: Duration) -> AppendResult {
        self.acknowledged.note_commit_sent(request.leader_commit);
        let sent_at = Instant::now();
        let (payload, attachments) = codec::encode_append(&request);

        let reply = self.call(kind::APPEND, payload, attachments, within).await?;
        self.believable(&Expected::of(&request), sent_at, codec::decode_append_reply(&reply)?)
    }

    /// Accepts a reply only if it comes from the addressed replica and matches what this node knows
    /// about the peer. If the peer refused the request, also records the refusal.
    pub(crate) fn checked(
        &self,
        answer: Result<Envelope, TransportError>,
    ) -> Result<Envelope, TransportError> {
        let checked = self.from.identity.checked(self.to_node, self.address(), answer);
        checked.inspect_err(|error| {
            tracing::debug!(
                to = %self.to_node,
                partition = %self.from.partition,
                %error,
                "no answer"
            )
        })
    }

    /// Validates and records a follower's reply to an append that was sent at `sent_at`. A reply
    /// that contradicts the append, or what the follower has acknowledged, becomes an error.
    /// openraft would panic on it, or count entries that the follower lacks.
    pub(super) fn believable(
        &self,
        sent: &Expected,
        sent_at: Instant,
        reply: AppendReply,
    ) -> Result<AppendReply, TransportError> {
        let to = (self.to_replica, self.to_node);
        let vote = &sent.vote;
        match &reply {
            Ok(Some(id)) | Err(AppendError::Conflict { log_id: id, .. }) if !sent.covers(*id) => {
                return Err(TransportError::Unreachable(format!(
                    "{} replies about the entry {id}, which was not sent",
                    self.to_node
                )));
            }
            Ok(matched) => self.acknowledged.matched(to, vote, *matched),
            Err(AppendError::Conflict { log_id, .. }) => self
                .acknowledged
                .conflicted(to, vote, log_id)
                .map_err(TransportError::Unreachable)?,
            Err(AppendError::HigherVote(theirs)) => {
                return Ok(Err(AppendError::HigherVote(harmless_vote(vote, *theirs))));
            }
        }
        self.acknowledged.heard(to, vote, sent_at);
        Ok(reply)
    }
}

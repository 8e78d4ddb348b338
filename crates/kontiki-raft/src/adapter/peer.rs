//! The connection to one replica, which unary calls, the pipeline and the snapshot sender share.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use kontiki_types::{NodeId, ReplicaId};
use openraft::raft::AppendError;
use tokio::time::Instant;

use crate::adapter::acknowledged::Acknowledged;
use crate::adapter::link::Links;
use crate::adapter::log_store::GroupLog;
use crate::base::identity::ReplicaIdentity;
use crate::base::transport::{Address, Envelope, Transport, TransportError};
use crate::base::type_config::{AppendReply, Vote};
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
    pub(super) for_heartbeats: bool,
    pub(super) running: Weak<()>,
}

/// What a snapshot sender needs in addition to the connection to the target.
#[derive(Clone)]
pub(crate) struct SnapshotSending {
    pub(crate) shared: Arc<Shared>,
    pub(crate) outgoing: Arc<Outgoing>,
    pub(crate) exec: Arc<dyn Exec>,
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

    /// Accepts a reply only if it comes from the addressed replica and matches what this node knows about the peer. If the peer
    /// refused the request, also records the refusal.
    pub(crate) fn checked(&self, answer: Result<Envelope, TransportError>) -> Result<Envelope, TransportError> {
        let checked = self.from.identity.checked(self.to_node, self.address(), answer);
        checked.inspect_err(|error| tracing::debug!(to = %self.to_node, partition = %self.from.partition, %error, "no answer"))
    }

    /// Validates and records a follower's reply to an append that was sent at `sent_at`. A reply that contradicts what the
    /// follower has acknowledged becomes an error, because openraft would panic on it.
    pub(super) fn believable(&self, vote: &Vote, sent_at: Instant, reply: AppendReply) -> Result<AppendReply, TransportError> {
        let to = (self.to_replica, self.to_node);
        match &reply {
            Ok(matched) => self.acknowledged.matched(to, vote, *matched),
            Err(AppendError::Conflict { log_id, .. }) => {
                self.acknowledged.conflicted(to, vote, log_id).map_err(TransportError::Unreachable)?
            }
            Err(AppendError::HigherVote(_)) => return Ok(reply),
        }
        self.acknowledged.heard(to, vote, sent_at);
        Ok(reply)
    }
}

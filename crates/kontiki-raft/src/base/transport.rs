//! The interface for sending and receiving Raft messages: opaque, versioned envelopes that identify
//! both sender and receiver. The server implements [`Transport`] with one channel per peer. The
//! simulator can supply any other implementation.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use kontiki_types::partition::Incarnation;
use kontiki_types::{ClusterId, Level, NodeId, PartitionId, ReplicaId, StoreId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The format version of message bodies. A receiver rejects other versions.
pub(crate) const MESSAGE_FORMAT: u32 = 1;

/// One Raft message with the identities of its sender and receiver. A receiver checks every field
/// before it reads the payload, because a message delivered to the wrong store or replica could
/// form a second quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The cluster of the sender and the receiver.
    pub cluster: ClusterId,
    /// The sending node.
    pub from_node: NodeId,
    /// The id of the sending node's data directory.
    pub from_store: StoreId,
    /// The sending node's incarnation, which changes with each start.
    pub from_incarnation: Incarnation,
    /// The highest cluster level that the sender's software supports.
    pub from_level: Level,
    /// The destination node.
    pub to_node: NodeId,
    /// The id of the destination's data directory. All zero if the sender does not know it yet.
    pub to_store: StoreId,
    /// The most recent start (incarnation) of the destination node that the sender knows of.
    pub to_incarnation: Incarnation,
    /// The group.
    pub partition: PartitionId,
    /// The sending replica.
    pub from_replica: ReplicaId,
    /// The destination replica.
    pub to_replica: ReplicaId,
    /// The kind of the payload, as defined in `codec`.
    pub kind: u32,
    /// The version of the payload's format.
    pub format: u32,
    /// The message, encoded by `codec`.
    pub payload: Bytes,
    /// The entry bodies as the proposer encoded them. They are sent without being copied again.
    pub attachments: Vec<Bytes>,
}

/// The sending and receiving replicas of a message, and their group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Address {
    pub(crate) partition: PartitionId,
    pub(crate) from: ReplicaId,
    pub(crate) to: ReplicaId,
}

impl Address {
    /// The placeholder address on the envelope of a batched message, whose parts have their own
    /// addresses.
    pub(crate) const NODE: Self =
        Self { partition: PartitionId(0), from: ReplicaId(0), to: ReplicaId(0) };

    /// Returns the address for the reply.
    pub(crate) fn reversed(self) -> Self {
        Self { partition: self.partition, from: self.to, to: self.from }
    }
}

impl Envelope {
    pub(crate) fn address(&self) -> Address {
        Address { partition: self.partition, from: self.from_replica, to: self.to_replica }
    }
}

/// Why a peer refused a message. The numbers are part of the wire format and never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Refusal {
    /// The message cannot be decoded, or the receiver does not know its format or kind.
    Malformed = 1,
    /// The message is addressed to another cluster or node, so an address is wrong.
    Misdelivered = 2,
    /// The receiver has a different data directory than the message expects, or is an older copy of
    /// the intended node.
    ReceiverReplaced = 3,
    /// The sender is registered with a different data directory.
    SenderReplaced = 4,
    /// The sender runs on an older copy of its data directory: the cluster has already seen a later
    /// start of that node.
    SenderOutdated = 5,
    /// The sender is no longer a member: its node state in the cluster is `Lost` or `Gone`.
    SenderRemoved = 6,
    /// The receiver does not have the replica yet, or no longer has it.
    UnknownReplica = 7,
    /// The replica was permanently removed from the receiver.
    RemovedReplica = 8,
    /// The sender's software does not support the current cluster level.
    SenderTooOld = 9,
}

impl Refusal {
    /// All variants.
    pub const ALL: [Self; 9] = [
        Self::Malformed,
        Self::Misdelivered,
        Self::ReceiverReplaced,
        Self::SenderReplaced,
        Self::SenderOutdated,
        Self::SenderRemoved,
        Self::UnknownReplica,
        Self::RemovedReplica,
        Self::SenderTooOld,
    ];

    /// Returns the number that represents this refusal on the wire.
    pub fn number(self) -> u8 {
        self as u8
    }

    /// Converts a wire number to a refusal. An unknown number becomes `Malformed`.
    pub fn from_number(number: u8) -> Self {
        Self::ALL.into_iter().find(|refusal| refusal.number() == number).unwrap_or(Self::Malformed)
    }
}

/// Why a message got no reply.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TransportError {
    /// The peer is down or unreachable. The caller should back off.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// No reply arrived in time.
    #[error("no answer in time: {0}")]
    Timeout(String),
    /// The peer refused the message because of a wrong cluster, store or replica, an unknown group,
    /// or an unknown format.
    #[error("refused: {why}")]
    Rejected {
        /// The reason for the refusal.
        refusal: Refusal,
        /// A readable description of the problem and its remedy.
        why: String,
    },
}

impl TransportError {
    /// Creates a `Rejected` error.
    pub fn refused(refusal: Refusal, why: impl Into<String>) -> Self {
        Self::Rejected { refusal, why: why.into() }
    }
}

/// The replies on a stream.
pub(crate) type Answers = BoxStream<'static, Result<Envelope, TransportError>>;

/// Carries envelopes to other nodes. All groups share one channel per peer, and another one for
/// snapshots.
pub trait Transport: Send + Sync + 'static {
    /// Sends one message and waits at most `timeout` for its reply.
    fn call(
        &self,
        to: NodeId,
        message: Envelope,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Envelope, TransportError>>;

    /// Opens a stream that carries messages in one direction and replies in the other, both in
    /// order. `timeout` limits only the setup. The implementation must detect a dead stream by
    /// keep-alives and end it with an error.
    fn stream(
        &self,
        to: NodeId,
        messages: BoxStream<'static, Envelope>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Answers, TransportError>>;

    /// Opens a stream for a snapshot. It works like [`Transport::stream`], but uses a separate
    /// connection so that no other traffic waits behind it.
    fn snapshot(
        &self,
        to: NodeId,
        messages: BoxStream<'static, Envelope>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Answers, TransportError>>;

    /// Returns when snapshot bytes last moved between this node and a peer, in either direction.
    /// This is needed because, on a slow link, one chunk may take longer than the transfer's
    /// progress timeout.
    fn last_snapshot_transfer(&self, _peer: NodeId) -> Option<tokio::time::Instant> {
        None
    }

    /// Returns the recent round-trip time to the farthest peer that responds. It is called for each
    /// entry, so it must be cheap.
    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }
}

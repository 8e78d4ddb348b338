//! Encodes everything that Raft stores or sends: log ids, votes, memberships, entries and messages.
//! The formats are Kontiki's own and start with the format byte of `encoding`. Unlike openraft's
//! serde formats, they do not change between releases.
//!
//! A stored entry is `head ++ body`. The head is an 18-byte header: format (1), kind (0 blank, 1
//! command, 2 membership), term (u64, big endian) and the leader's replica id (u64, big endian).
//! The body is the command as the proposer encoded it, or a membership. The index is stored in the
//! enclosing log record.

pub(crate) mod batched;

use bytes::{BufMut, Bytes, BytesMut};
use kontiki_types::Fault;
use kontiki_types::encoding::{self, DecodeError};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::raft::AppendError;
use serde::{Deserialize, Serialize};

use crate::base::transport::{Envelope, Refusal, TransportError};
use crate::base::type_config::{
    AppendReply, AppendRequest, Entry, LeaderId, LogId, Membership, Payload, ReplicaNode,
    StoredMembership, TypeConfig, Vote, VoteReply, VoteRequest,
};

/// The message kinds. Further kinds are defined in `replica/freshness.rs` and `node/heartbeat.rs`.
pub(crate) mod kind {
    pub(crate) const APPEND: u32 = 1;
    pub(crate) const APPEND_REPLY: u32 = 2;
    pub(crate) const VOTE: u32 = 3;
    pub(crate) const PRE_VOTE: u32 = 4;
    pub(crate) const VOTE_REPLY: u32 = 5;
    pub(crate) const TRANSFER_LEADER: u32 = 6;
    pub(crate) const TRANSFER_LEADER_REPLY: u32 = 7;
    pub(crate) const SNAPSHOT: u32 = 8;
    pub(crate) const SNAPSHOT_REPLY: u32 = 9;
    // 10 and 11 are reserved.
    pub(crate) const APPENDS: u32 = 12;
    pub(crate) const APPENDS_REPLY: u32 = 13;
    pub(crate) const VOTES: u32 = 14;
    pub(crate) const VOTES_REPLY: u32 = 15;
    pub(crate) const READ_INDEXES: u32 = 16;
    pub(crate) const READ_INDEXES_REPLY: u32 = 17;
}

const ENTRY_FORMAT: u8 = 1;
/// The size of an entry's header in bytes.
pub(crate) const HEAD_BYTES: usize = 18;

/// A log id, as it is stored and sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireLogId {
    term: u64,
    leader: u64,
    index: u64,
}

/// A vote, as it is stored and sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireVote {
    term: u64,
    leader: u64,
    committed: bool,
}

#[derive(Serialize, Deserialize)]
struct WireMembership {
    configs: Vec<Vec<u64>>,
    nodes: Vec<(u64, u64)>,
}

#[derive(Serialize, Deserialize)]
struct WireStoredMembership {
    log_id: Option<WireLogId>,
    membership: WireMembership,
}

#[derive(Serialize, Deserialize)]
struct WireEntryHead {
    id: WireLogId,
    kind: u8,
}

#[derive(Serialize, Deserialize)]
struct WireAppend {
    vote: WireVote,
    previous: Option<WireLogId>,
    committed: Option<WireLogId>,
    heads: Vec<WireEntryHead>,
}

#[derive(Serialize, Deserialize)]
enum WireAppendReply {
    Success(Option<WireLogId>),
    Conflict(WireLogId),
    HigherVote(WireVote),
}

#[derive(Serialize, Deserialize)]
struct WireVoteRequest {
    vote: WireVote,
    last: Option<WireLogId>,
    leadership_transfer: bool,
}

#[derive(Serialize, Deserialize)]
struct WireVoteReply {
    vote: WireVote,
    granted: bool,
    last: Option<WireLogId>,
}

/// The wire format of a leadership transfer request.
#[derive(Serialize, Deserialize)]
struct WireTransfer {
    vote: WireVote,
    to: u64,
    last: Option<WireLogId>,
}

impl From<&LogId> for WireLogId {
    fn from(id: &LogId) -> Self {
        Self { term: id.leader_id.term, leader: id.leader_id.node_id, index: id.index }
    }
}

impl From<WireLogId> for LogId {
    fn from(id: WireLogId) -> Self {
        Self { leader_id: LeaderId { term: id.term, node_id: id.leader }, index: id.index }
    }
}

impl From<&Vote> for WireVote {
    fn from(vote: &Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            leader: vote.leader_id.node_id,
            committed: vote.committed,
        }
    }
}

impl From<WireVote> for Vote {
    fn from(vote: WireVote) -> Self {
        Self {
            leader_id: LeaderId { term: vote.term, node_id: vote.leader },
            committed: vote.committed,
        }
    }
}

impl From<&Membership> for WireMembership {
    fn from(membership: &Membership) -> Self {
        Self {
            configs: membership
                .get_joint_config()
                .iter()
                .map(|config| config.iter().copied().collect())
                .collect(),
            nodes: membership.nodes().map(|(replica, node)| (*replica, node.node)).collect(),
        }
    }
}

impl TryFrom<WireMembership> for Membership {
    type Error = DecodeError;

    fn try_from(wire: WireMembership) -> Result<Self, DecodeError> {
        if wire.configs.iter().any(Vec::is_empty) {
            return Err(DecodeError::Malformed("membership: a set of voters is empty".to_owned()));
        }
        let configs = wire.configs.into_iter().map(|config| config.into_iter().collect()).collect();
        let nodes: std::collections::BTreeMap<_, _> =
            wire.nodes.into_iter().map(|(id, node)| (id, ReplicaNode { node })).collect();
        Self::new(configs, nodes)
            .map_err(|error| DecodeError::Malformed(format!("membership: {error}")))
    }
}

fn bytes<T: Serialize>(value: &T) -> Bytes {
    Bytes::from(encoding::encode(value))
}

fn corrupt(what: &str, error: &DecodeError) -> Fault {
    Fault::corrupt(what, error.to_string())
}

pub(crate) fn encode_log_id(id: &LogId) -> Bytes {
    bytes(&WireLogId::from(id))
}

/// Decodes a stored log id. `what` describes it in the error.
pub(crate) fn decode_log_id(bytes: &[u8], what: &str) -> Result<LogId, Fault> {
    encoding::decode::<WireLogId>(bytes).map(LogId::from).map_err(|error| corrupt(what, &error))
}

pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    bytes(&WireVote::from(vote))
}

pub(crate) fn decode_vote(bytes: &[u8]) -> Result<Vote, Fault> {
    encoding::decode::<WireVote>(bytes)
        .map(Vote::from)
        .map_err(|error| corrupt("the stored vote", &error))
}

/// Encodes a membership and the log id that set it, for storage next to the applied position.
pub(crate) fn encode_stored_membership(stored: &StoredMembership) -> Bytes {
    bytes(&WireStoredMembership {
        log_id: stored.log_id().as_ref().map(WireLogId::from),
        membership: stored.membership().into(),
    })
}

pub(crate) fn decode_stored_membership(stored: &[u8]) -> Result<StoredMembership, Fault> {
    let parse = || -> Result<StoredMembership, DecodeError> {
        let wire: WireStoredMembership = encoding::decode(stored)?;
        Ok(StoredMembership::new(wire.log_id.map(LogId::from), wire.membership.try_into()?))
    };
    parse().map_err(|error| corrupt("the stored membership", &error))
}

/// Returns an entry's kind and body.
pub(crate) fn entry_parts(entry: &Entry) -> (u8, Bytes) {
    match &entry.payload {
        EntryPayload::Blank => (0, Bytes::new()),
        EntryPayload::Normal(payload) => (1, payload.0.clone()),
        EntryPayload::Membership(membership) => (2, bytes(&WireMembership::from(membership))),
    }
}

fn entry_from_parts(id: LogId, kind: u8, body: Bytes) -> Result<Entry, DecodeError> {
    let payload = match kind {
        0 => EntryPayload::Blank,
        1 => EntryPayload::Normal(Payload(body)),
        2 => EntryPayload::Membership(encoding::decode::<WireMembership>(&body)?.try_into()?),
        other => return Err(DecodeError::Malformed(format!("entry kind {other}"))),
    };
    Ok(Entry::new(id, payload))
}

/// Encodes an entry for the log. Header and body are returned separately, so that the body is not
/// copied.
pub(crate) fn encode_entry(entry: &Entry) -> (Bytes, Bytes) {
    let (kind, body) = entry_parts(entry);
    let mut head = BytesMut::with_capacity(HEAD_BYTES);
    head.put_u8(ENTRY_FORMAT);
    head.put_u8(kind);
    head.put_u64(entry.log_id.leader_id.term);
    head.put_u64(entry.log_id.leader_id.node_id);
    (head.freeze(), body)
}

/// Decodes an entry from the log. The body shares the input's memory.
pub(crate) fn decode_entry(index: u64, stored: &Bytes) -> Result<Entry, Fault> {
    let parse = || -> Result<Entry, DecodeError> {
        let head = stored
            .get(..HEAD_BYTES)
            .ok_or_else(|| DecodeError::Malformed(format!("an entry of {} bytes", stored.len())))?;
        if head[0] != ENTRY_FORMAT {
            return Err(DecodeError::Format { found: head[0] });
        }
        let number = |at: usize| {
            head[at..at + 8].iter().fold(0u64, |sum, byte| (sum << 8) | u64::from(*byte))
        };
        let id = LogId { leader_id: LeaderId { term: number(2), node_id: number(10) }, index };
        entry_from_parts(id, head[1], stored.slice(HEAD_BYTES..))
    };
    parse().map_err(|error| corrupt(&format!("log entry {index}"), &error))
}

/// Encodes an append request, with the headers in the payload and the entry bodies as attachments.
pub(crate) fn encode_append(request: &AppendRequest) -> (Bytes, Vec<Bytes>) {
    let mut bodies = Vec::with_capacity(request.entries.len());
    (bytes(&WireAppend::new(request, &mut bodies)), bodies)
}

impl WireAppend {
    /// Collects the headers of a request, and adds the bodies of its entries to `bodies`.
    fn new(request: &AppendRequest, bodies: &mut Vec<Bytes>) -> Self {
        let heads = request.entries.iter().map(|entry| {
            let (kind, body) = entry_parts(entry);
            bodies.push(body);
            WireEntryHead { id: (&entry.log_id).into(), kind }
        });
        Self {
            vote: (&request.vote).into(),
            previous: request.prev_log_id.as_ref().map(WireLogId::from),
            committed: request.leader_commit.as_ref().map(WireLogId::from),
            heads: heads.collect(),
        }
    }

    /// Rebuilds the request, consuming one body per entry header.
    fn with(self, bodies: impl Iterator<Item = Bytes>) -> Result<AppendRequest, TransportError> {
        let entries = self
            .heads
            .into_iter()
            .zip(bodies)
            .map(|(head, body)| entry_from_parts(head.id.into(), head.kind, body));
        Ok(AppendRequest {
            vote: self.vote.into(),
            prev_log_id: self.previous.map(LogId::from),
            entries: entries
                .collect::<Result<_, _>>()
                .map_err(|error| refused("append request", error))?,
            leader_commit: self.committed.map(LogId::from),
        })
    }
}

fn check_bodies(heads: usize, envelope: &Envelope) -> Result<(), TransportError> {
    if heads != envelope.attachments.len() {
        return Err(refused(
            "append request",
            format!("{heads} heads, {} bodies", envelope.attachments.len()),
        ));
    }
    Ok(())
}

/// Returns the error for a message that does not parse.
pub(crate) fn refused(what: &str, error: impl std::fmt::Display) -> TransportError {
    TransportError::refused(Refusal::Malformed, format!("{what} does not parse: {error}"))
}

/// Decodes the payload of a message. `what` names it in the error.
pub(crate) fn parse<'p, T: Deserialize<'p>>(
    what: &str,
    payload: &'p [u8],
) -> Result<T, TransportError> {
    encoding::decode(payload).map_err(|error| refused(what, error))
}

pub(crate) fn decode_append(envelope: &Envelope) -> Result<AppendRequest, TransportError> {
    let wire: WireAppend = parse("append request", &envelope.payload)?;
    check_bodies(wire.heads.len(), envelope)?;
    wire.with(envelope.attachments.iter().cloned())
}

impl From<&AppendReply> for WireAppendReply {
    fn from(reply: &AppendReply) -> Self {
        match reply {
            Ok(matched) => Self::Success(matched.as_ref().map(WireLogId::from)),
            // The wire format has no field for openraft's conflict hint. Without it, the leader
            // finds the last matching entry by binary search.
            Err(AppendError::Conflict { log_id, hint: _ }) => Self::Conflict(log_id.into()),
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl From<WireAppendReply> for AppendReply {
    fn from(wire: WireAppendReply) -> Self {
        match wire {
            WireAppendReply::Success(matched) => Ok(matched.map(LogId::from)),
            WireAppendReply::Conflict(id) => {
                Err(AppendError::Conflict { log_id: id.into(), hint: None })
            }
            WireAppendReply::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        }
    }
}

pub(crate) fn encode_append_reply(reply: &AppendReply) -> Bytes {
    bytes(&WireAppendReply::from(reply))
}

pub(crate) fn decode_append_reply(payload: &[u8]) -> Result<AppendReply, TransportError> {
    parse::<WireAppendReply>("append reply", payload).map(Into::into)
}

/// Encodes a vote or pre-vote request.
pub(crate) fn encode_vote_request(request: &VoteRequest) -> Bytes {
    bytes(&WireVoteRequest {
        vote: (&request.vote).into(),
        last: request.last_log_id.as_ref().map(WireLogId::from),
        leadership_transfer: request.leadership_transfer_from.is_some(),
    })
}

/// Decodes a vote or pre-vote request, and whether it is part of a leadership transfer. The wire
/// format does not name the leader that has started the transfer.
pub(crate) fn decode_vote_request(payload: &[u8]) -> Result<(VoteRequest, bool), TransportError> {
    let wire: WireVoteRequest = parse("vote request", payload)?;
    Ok((VoteRequest::new(wire.vote.into(), wire.last.map(LogId::from)), wire.leadership_transfer))
}

/// Encodes the reply to a vote or pre-vote request.
pub(crate) fn encode_vote_reply(reply: &VoteReply) -> Bytes {
    bytes(&WireVoteReply {
        vote: (&reply.vote).into(),
        granted: reply.vote_granted,
        last: reply.last_log_id.as_ref().map(WireLogId::from),
    })
}

/// Decodes the reply to a vote or pre-vote request.
pub(crate) fn decode_vote_reply(payload: &[u8]) -> Result<VoteReply, TransportError> {
    let wire: WireVoteReply = parse("vote reply", payload)?;
    Ok(VoteReply::new(Vote::from(wire.vote), wire.last.map(LogId::from), wire.granted))
}

pub(crate) type TransferRequest = openraft::raft::TransferLeaderRequest<TypeConfig>;
/// openraft's reply to a leadership transfer request.
pub(crate) type TransferReply = openraft::raft::TransferLeaderResponse<TypeConfig>;

pub(crate) fn encode_transfer(request: &TransferRequest) -> Bytes {
    bytes(&WireTransfer {
        vote: request.from_leader().into(),
        to: *request.to_node_id(),
        last: request.last_log_id().map(WireLogId::from),
    })
}

pub(crate) fn decode_transfer(payload: &[u8]) -> Result<TransferRequest, TransportError> {
    let wire: WireTransfer = parse("transfer request", payload)?;
    Ok(TransferRequest::new(wire.vote.into(), wire.to, wire.last.map(LogId::from)))
}

#[derive(Serialize, Deserialize)]
enum WireTransferReply {
    Accepted,
    VoteChanged { expected: WireVote, actual: WireVote },
    LogNotFlushed { expected: Option<WireLogId>, actual: Option<WireLogId> },
}

/// Encodes the reply to a leadership transfer request.
pub(crate) fn encode_transfer_reply(reply: &TransferReply) -> Bytes {
    use openraft::raft::TransferLeaderError as Refusal;
    bytes(&match reply {
        Ok(()) => WireTransferReply::Accepted,
        Err(Refusal::VoteChanged { expected, actual }) => {
            WireTransferReply::VoteChanged { expected: expected.into(), actual: actual.into() }
        }
        Err(Refusal::LogNotFlushed { expected, actual }) => WireTransferReply::LogNotFlushed {
            expected: expected.as_ref().map(WireLogId::from),
            actual: actual.as_ref().map(WireLogId::from),
        },
    })
}

/// Decodes the reply to a leadership transfer request.
pub(crate) fn decode_transfer_reply(payload: &[u8]) -> Result<TransferReply, TransportError> {
    use openraft::raft::TransferLeaderError as Refusal;
    let wire: WireTransferReply = parse("transfer reply", payload)?;
    Ok(match wire {
        WireTransferReply::Accepted => Ok(()),
        WireTransferReply::VoteChanged { expected, actual } => {
            Err(Refusal::VoteChanged { expected: expected.into(), actual: actual.into() })
        }
        WireTransferReply::LogNotFlushed { expected, actual } => Err(Refusal::LogNotFlushed {
            expected: expected.map(LogId::from),
            actual: actual.map(LogId::from),
        }),
    })
}

#[cfg(test)]
mod tests;

//! Messages that batch requests or replies of many groups. The envelope identifies the two nodes,
//! and each item in the batch identifies its two replicas.
//!
//! | kind | payload | attachments |
//! |---|---|---|
//! | `APPENDS` | sequence number, address and headers of each append | the bodies of all entries, in order |
//! | `APPENDS_REPLY` | sequence numbers with their replies or errors, in any order | |
//! | `VOTES` | addresses | |
//! | `VOTES_REPLY` | for each address, in order: the replica's vote, if the node has the replica | |
//! | `READ_INDEXES` | addresses | |
//! | `READ_INDEXES_REPLY` | for each address, in order: the read index, if the replica leads; the version of the access rules | |

use bytes::Bytes;
use kontiki_types::limits;

use super::{
    WireAppend, WireAppendReply, WireLogId, WireVote, bytes, check_bodies, parse, refused,
};
use crate::base::transport::{Address, Envelope, TransportError};
use crate::base::type_config::{AppendReply, AppendRequest, LogId, Vote};

/// An append, with the sequence number that its reply refers to.
pub(crate) struct Append {
    pub(crate) number: u64,
    pub(crate) address: Address,
    pub(crate) request: AppendRequest,
}

/// The sequence number of an append, and its reply.
pub(crate) type NumberedReply = (u64, Result<AppendReply, TransportError>);

/// A node's reply about one replica: `None` if the node does not have the replica, otherwise the
/// replica's vote, if it has voted.
pub(crate) type Voted = Option<Option<Vote>>;

/// A leader's reply to a follower that has linearizable reads waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderIndex {
    pub(crate) vote: Vote,
    /// An entry that the leader has committed.
    pub(crate) committed: LogId,
    /// The follower must apply all entries below this index.
    pub(crate) next: u64,
}

pub(crate) fn encode_appends(appends: &[Append]) -> (Bytes, Vec<Bytes>) {
    let mut bodies = Vec::with_capacity(appends.len());
    let wire = appends.iter().map(|append| {
        (append.number, append.address, WireAppend::new(&append.request, &mut bodies))
    });
    (bytes(&wire.collect::<Vec<_>>()), bodies)
}

pub(crate) fn decode_appends(envelope: &Envelope) -> Result<Vec<Append>, TransportError> {
    let wire: Vec<(u64, Address, WireAppend)> = parse("appends", &envelope.payload)?;
    check_bodies(wire.iter().map(|(.., append)| append.heads.len()).sum(), envelope)?;
    // Copy small bodies. In the log cache of a rarely written group, a shared slice would keep the
    // whole message in memory.
    let own = |body: &Bytes| {
        if body.len() < limits::SHARED_BYTES_MAX {
            Bytes::copy_from_slice(body)
        } else {
            body.clone()
        }
    };
    let mut bodies = envelope.attachments.iter().map(own);
    wire.into_iter()
        .map(|(number, address, append)| {
            Ok(Append { number, address, request: append.with(&mut bodies)? })
        })
        .collect()
}

pub(crate) fn encode_answers(answers: &[NumberedReply]) -> Bytes {
    let wire = answers.iter().map(|(number, answer)| {
        (number, answer.as_ref().map(WireAppendReply::from).map_err(ToString::to_string))
    });
    bytes(&wire.collect::<Vec<_>>())
}

pub(crate) fn decode_answers(payload: &[u8]) -> Result<Vec<NumberedReply>, TransportError> {
    let wire: Vec<(u64, Result<WireAppendReply, String>)> = parse("append replies", payload)?;
    Ok(wire
        .into_iter()
        .map(|(number, answer)| {
            (number, answer.map(Into::into).map_err(TransportError::Unreachable))
        })
        .collect())
}

pub(crate) fn encode_addresses(addresses: &[Address]) -> Bytes {
    bytes(&addresses)
}

pub(crate) fn decode_addresses(payload: &[u8]) -> Result<Vec<Address>, TransportError> {
    parse("leadership check", payload)
}

pub(crate) fn encode_votes(votes: impl Iterator<Item = Voted>) -> Bytes {
    bytes(&votes.map(|held| held.map(|vote| vote.as_ref().map(WireVote::from))).collect::<Vec<_>>())
}

/// Decodes a list of votes. Fails unless it has `asked` items, one for each replica in the request.
pub(crate) fn decode_votes(payload: &[u8], asked: usize) -> Result<Vec<Voted>, TransportError> {
    let wire: Vec<Option<Option<WireVote>>> = parse("votes", payload)?;
    check_count("votes", asked, wire.len())?;
    Ok(wire.into_iter().map(|held| held.map(|vote| vote.map(Vote::from))).collect())
}

pub(crate) fn encode_indexes(indexes: &[Option<LeaderIndex>], rules_version: u64) -> Bytes {
    let wire = |index: LeaderIndex| {
        (WireVote::from(&index.vote), WireLogId::from(&index.committed), index.next)
    };
    bytes(&(indexes.iter().map(|index| index.map(wire)).collect::<Vec<_>>(), rules_version))
}

/// Decodes a list of read indexes, and the version of the access rules on the replying node. Fails
/// unless the list has `asked` items, one for each replica in the request.
pub(crate) fn decode_indexes(
    payload: &[u8],
    asked: usize,
) -> Result<(Vec<Option<LeaderIndex>>, u64), TransportError> {
    type Wire = (WireVote, WireLogId, u64);
    let (wire, rules_version): (Vec<Option<Wire>>, u64) = parse("read indexes", payload)?;
    check_count("read indexes", asked, wire.len())?;
    let index = |(vote, committed, next): Wire| LeaderIndex {
        vote: vote.into(),
        committed: committed.into(),
        next,
    };
    Ok((wire.into_iter().map(|wire| wire.map(index)).collect(), rules_version))
}

fn check_count(what: &str, asked: usize, answered: usize) -> Result<(), TransportError> {
    if answered != asked {
        return Err(refused(
            what,
            format!("{asked} replicas were asked, {answered} have answered"),
        ));
    }
    Ok(())
}

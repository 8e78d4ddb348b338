//! Conversions between protobuf messages and Kontiki's types. Incoming requests are checked against
//! `limits`. A conversion to protobuf fails only for system keys, or for keys from two namespaces.
//! Conversions use only a request's `namespace_id`, so a node must resolve a namespace name first.
//!
//! ```text
//!   v1::GetRequest ... --- read  ---> Asked<(ReadLevel, Read)>      ReadReply  --- read  ---> v1::GetResponse ...
//!   v1::PutRequest ... --- write ---> Asked<Write<Bytes>>           WriteReply --- write ---> v1::PutResponse ...
//!   v1::Descriptor ... <-- map   ---> Descriptor, NodeInfo, PartitionMap
//! ```

mod access;
mod check;
pub mod lease;
mod map;
pub mod namespace;
mod partitioning;
mod problem;
mod read;
mod report;
mod space;
mod txn;
pub mod watch;
mod write;

use bytes::Bytes;
use kontiki_types::command::Route;
use kontiki_types::limits::{TOKEN_PARTITIONS_MAX, at_most};
use kontiki_types::{
    ClusterId, Epoch, NodeId, PartitionId, Reject, RequestId, SessionId, Token, Version,
};

pub use map::{
    cluster_id, descriptor, descriptor_to, node_info, node_info_to, partition_map,
    partitions_response, store_id,
};
pub use read::{
    batch_get_request, batch_get_response, changes_request, changes_response, clock_request,
    clock_response, get_request, get_response, read_level, read_of_batch_get, read_of_changes,
    read_of_clock, read_of_get, read_of_scan, reply_of_batch_get, reply_of_changes, reply_of_clock,
    reply_of_get, reply_of_scan, scan_request, scan_response, user_change, user_row,
};
pub use report::{attach_explanation, explanation};
pub use space::Space;
pub use txn::{read_ranges, turn, turn_to, validate_request};
pub use write::{
    bounds_of_prefix, delete_range_response, delete_response, is_paged, open_session_response,
    put_response, txn_of, txn_request, write_of, write_of_delete, write_of_delete_range,
    write_of_put, write_reply, write_response,
};

use crate::v1;

/// A request, with the route (partition and epoch) that its sender has chosen, if any. A node never
/// forwards a request that has a route: it serves or rejects it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asked<T> {
    /// The partition and its epoch. Set by clients that do their own routing.
    pub route: Option<Route>,
    /// The request, with internal (namespace-prefixed) keys.
    pub body: T,
}

impl<T> Asked<T> {
    fn new(route: Option<v1::Route>, body: T) -> Self {
        Self { route: route.map(route_from), body }
    }
}

/// The node and partition that a response header names as its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answerer {
    /// The node that was called.
    pub node: NodeId,
    /// The partition that answered.
    pub partition: PartitionId,
}

/// Converts an internal key to a user key that shares its buffer. Fails for a system key.
fn user_key(internal: &Bytes) -> Result<Bytes, Reject> {
    Space::of(internal).user_key(internal)
}

/// Converts a route from protobuf.
pub fn route_from(route: v1::Route) -> Route {
    Route { partition: PartitionId(route.partition_id), epoch: epoch(route.epoch) }
}

/// Converts a route to protobuf.
pub fn route_to(route: Route) -> v1::Route {
    v1::Route { partition_id: route.partition.0, epoch: Some(epoch_to(route.epoch)) }
}

fn epoch(epoch: Option<v1::Epoch>) -> Epoch {
    let v1::Epoch { conf, bounds } = epoch.unwrap_or_default();
    Epoch { conf, bounds }
}

fn epoch_to(epoch: Epoch) -> v1::Epoch {
    v1::Epoch { conf: epoch.conf, bounds: epoch.bounds }
}

/// Converts a session id from protobuf. Fails if it is missing.
pub fn session(session: Option<v1::Session>) -> Result<SessionId, Reject> {
    let session = session
        .ok_or_else(|| Reject::invalid("request_id has no session; open one with OpenSession"))?;
    Ok(SessionId { partition: PartitionId(session.partition_id), opened: Version(session.opened) })
}

/// Converts a session id to protobuf.
pub(crate) fn session_to(session: SessionId) -> v1::Session {
    v1::Session { partition_id: session.partition.0, opened: session.opened.0 }
}

fn request_id(id: Option<v1::RequestId>) -> Result<Option<RequestId>, Reject> {
    id.map(|id| {
        let v1::RequestId { session: of, sequence, acknowledged_below } = id;
        Ok(RequestId { session: session(of)?, sequence, acknowledged_below })
    })
    .transpose()
}

fn request_id_to(id: &RequestId) -> v1::RequestId {
    v1::RequestId {
        session: Some(session_to(id.session)),
        sequence: id.sequence,
        acknowledged_below: id.acknowledged_below,
    }
}

/// Converts a read token from protobuf. Fails if it lists too many partitions.
fn token(token: v1::Token) -> Result<Token, Reject> {
    at_most("partitions named by a token", token.seen.len(), TOKEN_PARTITIONS_MAX)?;
    let seen = token
        .seen
        .into_iter()
        .map(|(partition, version)| (PartitionId(partition), Version(version)));
    let cluster = match token.cluster_id.as_str() {
        "" => None,
        text => {
            let id = ClusterId::parse(text);
            Some(id.ok_or_else(|| {
                Reject::invalid(format!("the token's cluster id `{text}` is not a UUID"))
            })?)
        }
    };
    Ok(Token { seen: seen.collect(), cluster })
}

/// Converts a read token to protobuf.
pub(crate) fn token_to(token: &Token) -> v1::Token {
    let cluster_id = token.cluster.map(|cluster| cluster.to_string()).unwrap_or_default();
    v1::Token {
        seen: token.seen.iter().map(|(partition, version)| (partition.0, version.0)).collect(),
        cluster_id,
    }
}

/// Builds the response header for a call that the client routed to one partition.
pub fn header(from: Answerer, clock: Version, age_ms: u64) -> v1::ResponseHeader {
    v1::ResponseHeader {
        node_id: from.node.0,
        partition_id: from.partition.0,
        clock: clock.0,
        age_ms,
        token: None,
        namespace_id: 0,
        settled: false,
    }
}

/// Builds the response header for a call that named no partition. The read token lists the
/// partitions that were read or written.
pub fn header_with_token(node: NodeId, token: &Token, age_ms: u64) -> v1::ResponseHeader {
    let only = if token.seen.len() == 1 { token.seen.first_key_value() } else { None };
    let (&partition, &clock) = only.unwrap_or((&PartitionId(0), &Version::ZERO));
    let from = Answerer { node, partition };
    v1::ResponseHeader { token: Some(token_to(token)), ..header(from, clock, age_ms) }
}

/// Creates the error for a response that lacks a required field, which means that the sender is
/// faulty or not a Kontiki node.
fn missing(what: &str) -> kontiki_types::CallError {
    kontiki_types::CallError::unavailable(format!(
        "the response carries no {what}; is the other side a Kontiki node of this version?"
    ))
}

#[cfg(test)]
mod tests;

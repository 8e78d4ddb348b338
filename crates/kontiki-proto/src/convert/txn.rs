//! Converts turns, requests to validate a transaction's reads, and lists of transactions, to and
//! from protobuf.

use std::time::Duration;

use kontiki_types::command::Route;
use kontiki_types::txn::{ReadRange, TURNS_MAX, TurnRequest, TxnStatus};
use kontiki_types::{KeyRange, PartitionId, Reject, Version, limits};

use super::{Asked, Space, route_to};
use crate::v1;

/// Converts and checks the turn of a read.
pub fn turn(turn: v1::Turn) -> Result<TurnRequest, Reject> {
    let v1::Turn { transaction, run, age_us, contended, holds_others, ends: _ } = turn;
    limits::at_most("contended keys of one read", contended.len(), TURNS_MAX)?;
    Ok(TurnRequest {
        transaction,
        run,
        age: Duration::from_micros(age_us),
        contended,
        holds_others,
    })
}

/// Converts a turn to protobuf.
pub fn turn_to(turn: TurnRequest) -> v1::Turn {
    let TurnRequest { transaction, run, age, contended, holds_others } = turn;
    v1::Turn {
        transaction,
        run,
        age_us: age.as_micros().try_into().unwrap_or(u64::MAX),
        contended,
        holds_others,
        ends: false,
    }
}

/// Converts and checks a `Validate` request.
pub fn read_ranges(request: v1::ValidateRequest) -> Result<Asked<Vec<ReadRange>>, Reject> {
    let space = Space::named(request.namespace_id);
    let one = |v1::ReadRange { start, end, since_version }| {
        let range = match end {
            Some(end) => space.range(&start, &end),
            None => {
                limits::check_user_key(&start).map(|()| KeyRange::of_key(&space.key(&start)))?
            }
        };
        Ok(ReadRange { range, since: Version(since_version) })
    };
    let reads: Vec<_> = request.reads.into_iter().map(one).collect::<Result<_, Reject>>()?;
    limits::check_read_ranges(&reads)?;
    Ok(Asked::new(request.route, reads))
}

/// Builds the `Validate` request for these ranges.
pub fn validate_request(route: Route, reads: &[ReadRange]) -> Result<v1::ValidateRequest, Reject> {
    let space = Space::of_first(reads.iter().map(|read| &read.range.start));
    let one = |read: &ReadRange| {
        space.user_range(&read.range).map(|(start, end)| v1::ReadRange {
            start,
            end: Some(end),
            since_version: read.since.0,
        })
    };
    Ok(v1::ValidateRequest {
        reads: reads.iter().map(one).collect::<Result<_, _>>()?,
        route: Some(route_to(route)),
        namespace_id: space.field(),
        ..Default::default()
    })
}

impl From<TxnStatus> for v1::TransactionStatus {
    fn from(
        TxnStatus { id, partition, anchor, namespace, locks, committed, age_ms, .. }: TxnStatus,
    ) -> Self {
        let namespace_id = Space::named(namespace.0).field();
        Self {
            id,
            partition_id: partition.0,
            anchor,
            locks,
            committed_version: committed.map(|version| version.0),
            age_ms,
            namespace_id,
        }
    }
}

impl From<v1::TransactionStatus> for TxnStatus {
    fn from(wire: v1::TransactionStatus) -> Self {
        let mut status = Self::new(wire.id, PartitionId(wire.partition_id), wire.anchor);
        status.locks = wire.locks;
        status.committed = wire.committed_version.map(Version);
        status.age_ms = wire.age_ms;
        status.namespace = Space::named(wire.namespace_id).id();
        status
    }
}

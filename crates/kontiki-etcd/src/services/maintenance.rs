//! `etcdserverpb.Maintenance`, and health checks.

use std::time::Duration;

use kontiki_types::access::Need;
use kontiki_types::pinned::{self, Body, Freshness, Query, Revision};
use kontiki_types::{KeyRange, NodeId};
use tonic::{Code, Status};

use super::identity::Rules;
use super::{Call, Current};
use crate::error::{etcd, failed, mixed_up, not_changed};
use crate::pb::etcdserverpb::alarm_request::AlarmAction;
use crate::pb::etcdserverpb::{self as pb, AlarmType};
use crate::store::Listed;

/// The database size that an empty etcd reports. It must not be zero, because tools divide by it.
pub(super) const BYTES_MIN: u64 = 20 * 1024;
/// The timeout of a health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);

async fn own_status(call: &Call) -> Result<(Revision, pinned::Status), Status> {
    if let (revision, Body::Status(status)) = call.query(Query::Status, true).await? {
        Ok((revision, status))
    } else {
        Err(mixed_up())
    }
}

fn is_on(listed: &Listed, node: Option<NodeId>) -> bool {
    node.is_some() && listed.node.as_ref().map(|own| own.id) == node
}

pub(super) async fn status(
    call: &Call,
    _: pb::StatusRequest,
) -> Result<pb::StatusResponse, Status> {
    let members = call.store.members(&call.client).await?;
    let (revision, status) = own_status(call).await?;
    let record_of =
        |node| members.iter().find(|listed| is_on(listed, node)).map(|listed| &listed.record);
    let header = call.header(revision);
    let db_size = status.bytes.max(BYTES_MIN).cast_signed();
    let own = header.unwrap_or_default();
    let node = call.store.host.identity().1;
    let mut errors =
        Vec::from_iter(status.leader.is_none().then(|| "etcdserver: no leader".to_owned()));
    errors.extend(status.is_full.then(|| format!("memberID:{} alarm:NOSPACE", own.member_id)));
    Ok(pb::StatusResponse {
        header,
        version: call.store.settings.version.clone(),
        db_size,
        db_size_in_use: db_size,
        leader: record_of(status.leader).map_or(0, |record| record.id),
        raft_index: status.committed_index,
        raft_term: own.raft_term,
        raft_applied_index: status.applied_index,
        is_learner: call.store.lacks_vote(node)
            || record_of(Some(node)).is_some_and(|record| record.is_learner),
        errors,
        ..pb::StatusResponse::default()
    })
}

/// Reports the only supported alarm, which reflects the namespace's byte quota and clears
/// automatically.
pub(super) async fn alarm(
    call: &Call,
    request: pb::AlarmRequest,
) -> Result<pb::AlarmResponse, Status> {
    if request.action() != AlarmAction::Get
        && call.identity.has_auth
        && matches!(call.identity.rules, Rules::Etcd { .. })
    {
        call.judge(Need::Admin)?;
    }
    if request.action() == AlarmAction::Activate && request.alarm() != AlarmType::None {
        return Err(Status::unimplemented(
            "kontiki: alarms cannot be raised manually; set a quota with `kontiki namespace set`",
        ));
    }
    let (revision, status) = own_status(call).await?;
    let header = call.header(revision);
    let full = pb::AlarmMember {
        member_id: header.unwrap_or_default().member_id,
        alarm: AlarmType::Nospace.into(),
    };
    let is_shown = status.is_full
        && request.action() == AlarmAction::Get
        && request.alarm() != AlarmType::Corrupt;
    Ok(pb::AlarmResponse { header, alarms: is_shown.then_some(full).into_iter().collect() })
}

/// Does nothing, because the storage engine compacts its files automatically.
pub(super) async fn defragment(
    call: &Call,
    _: pb::DefragmentRequest,
) -> Result<pb::DefragmentResponse, Status> {
    if call.identity.has_auth {
        call.caller.judge("etcdserverpb.Maintenance/Defragment", Need::Admin).map_err(|error| {
            match failed(error) {
                denied if denied.code() == Code::PermissionDenied => {
                    Status::unknown("auth: permission denied")
                }
                other => other,
            }
        })?;
    }
    Ok(pb::DefragmentResponse::default())
}

pub(super) async fn hash_kv(
    call: &Call,
    request: pb::HashKvRequest,
) -> Result<pb::HashKvResponse, Status> {
    let (revision, Body::Hash(hash)) = call.query(Query::Hash(request.revision), true).await?
    else {
        return Err(mixed_up());
    };
    let compact_revision =
        Some(call.store.compacted()).filter(|compacted| *compacted > 0).unwrap_or(-1);
    // The field `hash_revision` was introduced in etcd 3.6.
    let reports_revision =
        !["3.4.", "3.5."].iter().any(|older| call.store.settings.version.starts_with(older));
    let hash_revision = if !reports_revision {
        0
    } else if request.revision > 0 {
        request.revision
    } else {
        revision
    };
    Ok(pb::HashKvResponse { header: call.header(revision), hash, compact_revision, hash_revision })
}

pub(super) async fn move_leader(
    call: &Call,
    request: pb::MoveLeaderRequest,
) -> Result<pb::MoveLeaderResponse, Status> {
    let host = &call.store.host;
    let leader = own_status(call).await?.1.leader;
    if leader != Some(host.identity().1) {
        return Err(etcd(Code::FailedPrecondition, "not leader"));
    }
    let members = call.store.members(&call.client).await?;
    let map = host.map();
    let target = members
        .into_iter()
        .find(|listed| listed.record.id == request.target_id)
        .and_then(|listed| listed.node);
    let partition = map.lookup(&KeyRange::namespace(call.client.namespace_id()).start);
    let voter = partition
        .zip(target)
        .filter(|(of, node)| of.replica_on(node.id).is_some_and(|replica| replica.votes()));
    let (partition, node) =
        voter.ok_or_else(|| etcd(Code::FailedPrecondition, "bad leader transferee"))?;
    if Some(node.id) == leader {
        return Ok(pb::MoveLeaderResponse::default());
    }
    call.client.transfer_leader(partition.id, node.id).await.map_err(not_changed)?;
    // Unlike etcd, send a header here, because the crate `etcd-client` uses it to detect that the
    // leader has moved.
    Ok(pb::MoveLeaderResponse { header: call.header(call.store.revision()) })
}

/// Checks that the namespace can serve a read: a linearizable read or, with `is_serializable`, a
/// read from the nearest replica.
pub(crate) async fn check_health(current: &Current, is_serializable: bool) -> Result<(), Status> {
    let store = current.store().await?;
    let freshness = if is_serializable { Freshness::AtLeast(0) } else { Freshness::Linearizable };
    store
        .ask(&store.client, pinned::Call::Query(Query::Members, freshness), Some(HEALTH_TIMEOUT))
        .await
        .map(drop)
        .map_err(failed)
}

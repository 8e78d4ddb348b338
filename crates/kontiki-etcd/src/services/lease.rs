//! `etcdserverpb.Lease`. These are ordinary Kontiki leases, whose TTLs count down only while their
//! partition has a leader and a quorum.

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use kontiki_client::Client;
use kontiki_types::access::Need;
use kontiki_types::limits::LEASE_CALL_MAX;
use kontiki_types::pinned::{self, Body, Change, Query};
use kontiki_types::{KeyRange, PartitionId, Read, key};
use tonic::{Code, Status};

use super::identity::{Requires, Rules};
use super::{Call, Messages, encoded};
use crate::error::{etcd, mixed_up};
use crate::pb::etcdserverpb as pb;
use crate::store::proposal;

/// The limits of a TTL in seconds, as in etcd with its default timers.
const TTL_MIN: i64 = 2;
const TTL_MAX: i64 = 9_000_000_000;
/// The number of leases whose keys are looked up concurrently, to check that the caller may list
/// them.
const LOOKUPS_AT_ONCE: usize = 64;

fn seconds(ms: u64) -> i64 {
    (ms / 1000).cast_signed()
}

/// Returns all keys of a lease, whichever of them the caller may read.
async fn keys_of(call: &Call, lease: i64) -> Result<Vec<Bytes>, Status> {
    match call.store.query(&call.store.client, Query::Lease { lease, with_keys: true }).await?.1 {
        Body::Lease(lease) => Ok(lease.map(|lease| lease.keys).unwrap_or_default()),
        _ => Err(mixed_up()),
    }
}

fn check_readable(call: &Call, keys: &[Bytes]) -> Result<(), Status> {
    if keys.is_empty() {
        return Ok(());
    }
    let keys = keys.iter().map(|user| key::internal(call.client.namespace_id(), user)).collect();
    call.judge(Need::Read(PartitionId::default(), &Read::Get { keys }))
}

/// Returns the client with which the caller renews or revokes a lease. The partition requires a
/// write permission for that, whereas etcd requires none if the lease has no keys.
async fn holder(call: &Call, lease: i64) -> Result<Client, Status> {
    if call.identity.requires != Requires::Identity {
        return Ok(call.client.clone());
    }
    let all = call.all_keys();
    if !call.caller.may(Need::WriteWithin(&all)) {
        if Box::pin(keys_of(call, lease)).await?.is_empty() {
            return Ok(call.store.client.clone());
        }
        call.judge(Need::WriteWithin(&all))?;
    }
    Ok(call.caller.client(&call.store.client))
}

pub(super) async fn grant(
    call: &Call,
    request: pb::LeaseGrantRequest,
) -> Result<pb::LeaseGrantResponse, Status> {
    if request.ttl > TTL_MAX {
        return Err(etcd(Code::OutOfRange, "too large lease TTL"));
    }
    let ttl = request.ttl.max(TTL_MIN);
    loop {
        let id = if request.id == 0 { call.store.generate_id().cast_signed() } else { request.id };
        match call.change(Change::Grant { lease: id, ttl_ms: ttl.cast_unsigned() * 1000 }).await {
            Err(taken) if request.id == 0 && taken.code() == Code::FailedPrecondition => {}
            answer => {
                return Ok(pb::LeaseGrantResponse {
                    header: call.header(answer?.0),
                    id,
                    ttl,
                    error: String::new(),
                });
            }
        }
    }
}

pub(super) async fn revoke(
    call: &Call,
    request: pb::LeaseRevokeRequest,
) -> Result<pb::LeaseRevokeResponse, Status> {
    let revoke = proposal(Change::Revoke(request.id));
    let (revision, _) =
        call.store.call_within(&holder(call, request.id).await?, revoke, call.timeout).await?;
    Ok(pb::LeaseRevokeResponse { header: call.header(revision) })
}

/// Renews leases, and responds in request order. The renewals of a stream run concurrently and
/// share log entries.
pub(super) fn keep_alive(
    call: Call,
    requests: BoxStream<'static, Result<pb::LeaseKeepAliveRequest, Status>>,
) -> Messages {
    let renew = move |pb::LeaseKeepAliveRequest { id }| {
        let call = call.clone();
        async move {
            let (revision, Body::Lease(lease)) =
                call.store.call(&holder(&call, id).await?, pinned::Call::Renew(id)).await?
            else {
                return Err(mixed_up());
            };
            let ttl = lease.map_or(0, |lease| seconds(lease.ttl_ms));
            Ok(encoded(&pb::LeaseKeepAliveResponse { header: call.header(revision), id, ttl }))
        }
    };
    // Clients reopen the stream only after code 14, `Unavailable`.
    let for_stream = |status: Status| match status.code() {
        Code::ResourceExhausted => Status::unavailable(status.message()),
        _ => status,
    };
    requests
        .map_ok(move |request| renew(request).map_err(for_stream))
        .try_buffered(LEASE_CALL_MAX)
        .boxed()
}

pub(super) async fn time_to_live(
    call: &Call,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let (revision, Body::Lease(lease)) =
        call.query(Query::Lease { lease: request.id, with_keys: request.keys }, false).await?
    else {
        return Err(mixed_up());
    };
    let (ttl, granted_ttl, keys) = lease.map_or((-1, 0, Vec::new()), |lease| {
        (seconds(lease.left_ms), seconds(lease.ttl_ms), lease.keys)
    });
    if call.identity.requires == Requires::Identity {
        check_readable(call, &keys)?;
    } else if request.keys && call.identity.has_auth {
        // The partition has left out the keys that the caller may not read, whereas etcd refuses
        // the call.
        check_readable(call, &keys_of(call, request.id).await?)?;
    }
    Ok(pb::LeaseTimeToLiveResponse {
        header: call.header(revision),
        id: request.id,
        ttl,
        granted_ttl,
        keys,
    })
}

pub(super) async fn leases(
    call: &Call,
    _: pb::LeaseLeasesRequest,
) -> Result<pb::LeaseLeasesResponse, Status> {
    let (revision, Body::Leases(all)) = call.query(Query::Leases, false).await? else {
        return Err(mixed_up());
    };
    let everything = call.read_of(&KeyRange::all());
    if matches!(call.identity.rules, Rules::Etcd { .. })
        && !call.caller.may(Need::Read(PartitionId::default(), &everything))
    {
        for some in all.chunks(LOOKUPS_AT_ONCE) {
            let lookups: Vec<_> = some.iter().map(|lease| keys_of(call, *lease)).collect();
            check_readable(call, &futures::future::try_join_all(lookups).await?.concat())?;
        }
    }
    Ok(pb::LeaseLeasesResponse {
        header: call.header(revision),
        leases: all.into_iter().map(|id| pb::LeaseStatus { id }).collect(),
    })
}

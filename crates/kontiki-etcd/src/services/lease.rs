//! `etcdserverpb.Lease`. These are ordinary Kontiki leases, whose TTLs count down only while their partition has a leader and a
//! quorum.

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use kontiki_types::limits::LEASE_CALL_MAX;
use kontiki_types::pinned::{self, Body, Change, Query};
use tonic::{Code, Status};

use super::{Call, Messages, encoded};
use crate::error::{etcd, mixed_up};
use crate::pb::etcdserverpb as pb;

/// The limits of a TTL in seconds, as in etcd with its default timers.
const TTL_MIN: i64 = 2;
const TTL_MAX: i64 = 9_000_000_000;

fn seconds(ms: u64) -> i64 {
    (ms / 1000).cast_signed()
}

pub(super) async fn grant(call: &Call, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse, Status> {
    if request.ttl > TTL_MAX {
        return Err(etcd(Code::OutOfRange, "too large lease TTL"));
    }
    let ttl = request.ttl.max(TTL_MIN);
    loop {
        let id = if request.id == 0 { call.store.generate_id().cast_signed() } else { request.id };
        match call.change(Change::Grant { lease: id, ttl_ms: ttl.cast_unsigned() * 1000 }).await {
            Err(taken) if request.id == 0 && taken.code() == Code::FailedPrecondition => {}
            answer => return Ok(pb::LeaseGrantResponse { header: call.header(answer?.0), id, ttl, error: String::new() }),
        }
    }
}

pub(super) async fn revoke(call: &Call, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse, Status> {
    Ok(pb::LeaseRevokeResponse { header: call.header(call.change(Change::Revoke(request.id)).await?.0) })
}

/// Renews leases, and responds in request order. The renewals of a stream run concurrently and share log entries.
pub(super) fn keep_alive(call: Call, requests: BoxStream<'static, Result<pb::LeaseKeepAliveRequest, Status>>) -> Messages {
    let renew = move |pb::LeaseKeepAliveRequest { id }| {
        let call = call.clone();
        async move {
            let (revision, Body::Lease(lease)) = call.store.call(&call.client, pinned::Call::Renew(id)).await? else {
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
    requests.map_ok(move |request| renew(request).map_err(for_stream)).try_buffered(LEASE_CALL_MAX).boxed()
}

pub(super) async fn time_to_live(
    call: &Call,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let (revision, Body::Lease(lease)) = call.query(Query::Lease { lease: request.id, with_keys: request.keys }, false).await?
    else {
        return Err(mixed_up());
    };
    let (ttl, granted_ttl, keys) =
        lease.map_or((-1, 0, Vec::new()), |lease| (seconds(lease.left_ms), seconds(lease.ttl_ms), lease.keys));
    Ok(pb::LeaseTimeToLiveResponse { header: call.header(revision), id: request.id, ttl, granted_ttl, keys })
}

pub(super) async fn leases(call: &Call, _: pb::LeaseLeasesRequest) -> Result<pb::LeaseLeasesResponse, Status> {
    let (revision, Body::Leases(all)) = call.query(Query::Leases, false).await? else { return Err(mixed_up()) };
    Ok(pb::LeaseLeasesResponse {
        header: call.header(revision),
        leases: all.into_iter().map(|id| pb::LeaseStatus { id }).collect(),
    })
}

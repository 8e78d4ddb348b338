//! Converts leases and key expiry settings to and from protobuf.

use std::time::Duration;

use bytes::Bytes;
use kontiki_types::Reject;
use kontiki_types::lease::{
    Expiring, LeaseId, LeaseRef, LeaseStatus, Life, Lifetime, Lifetimes, Listing, Ttl,
};

use super::Space;
use crate::v1;

/// Converts a lease reference in the namespace `space` from protobuf. The lease's home key gets the
/// namespace prefix.
pub fn lease_ref_in(space: Space, lease: v1::LeaseRef) -> LeaseRef {
    LeaseRef { id: LeaseId(lease.id), at: space.key(&lease.at) }
}

/// Converts a lease reference to protobuf. Its home key, `at`, must be in `space`.
pub fn lease_ref_from(space: Space, id: LeaseId, at: &Bytes) -> Result<v1::LeaseRef, Reject> {
    Ok(v1::LeaseRef { id: id.0, at: space.user_key(at)? })
}

pub(super) fn life(space: Space, life: Option<v1::Life>) -> Result<Box<Life<Bytes>>, Reject> {
    match life.and_then(|life| life.end) {
        Some(v1::life::End::TtlMs(ttl_ms)) => Ok(Box::new(Life::Ms(ttl_ms))),
        Some(v1::life::End::Lease(lease)) => {
            Ok(Box::new(Life::Lease { lease: LeaseId(lease.id), at: space.key(&lease.at) }))
        }
        None => Err(Reject::invalid("the `Life` of a key is empty; give it one of ttl_ms, lease")),
    }
}

pub(super) fn life_to(space: Space, life: &Life<Bytes>) -> Result<v1::Life, Reject> {
    let end = match life {
        Life::Ms(ttl_ms) => v1::life::End::TtlMs(*ttl_ms),
        Life::Lease { lease, at } => v1::life::End::Lease(lease_ref_from(space, *lease, at)?),
    };
    Ok(v1::Life { end: Some(end) })
}

impl From<Listing> for v1::list_leases_request::Which {
    fn from(listing: Listing) -> Self {
        match listing {
            Listing::From(id) => Self::FromId(id.0),
            Listing::Only(id) => Self::OnlyId(id.0),
        }
    }
}

impl From<v1::list_leases_request::Which> for Listing {
    fn from(which: v1::list_leases_request::Which) -> Self {
        match which {
            v1::list_leases_request::Which::FromId(id) => Self::From(LeaseId(id)),
            v1::list_leases_request::Which::OnlyId(id) => Self::Only(LeaseId(id)),
        }
    }
}

/// Keys are passed through unchanged, because neither type includes the namespace prefix.
impl From<LeaseStatus> for v1::LeaseStatus {
    fn from(LeaseStatus { id, at, ttl_ms, left_ms, key_count, keys, .. }: LeaseStatus) -> Self {
        Self { lease: Some(v1::LeaseRef { id: id.0, at }), ttl_ms, left_ms, key_count, keys }
    }
}

impl From<v1::LeaseStatus> for LeaseStatus {
    fn from(told: v1::LeaseStatus) -> Self {
        let lease = told.lease.unwrap_or_default();
        let mut status = Self::new(LeaseId(lease.id), lease.at);
        status.ttl_ms = told.ttl_ms;
        status.left_ms = told.left_ms;
        status.key_count = told.key_count;
        status.keys = told.keys;
        status
    }
}

/// Keys are passed through unchanged, because neither type includes the namespace prefix.
impl From<Lifetimes> for v1::LifetimesResponse {
    fn from((rows, resume): Lifetimes) -> Self {
        let row = |Expiring { key, lifetime, left_ms }| {
            let end = match lifetime {
                Lifetime::Timed { ttl_ms } => v1::lifetime::End::TtlMs(ttl_ms),
                Lifetime::Leased(lease) => v1::lifetime::End::LeaseId(lease.0),
            };
            v1::Lifetime { key, end: Some(end), left_ms }
        };
        Self { rows: rows.into_iter().map(row).collect(), resume }
    }
}

impl From<v1::LifetimesResponse> for Lifetimes {
    fn from(page: v1::LifetimesResponse) -> Self {
        let row = |v1::Lifetime { key, end, left_ms }| {
            let lifetime = match end? {
                v1::lifetime::End::TtlMs(ttl_ms) => Lifetime::Timed { ttl_ms },
                v1::lifetime::End::LeaseId(lease) => Lifetime::Leased(LeaseId(lease)),
            };
            Some(Expiring { key, lifetime, left_ms })
        };
        (page.rows.into_iter().filter_map(row).collect(), page.resume)
    }
}

impl From<Option<Ttl>> for v1::TtlResponse {
    fn from(ttl: Option<Ttl>) -> Self {
        let end = match ttl {
            Some(Ttl::Remaining(left)) => {
                Some(v1::ttl_response::End::LeftMs(left.as_millis() as u64))
            }
            Some(Ttl::Leased(lease)) => Some(v1::ttl_response::End::LeaseId(lease.0)),
            _ => None,
        };
        Self { exists: ttl.is_some(), end }
    }
}

impl From<v1::TtlResponse> for Option<Ttl> {
    fn from(response: v1::TtlResponse) -> Self {
        match response.end {
            Some(v1::ttl_response::End::LeftMs(ms)) => {
                Some(Ttl::Remaining(Duration::from_millis(ms)))
            }
            Some(v1::ttl_response::End::LeaseId(lease)) => Some(Ttl::Leased(LeaseId(lease))),
            None => response.exists.then_some(Ttl::Unlimited),
        }
    }
}

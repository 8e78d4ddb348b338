//! Leases: groups of keys that expire together when their holder stops renewing.
//! `docs/develop/leases.md` describes the guarantees.

mod calls;
pub(super) mod renewer;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::lease::{LeaseId, LeaseRef};
use kontiki_types::{Error, NamespaceId};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::Client;
use super::keys::user;

/// Converts a TTL to ms, rounding up.
pub(super) fn ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// The state of a lease, as far as its holder knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseState {
    /// No write that grants the lease has been acknowledged yet.
    Ungranted,
    /// The lease does not expire before this instant.
    Until(Instant),
    /// The cluster has reported that the lease no longer exists, or the holder has revoked it.
    Ended,
}

struct LeaseInner {
    client: Client,
    /// The lease id, and the home key (which selects the lease's partition) with its namespace
    /// prefix.
    name: LeaseRef,
    /// How long the holder considers the lease valid after a renewal.
    ttl: Duration,
    /// How much longer than `ttl` the cluster keeps the lease.
    delay: Duration,
    state: watch::Sender<LeaseState>,
    /// When the write that grants the lease was first sent, if the caller supplied its request id.
    /// A retry with that id gets the reply of the first attempt, so the TTL must count from the
    /// first attempt.
    first_sent: OnceLock<Instant>,
    /// Whether the last renewal was rejected. If so, the lease is renewed in a separate request, so
    /// that it cannot make the renewal of other leases fail.
    was_refused: AtomicBool,
}

impl LeaseInner {
    /// Records the acknowledgement of a grant or renewal that was sent at `sent`. One percent of
    /// the TTL is subtracted to allow for clock drift.
    fn confirm(&self, sent: Instant) {
        let until = LeaseState::Until(sent + self.ttl - self.ttl / 100);
        self.state.send_if_modified(|now| {
            *now != LeaseState::Ended && std::mem::replace(now, until) != until
        });
    }
}

/// A handle to a lease. The client renews the lease in the background until all clones of the
/// handle are dropped, and the lease then expires after its TTL. [`Lease::end`] revokes it
/// immediately.
#[derive(Clone)]
#[doc(alias = "keep_alive")]
pub struct Lease(Arc<LeaseInner>);

impl std::fmt::Debug for Lease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lease")
            .field("id", &self.id())
            .field("at", &self.at())
            .field("ttl", &self.0.ttl)
            .finish()
    }
}

impl PartialEq for Lease {
    fn eq(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }
}

impl Eq for Lease {}

impl Lease {
    /// Returns the id of the lease.
    pub fn id(&self) -> LeaseId {
        self.0.name.id
    }

    /// Returns the home key of the lease, which determines its partition and the permissions needed
    /// to use it.
    #[doc(alias = "home_key")]
    pub fn at(&self) -> Bytes {
        user(&self.0.name.at)
    }

    /// Returns the namespace of the client that created the lease. Only keys in that namespace can
    /// be attached to it.
    pub fn namespace_id(&self) -> NamespaceId {
        self.0.client.namespace
    }

    /// Returns whether the lease may have expired, or is not granted yet. The result changes back
    /// to `false` if a later renewal succeeds.
    #[doc(alias = "possibly_expired")]
    pub fn is_in_doubt(&self) -> bool {
        !matches!(*self.0.state.borrow(), LeaseState::Until(until) if Instant::now() < until)
    }

    /// Waits until the lease may have expired: either one TTL has passed since the last successful
    /// renewal was sent, or the cluster reports that the lease is gone. The cluster does not remove
    /// the lease earlier, unless a caller revokes it.
    #[doc(alias = "possibly_expired")]
    pub async fn in_doubt(&self) {
        let mut state = self.0.state.subscribe();
        loop {
            let now = *state.borrow_and_update();
            match now {
                LeaseState::Ungranted => drop(state.changed().await),
                LeaseState::Until(until) if Instant::now() < until => {
                    drop(timeout_at(until, state.changed()).await)
                }
                LeaseState::Until(_) | LeaseState::Ended => return,
            }
        }
    }

    /// Returns whether the lease is known to be gone: the cluster has reported that it expired or
    /// was revoked, or `end` was called on this handle or a clone.
    #[doc(alias = "is_expired", alias = "is_revoked")]
    pub fn has_ended(&self) -> bool {
        *self.0.state.borrow() == LeaseState::Ended
    }

    /// Waits until the lease is known to have expired or been revoked.
    #[doc(alias = "expired", alias = "revoked")]
    pub async fn ended(&self) {
        // The wait cannot fail, because the channel's sender lives as long as `self`.
        let _ = self.0.state.subscribe().wait_for(|now| *now == LeaseState::Ended).await;
    }

    /// Revokes the lease and deletes its keys. Keys outside the partition of the home key are
    /// deleted shortly afterwards.
    #[doc(alias = "revoke")]
    pub async fn end(&self) -> Result<(), Error> {
        self.note_ended();
        self.0.client.end_lease(self.id(), self.at()).await.map(drop)
    }

    /// Returns the TTL in ms with which to grant the lease, or `None` if the lease is already
    /// granted, expired or revoked.
    pub(super) fn to_grant(&self) -> Option<u64> {
        (*self.0.state.borrow() == LeaseState::Ungranted)
            .then(|| ms(self.0.ttl.saturating_add(self.0.delay)))
    }

    /// Records the send time of a write that may grant the lease, in case the caller later retries
    /// that write with the same request id.
    pub(super) fn note_repeatable(&self, sent: Instant) {
        self.0.first_sent.get_or_init(|| sent);
    }

    /// Records that the lease was granted by a write sent at `sent`, and schedules its renewal.
    pub(super) fn note_granted(&self, sent: Instant) {
        if self.to_grant().is_some() {
            let sent = self.0.first_sent.get().map_or(sent, |first| sent.min(*first));
            self.0.confirm(sent);
            self.0.client.shared.renewer.add(&self.0, sent);
        }
    }

    fn note_ended(&self) {
        self.0.state.send_replace(LeaseState::Ended);
    }
}

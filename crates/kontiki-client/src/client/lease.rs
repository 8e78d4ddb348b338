//! Leases: keys that end together when their holder is not heard any more. `docs/leases.md` says what they promise.

pub(super) mod renewer;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::lease::{LeaseId, LeaseRef, LeaseStatus, Lifetime, Listing};
use kontiki_types::{Error, KeyRange, Level, NamespaceId, OpResult, Version, key, limits};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::Client;
use super::batch::{WriteBatch, ms};
use super::keys::user;

/// What the holder knows of its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// No write that grants it was answered yet.
    Ungranted,
    /// The store keeps it at least until then.
    Until(Instant),
    /// The store has said that it has ended.
    Ended,
}

struct Held {
    client: Client,
    /// With an internal key.
    name: LeaseRef,
    /// How long the holder relies on a renewal.
    ttl: Duration,
    /// How much longer the store waits.
    delay: Duration,
    standing: watch::Sender<Standing>,
    /// When a grant was first sent under a request id of the caller's own: a repeat is answered for that one.
    first_sent: OnceLock<Instant>,
    /// Whether its last renewal was refused. It is then renewed alone, so that it takes no other lease with it.
    was_refused: AtomicBool,
}

impl Held {
    /// Notes the answer to a grant or a renewal that was sent at an instant. The hundredth is for clocks of another rate.
    fn confirm(&self, sent: Instant) {
        let until = Standing::Until(sent + self.ttl - self.ttl / 100);
        self.standing.send_if_modified(|now| *now != Standing::Ended && std::mem::replace(now, until) != until);
    }
}

/// A lease, which its client renews until all clones are dropped. It then ends after its TTL; [`Lease::end`] ends it now.
#[derive(Clone)]
pub struct Lease(Arc<Held>);

impl std::fmt::Debug for Lease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lease").field("id", &self.id()).field("at", &self.at()).field("ttl", &self.0.ttl).finish()
    }
}

impl PartialEq for Lease {
    fn eq(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }
}

impl Eq for Lease {}

impl Lease {
    /// Its number.
    pub fn id(&self) -> LeaseId {
        self.0.name.id
    }

    /// The key at which it lies.
    pub fn at(&self) -> Bytes {
        user(&self.0.name.at)
    }

    /// The namespace of the client that has made it. Only keys of that one can be put under it.
    pub fn namespace_id(&self) -> NamespaceId {
        self.0.client.namespace
    }

    /// Whether it may have ended. It is not, again, when a later renewal is answered.
    pub fn is_in_doubt(&self) -> bool {
        !matches!(*self.0.standing.borrow(), Standing::Until(until) if Instant::now() < until)
    }

    /// Waits until it may have ended: a TTL after the last answered renewal was sent, or at the store's word. The store
    /// does not end it before, unless a caller asks for that.
    pub async fn in_doubt(&self) {
        let mut standing = self.0.standing.subscribe();
        loop {
            let now = *standing.borrow_and_update();
            match now {
                Standing::Ungranted => drop(standing.changed().await),
                Standing::Until(until) if Instant::now() < until => drop(timeout_at(until, standing.changed()).await),
                Standing::Until(_) | Standing::Ended => return,
            }
        }
    }

    /// Whether the store has said that it has ended.
    pub fn has_ended(&self) -> bool {
        *self.0.standing.borrow() == Standing::Ended
    }

    /// Waits until the store says that it has ended.
    pub async fn ended(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.standing.subscribe().wait_for(|now| *now == Standing::Ended).await;
    }

    /// Ends it now, with its keys. Keys in other partitions than its own follow a moment later.
    pub async fn end(&self) -> Result<(), Error> {
        self.note_ended();
        self.0.client.end_lease(self.id(), self.at()).await.map(drop)
    }

    /// The TTL to grant it with, until a write that does so is answered.
    pub(super) fn to_grant(&self) -> Option<u64> {
        (*self.0.standing.borrow() == Standing::Ungranted).then(|| ms(self.0.ttl.saturating_add(self.0.delay)))
    }

    /// Notes that a write which may grant it is sent, and that its caller may repeat it.
    pub(super) fn note_repeatable(&self, sent: Instant) {
        self.0.first_sent.get_or_init(|| sent);
    }

    /// Notes that a write which has granted it was sent at an instant.
    pub(super) fn note_granted(&self, sent: Instant) {
        if self.to_grant().is_some() {
            let sent = self.0.first_sent.get().map_or(sent, |first| sent.min(*first));
            self.0.confirm(sent);
            self.0.client.shared.renewer.add(&self.0, sent);
        }
    }

    fn note_ended(&self) {
        self.0.standing.send_replace(Standing::Ended);
    }
}

/// Leases.
impl Client {
    /// Grants a lease. It lies in the partition of the key `at`, which is not touched: choose one beside its keys. It ends
    /// no sooner than `ttl` after its last renewal, which is sent after a third of that.
    pub async fn lease(&self, at: impl Into<Bytes>, ttl: Duration) -> Result<Lease, Error> {
        let lease = self.new_lease(at, ttl);
        self.write(WriteBatch::new().using(&lease)).await?;
        Ok(lease)
    }

    /// As [`Client::lease`], but the first write that uses the lease grants it, which saves a call.
    pub fn new_lease(&self, at: impl Into<Bytes>, ttl: Duration) -> Lease {
        self.new_delayed_lease(at, ttl, Duration::ZERO)
    }

    /// As [`Client::new_lease`], but the store ends it `delay` later than its holder believes.
    pub fn new_delayed_lease(&self, at: impl Into<Bytes>, ttl: Duration, delay: Duration) -> Lease {
        let name = LeaseRef { id: LeaseId(self.router().draw_lease()), at: key::internal(self.namespace, &at.into()) };
        Lease(Arc::new(Held {
            client: self.clone(),
            name,
            ttl,
            delay,
            standing: watch::Sender::new(Standing::Ungranted),
            first_sent: OnceLock::new(),
            was_refused: AtomicBool::new(false),
        }))
    }

    /// Ends any lease, with its keys. Returns whether it was there.
    pub async fn end_lease(&self, id: LeaseId, at: impl Into<Bytes>) -> Result<bool, Error> {
        let reply = self.write(WriteBatch::new().end(id, at.into())).await?;
        Ok(reply.results.first() == Some(&OpResult::Deleted { existed: true }))
    }

    /// All leases that lie at keys which the caller may read, by number.
    pub async fn leases(&self) -> Result<Vec<LeaseStatus>, Error> {
        let (mut all, mut from) = (Vec::new(), Some(0));
        while let Some(first) = from {
            let page = self.list_leases(Listing::From(LeaseId(first))).await?;
            from = page.last().and_then(|last| last.id.0.checked_add(1));
            all.extend(page.into_iter().filter(|lease| lease.ttl_ms > 0));
        }
        Ok(all)
    }

    /// One lease, with its keys; `None` if it has ended.
    pub async fn lease_status(&self, id: LeaseId) -> Result<Option<LeaseStatus>, Error> {
        Ok(self.list_leases(Listing::Only(id)).await?.into_iter().find(|lease| lease.ttl_ms > 0))
    }

    /// One page, as the services answer it.
    #[doc(hidden)]
    pub async fn list_leases(&self, listing: Listing) -> Result<Vec<LeaseStatus>, Error> {
        self.router().leases(&KeyRange::namespace(self.namespace), listing, self.call()).await.map_err(|error| self.failed(error))
    }

    /// Renews leases with internal keys, or only looks at them. Returns their TTLs, and 0 for those that have ended.
    #[doc(hidden)]
    pub async fn renew_leases(&self, leases: &[LeaseRef], only_look: bool) -> Result<Vec<u64>, Error> {
        self.router().renew_all(leases, only_look, self.call()).await.map_err(|error| self.failed(error))
    }

    /// The rows of `[start, end)` that end by themselves, in key order, as a scan at `version` has seen them. Walks over all
    /// keys of a partition that has ever had such rows: ask for the range of one page.
    pub async fn lifetimes(
        &self,
        start: impl Into<Bytes>,
        end: impl Into<Bytes>,
        version: Version,
    ) -> Result<Vec<(Bytes, Lifetime)>, Error> {
        let (mut all, end, mut from) = (Vec::new(), end.into(), Some(start.into()));
        while let Some(start) = from {
            let (page, resume) = self.lifetimes_page(&start, &end, version).await?;
            all.extend(page);
            from = resume;
        }
        Ok(all)
    }

    /// One page of [`Client::lifetimes`].
    #[doc(hidden)]
    pub async fn lifetimes_page(
        &self,
        start: &[u8],
        end: &[u8],
        version: Version,
    ) -> Result<kontiki_types::lease::Lifetimes, Error> {
        let (router, range) = (self.router(), KeyRange::in_namespace(self.namespace, start, end));
        limits::check_range(&range)?;
        if router.map.view().map.level < Level::LEASES {
            self.refresh_map().await?;
        }
        if range.is_empty() || router.map.view().map.level < Level::LEASES {
            return Ok((Vec::new(), None));
        }
        let ((page, resume), cut) = router.lifetimes(&range, version, self.call()).await.map_err(|error| self.failed(error))?;
        Ok((page, resume.or_else(|| (cut.end != range.end).then(|| user(&cut.end)))))
    }
}

//! The methods of [`Client`] that grant, revoke and list leases, and that read when keys expire.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kontiki_types::lease::{Expiring, LeaseId, LeaseRef, LeaseStatus, Listing, Ttl};
use kontiki_types::{Error, KeyRange, OpResult, Version, key};
use tokio::sync::watch;

use super::{Lease, LeaseInner, LeaseState};
use crate::client::Client;
use crate::client::batch::WriteBatch;
use crate::client::key::copied;
use crate::client::keys::internal;

/// Leases.
impl Client {
    /// Grants a lease. It expires no sooner than `ttl` after its last renewal, and the client
    /// renews it every third of `ttl`.
    ///
    /// `at` is the home key, which selects the partition that stores the lease. That key is not
    /// read or written. Choose one close to the keys that you will attach to the lease.
    ///
    /// ```
    /// # use kontiki_client::*;
    /// # use std::time::Duration;
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let lease = client.lease("worker/7", Duration::from_secs(10)).await?;
    /// client.write(WriteBatch::new().put_with(&lease, "worker/7", "10.0.0.7")).await?;
    ///
    /// lease.end().await?;
    /// assert_eq!(client.get("worker/7").await?, None);
    /// # Ok(()) }
    /// ```
    #[doc(alias = "lease_grant", alias = "keep_alive")]
    pub async fn lease(&self, at: impl AsRef<[u8]>, ttl: Duration) -> Result<Lease, Error> {
        let lease = self.new_lease(at, ttl);
        self.write(WriteBatch::new().using(&lease)).await?;
        Ok(lease)
    }

    /// Like [`Client::lease`], but the lease is granted by the first write that uses it, which
    /// saves a round trip.
    pub fn new_lease(&self, at: impl AsRef<[u8]>, ttl: Duration) -> Lease {
        self.new_delayed_lease(at, ttl, Duration::ZERO)
    }

    /// Like [`Client::new_lease`], but the cluster keeps the lease for `delay` longer than the
    /// holder considers it valid.
    pub fn new_delayed_lease(&self, at: impl AsRef<[u8]>, ttl: Duration, delay: Duration) -> Lease {
        let name = LeaseRef {
            id: LeaseId(self.router().new_lease_id()),
            at: key::internal(self.namespace, at.as_ref()),
        };
        Lease(Arc::new(LeaseInner {
            client: self.clone(),
            name,
            ttl,
            delay,
            state: watch::Sender::new(LeaseState::Ungranted),
            first_sent: OnceLock::new(),
            was_refused: AtomicBool::new(false),
        }))
    }

    /// Revokes any lease, given its id and home key, and deletes its keys. Returns whether the
    /// lease existed.
    #[doc(alias = "lease_revoke", alias = "revoke_lease")]
    pub async fn end_lease(&self, id: LeaseId, at: impl AsRef<[u8]>) -> Result<bool, Error> {
        let batch = WriteBatch::new().end_lease(id, at.as_ref());
        let reply = self.write(batch).await?;
        Ok(reply.results.first() == Some(&OpResult::Deleted { existed: true }))
    }

    /// Lists all leases whose home key the caller may read, ordered by id.
    pub async fn leases(&self) -> Result<Vec<LeaseStatus>, Error> {
        let mut all = Vec::new();
        let mut from = Some(0);
        while let Some(first) = from {
            let page = self.list_leases(Listing::From(LeaseId(first))).await?;
            from = page.last().and_then(|last| last.id.0.checked_add(1));
            all.extend(page.into_iter().filter(|lease| lease.ttl_ms > 0));
        }
        Ok(all)
    }

    /// Returns the status and the keys of one lease, or `None` if it has expired or been revoked.
    #[doc(alias = "lease_time_to_live")]
    pub async fn lease_status(&self, id: LeaseId) -> Result<Option<LeaseStatus>, Error> {
        Ok(self.list_leases(Listing::Only(id)).await?.into_iter().find(|lease| lease.ttl_ms > 0))
    }

    /// Returns when a key expires, or `None` if it does not exist. The result reflects every write
    /// acknowledged before the call. For a leased key, [`Client::lease_status`] returns the time
    /// that the lease has left.
    ///
    /// ```
    /// # use kontiki_client::*;
    /// # use std::time::Duration;
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// client
    ///     .write(WriteBatch::new().put_for(Duration::from_secs(60), "session/7", "Anna"))
    ///     .await?;
    /// assert!(matches!(client.ttl("session/7").await?, Some(Ttl::Remaining(_))));
    /// # Ok(()) }
    /// ```
    #[doc(alias = "expiry", alias = "time_to_live", alias = "get_key_ttl")]
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Ttl>, Error> {
        let key = internal(self.namespace, key.as_ref())?;
        self.router().ttl(&key, self.call()).await.map_err(|error| self.failed(error))
    }

    /// Returns one page of [`Client::leases`], or one lease, as `listing` selects. A lease whose
    /// `ttl_ms` is 0 has ended.
    pub async fn list_leases(&self, listing: Listing) -> Result<Vec<LeaseStatus>, Error> {
        self.router()
            .leases(&KeyRange::namespace(self.namespace), listing, self.call())
            .await
            .map_err(|error| self.failed(error))
    }

    /// Returns the keys in `[start, end)` that have a TTL or a lease, in key order, as of
    /// `version`.
    ///
    /// In a partition that has ever had such keys, this examines every key in the range. Pass only
    /// the range of one scan page at a time.
    pub async fn lifetimes(
        &self,
        start: impl AsRef<[u8]>,
        end: impl AsRef<[u8]>,
        version: Version,
    ) -> Result<Vec<Expiring>, Error> {
        let mut all = Vec::new();
        let end = copied(end);
        let mut from = Some(copied(start));
        while let Some(start) = from {
            let (page, resume) = self.rpc().lifetimes_page(&start, &end, version).await?;
            all.extend(page);
            from = resume;
        }
        Ok(all)
    }
}

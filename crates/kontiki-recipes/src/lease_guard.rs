//! A lease that is revoked when its owner is dropped, so that others need not wait for its TTL.

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use kontiki_client::toolkit::outside_transactions;
use kontiki_client::{Client, Lease, Seen, WriteBatch};
use kontiki_types::{Error, OpResult, WriteReply};
use tokio::runtime::Handle;

type Granting = Shared<BoxFuture<'static, Result<Seen<WriteReply>, Error>>>;

/// A guard that revokes its lease on drop.
pub(crate) struct LeaseGuard {
    pub(crate) lease: Lease,
    /// The write that grants the lease, while it is in progress. Revocation waits for this write:
    /// if the revocation arrived first, the write's keys would remain for a TTL.
    granting: Option<Granting>,
    is_over: bool,
}

impl LeaseGuard {
    /// Sends the first write of a new lease. If the caller is cancelled in the meantime, the lease
    /// is still revoked.
    pub(crate) async fn begin(
        client: &Client,
        lease: Lease,
        first: WriteBatch,
    ) -> Result<(Self, Seen<WriteReply>), Error> {
        let client = client.clone();
        // The guard undoes this write, so the closure of a transaction may make it.
        let granting = async move { client.write_with(first, None).await };
        let granting = outside_transactions(granting).boxed().shared();
        let mut guard = Self { lease, granting: Some(granting.clone()), is_over: false };
        let written = granting.await;
        guard.granting = None;
        Ok((guard, written?))
    }

    /// Revokes the lease and deletes its keys. If this fails, the lease expires after its TTL.
    pub(crate) async fn end(mut self) -> Result<(), Error> {
        let ended = self.lease.end().boxed().await;
        self.is_over = true;
        ended
    }

    /// Like [`LeaseGuard::end`], and returns whether the lease's `key` still existed when the call
    /// began, as far as that is known.
    pub(crate) async fn end_with(mut self, client: &Client, key: &[u8]) -> Result<bool, Error> {
        let was_valid = !self.lease.is_in_doubt();
        let batch = WriteBatch::new().delete(key).end_lease(self.lease.id(), &self.lease.at());
        let ended = outside_transactions(client.write(batch)).boxed().await;
        self.is_over = true;

        // A call that an outage has delayed finds no key, although it began in time.
        let has_expired_since = was_valid && self.lease.is_in_doubt();
        let existed = ended?.results.first() == Some(&OpResult::Deleted { existed: true });
        Ok(existed || has_expired_since)
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        // Without a runtime nothing can be sent, so the lease expires after its TTL.
        let (false, Ok(runtime)) = (self.is_over, Handle::try_current()) else { return };
        let lease = self.lease.clone();
        let granting = self.granting.take();
        runtime.spawn(async move {
            if let Some(granting) = granting {
                drop(granting.await);
            }
            if let Err(error) = lease.end().await {
                tracing::debug!(
                    %error,
                    ?lease,
                    "a dropped lease could not be revoked, and expires after its TTL"
                );
            }
        });
    }
}

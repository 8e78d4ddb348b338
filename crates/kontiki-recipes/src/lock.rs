//! A distributed lock, with fencing that the store can check on any write.

use std::time::Duration;

use bytes::Bytes;
use kontiki_client::{Client, Fence};
use kontiki_types::{Error, Version};
use tokio::time::timeout;

use crate::line::{Line, Place};

/// A distributed lock that is granted to its waiters in FIFO order. It is not reentrant: each call to `acquire` joins the
/// wait queue separately.
///
/// ```no_run
/// # async fn upload(_: u64) {}
/// # async fn example(client: kontiki_client::Client) -> Result<(), kontiki_types::Error> {
/// use kontiki_client::WriteBatch;
/// use kontiki_recipes::Lock;
///
/// let lock = Lock::new(&client, "reports/daily").acquire().await?;
/// // Fails with `ConditionFailed` if the lock has been lost in the meantime.
/// client.write(WriteBatch::new().guard(&lock).put("reports/latest", "done")).await?;
/// tokio::select! {
///     () = upload(lock.number()) => {} // A fencing token: other systems reject any below the highest they have seen.
///     () = lock.lost() => {}           // Completes before anyone else can acquire the lock.
/// }
/// lock.release().await
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a lock does nothing until it is acquired"]
pub struct Lock(Line);

impl Lock {
    /// Creates a handle for the named lock, whose keys are stored under `NAME/.lock/`. The name must be 1 to 1024 bytes
    /// long and must not contain `/.lock`.
    pub fn new(client: &Client, name: impl AsRef<[u8]>) -> Self {
        Self(Line::new(client, name.as_ref()))
    }

    /// Sets how long an unresponsive holder or waiter keeps its position in the wait queue. The minimum is 500 ms, and the
    /// default is 10 s.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self(Line { ttl, ..self.0 })
    }

    /// Sets a grace period for a holder that cannot renew its lease. After [`Held::lost`] has returned for that holder, the
    /// next waiter is kept waiting for this long. An explicit release is not delayed.
    pub fn delay(self, delay: Duration) -> Self {
        Self(Line { delay, ..self.0 })
    }

    /// Waits until the lock is acquired. Dropping the future leaves the wait queue.
    ///
    /// Joining the queue can fail like any write. After that, the wait survives outages of the store. It fails with
    /// `ErrorKind::LeaseEnded` if this waiter's lease expires because it was not renewed for a TTL.
    pub async fn acquire(&self) -> Result<Held, Error> {
        let place = self.0.join(Bytes::new()).await?;
        let waited = place.turn().await;
        Ok(Held(place.keep_if(waited).await?.0))
    }

    /// Like [`Lock::acquire`], but returns `None` if another candidate holds the lock or is waiting for it.
    pub async fn try_acquire(&self) -> Result<Option<Held>, Error> {
        self.acquire_within(Duration::ZERO).await
    }

    /// Like [`Lock::acquire`], but returns `None` after waiting in the queue for `patience`.
    pub async fn acquire_within(&self, patience: Duration) -> Result<Option<Held>, Error> {
        let place = self.0.join(Bytes::new()).await?;
        let waited = if patience.is_zero() { None } else { timeout(patience, place.turn()).await.ok() };
        let is_first = match waited {
            Some(waited) => waited.map(|()| true),
            None => place.is_first().await,
        };
        let (place, is_first) = place.keep_if(is_first).await?;
        if is_first {
            return Ok(Some(Held(place)));
        }
        place.tenancy.end().await.map(|()| None)
    }
}

/// A held lock. Pass it to `WriteBatch::guard` to make a write conditional on still holding the lock. Dropping it releases
/// the lock in the background, as long as the runtime keeps running.
#[derive(Debug)]
#[must_use = "dropping a held lock releases it"]
pub struct Held(Place);

impl Held {
    /// Returns the fencing token, which increases with each new holder.
    pub fn number(&self) -> u64 {
        self.0.version.0
    }

    /// Waits until the lock may have been lost: either no lease renewal has succeeded for a TTL, or someone has removed the
    /// holder's entry from the wait queue. Except after such a removal, this returns before another holder can acquire the lock.
    ///
    /// If the cluster rejects the renewals, [`Held::release`] returns the reason.
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Releases the lock, so that the next waiter can acquire it. If this fails, the lock is released when its TTL expires.
    pub async fn release(self) -> Result<(), Error> {
        self.0.tenancy.end().await
    }
}

impl Fence for Held {
    fn fence(&self) -> (Bytes, Version) {
        (self.0.key.clone(), self.0.version)
    }
}

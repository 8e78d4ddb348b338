//! A lock whose holder the store can check on any write.

use std::time::Duration;

use bytes::Bytes;
use kontiki_client::{Client, Fence};
use kontiki_types::{Error, Version};
use tokio::time::timeout;

use crate::line::{Line, Place};

/// A lock, given to its waiters in turn. It is not re-entrant: each acquire takes a place of its own.
///
/// ```no_run
/// # async fn upload(_: u64) {}
/// # async fn example(client: kontiki_client::Client) -> Result<(), kontiki_types::Error> {
/// use kontiki_client::WriteBatch;
/// use kontiki_recipes::Lock;
///
/// let lock = Lock::new(&client, "reports/daily").acquire().await?;
/// // Fails with `ConditionFailed` if the lock has ended meanwhile.
/// client.write(WriteBatch::new().guard(&lock).put("reports/latest", "done")).await?;
/// tokio::select! {
///     () = upload(lock.number()) => {} // Other systems refuse numbers below the highest that they have seen.
///     () = lock.lost() => {}           // Told before another holder can begin.
/// }
/// lock.release().await
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a lock does nothing until it is acquired"]
pub struct Lock(Line);

impl Lock {
    /// Names a lock. Its keys lie below `NAME/.lock/`; the name has 1 to 1024 bytes, and no `/.lock` in it.
    pub fn new(client: &Client, name: impl AsRef<[u8]>) -> Self {
        Self(Line::new(client, name.as_ref()))
    }

    /// Sets how long a holder or waiter that is not heard keeps its place: 500 ms or more, 10 s by default.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self(Line { ttl, ..self.0 })
    }

    /// Keeps the next holder waiting for this long after [`Held::lost`] has told one that is not heard. A release is not
    /// delayed.
    pub fn delay(self, delay: Duration) -> Self {
        Self(Line { delay, ..self.0 })
    }

    /// Waits for its turn. Dropping the future gives the place up.
    ///
    /// Fails as a write does if it cannot take a place; after that it outlasts outages of the store.
    /// `ErrorKind::LeaseEnded` if this waiter was not heard for a TTL.
    pub async fn acquire(&self) -> Result<Held, Error> {
        let place = self.0.join(Bytes::new()).await?;
        let waited = place.turn().await;
        Ok(Held(place.keep_if(waited).await?.0))
    }

    /// As [`Lock::acquire`], but returns `None` if another holds the lock or waits for it.
    pub async fn try_acquire(&self) -> Result<Option<Held>, Error> {
        self.acquire_within(Duration::ZERO).await
    }

    /// As [`Lock::acquire`], but returns `None` after it has waited in the line for this long.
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

/// A lock that is held. Give it to `WriteBatch::guard`. Dropping it releases it in the background, if the runtime lives on.
#[derive(Debug)]
#[must_use = "dropping a held lock releases it"]
pub struct Held(Place);

impl Held {
    /// The fencing number, which rises from holder to holder.
    pub fn number(&self) -> u64 {
        self.0.version.0
    }

    /// Waits until the lock may be lost: no renewal was answered for a TTL, or a caller has removed the holder. Unless it was
    /// removed, no other holder has begun by then. If the cluster refuses the renewals, [`Held::release`] returns the reason.
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Lets the next waiter begin. After an error the lock ends by its TTL.
    pub async fn release(self) -> Result<(), Error> {
        self.0.tenancy.end().await
    }
}

impl Fence for Held {
    fn fence(&self) -> (Bytes, Version) {
        (self.0.key.clone(), self.0.version)
    }
}

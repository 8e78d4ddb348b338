//! A distributed lock, with fencing that the store can check on any write.

use std::time::Duration;

use bytes::Bytes;
use kontiki_client::{Client, Fence};
use kontiki_types::{Error, Version, limits};
use tokio::time::timeout;

use crate::wait_queue::{Candidate, LABEL_MARKER, WaitQueue};

/// With a longer label, a full namespace would refuse the lock to the program that drains it.
const LABEL_BYTES_MAX: usize = 1000;
const _: () = assert!(LABEL_MARKER.len() + LABEL_BYTES_MAX <= limits::FULL_LEASED_VALUE_BYTES_MAX);

/// A distributed lock that is granted to its waiters in FIFO order. It is not reentrant: each call
/// to `acquire` joins the wait queue separately.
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
///     // A fencing token: other systems reject any below the highest they have seen.
///     () = upload(lock.number()) => {}
///     () = lock.lost() => {} // Completes before anyone else can acquire the lock.
/// }
/// lock.release().await // Fails with `LeaseEnded` if the lock was lost.
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a lock does nothing until it is acquired"]
#[doc(alias = "mutex")]
pub struct Lock {
    queue: WaitQueue,
    label: Bytes,
}

impl Lock {
    /// Creates a handle for the named lock, whose keys are stored under `NAME/.lock/`. The name
    /// must be 1 to 1024 bytes long and must not contain `/.lock`.
    pub fn new(client: &Client, name: impl AsRef<[u8]>) -> Self {
        Self { queue: WaitQueue::new(client, name.as_ref()), label: client.process_label() }
    }

    /// Sets the text by which `kontiki locks` and the console name this holder or waiter. It may be
    /// up to 1000 bytes long. The default is the host and the process id, such as `web-3[4711]`.
    pub fn label(self, label: impl Into<String>) -> Self {
        Self { label: label.into().into(), ..self }
    }

    async fn join(&self) -> Result<Candidate, Error> {
        limits::at_most("size in bytes of a lock's label", self.label.len(), LABEL_BYTES_MAX)?;
        self.queue.join([LABEL_MARKER, &self.label[..]].concat().into()).await
    }

    /// Sets how long an unresponsive holder or waiter keeps its position in the wait queue. The
    /// minimum is 500 ms, and the default is 10 s.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { queue: WaitQueue { ttl, ..self.queue }, ..self }
    }

    /// Sets a grace period for a holder that cannot renew its lease. After [`Held::lost`] has
    /// returned for that holder, the next waiter is kept waiting for this long. An explicit release
    /// is not delayed.
    pub fn delay(self, delay: Duration) -> Self {
        Self { queue: WaitQueue { delay, ..self.queue }, ..self }
    }

    /// Waits until the lock is acquired. Dropping the future removes this waiter from the wait
    /// queue.
    ///
    /// Joining the queue can fail like any write. After that, the wait survives outages of the
    /// store. It fails with `ErrorKind::LeaseEnded` if this waiter's lease expires because it was
    /// not renewed for a TTL.
    pub async fn acquire(&self) -> Result<Held, Error> {
        let candidate = self.join().await?;
        let waited = candidate.wait_until_first().await;
        Ok(Held(candidate.keep_if(waited).await?.0))
    }

    /// Like [`Lock::acquire`], but returns `None` if another candidate holds the lock or is waiting
    /// for it.
    #[doc(alias = "try_lock")]
    pub async fn try_acquire(&self) -> Result<Option<Held>, Error> {
        self.acquire_within(Duration::ZERO).await
    }

    /// Like [`Lock::acquire`], but returns `None` after waiting in the queue for `wait_max`.
    pub async fn acquire_within(&self, wait_max: Duration) -> Result<Option<Held>, Error> {
        let candidate = self.join().await?;
        let waited = if wait_max.is_zero() {
            None
        } else {
            timeout(wait_max, candidate.wait_until_first()).await.ok()
        };
        let is_first = match waited {
            Some(waited) => waited.map(|()| true),
            None => candidate.is_first().await,
        };
        let (candidate, is_first) = candidate.keep_if(is_first).await?;
        if is_first {
            return Ok(Some(Held(candidate)));
        }
        candidate.guard.end().await.map(|()| None)
    }
}

/// A held lock. Pass it to `WriteBatch::guard` to make a write conditional on still holding the
/// lock. Dropping it releases the lock in the background, as long as the runtime keeps running.
#[derive(Debug)]
#[must_use = "dropping a held lock releases it"]
#[doc(alias = "LockGuard")]
pub struct Held(Candidate);

impl Held {
    /// Returns the fencing token, which increases with each new holder.
    #[doc(alias = "fencing_token")]
    pub fn number(&self) -> u64 {
        self.0.version.0
    }

    /// Waits until the lock may have been lost: either no lease renewal has succeeded for a TTL, or
    /// someone has removed the holder's entry from the wait queue. Except after such a removal,
    /// this returns before another holder can acquire the lock.
    ///
    /// If the cluster rejects the renewals, [`Held::release`] returns the reason.
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Releases the lock, so that the next waiter can acquire it.
    ///
    /// Fails with `ErrorKind::LeaseEnded` if the lock had been lost, so that another holder may
    /// have run meanwhile. After any other error, the lock is released when its TTL expires.
    #[doc(alias = "unlock")]
    pub async fn release(self) -> Result<(), Error> {
        self.0.release().await
    }
}

impl Fence for Held {
    fn fence(&self) -> (Bytes, Version) {
        (self.0.key.clone(), self.0.version)
    }
}

//! Leader election. It uses the same wait queue as a lock, and each candidate stores a value in its
//! entry.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_client::{Client, Fence, WatchOptions};
use kontiki_types::{Error, ErrorKind, Version};

use crate::calls::retry_transient;
use crate::live::Live;
use crate::wait_queue::{Candidate, LABEL_MARKER, WaitQueue};

/// A leader election among all candidates that use the same name. A [`crate::Lock`] of that name
/// shares the same wait queue.
///
/// ```no_run
/// # async fn schedule(_: &kontiki_recipes::Term) -> Result<(), kontiki_types::Error> { Ok(()) }
/// # async fn example(client: kontiki_client::Client) -> Result<(), kontiki_types::Error> {
/// use kontiki_recipes::Election;
///
/// let election = Election::new(&client, "scheduler");
/// // `schedule` writes with `WriteBatch::new().guard(term)`.
/// election.while_leading("10.0.0.7:9000", async |term| schedule(term).await).await?;
///
/// let mut leader = election.follow().await?; // In any process.
/// println!("{:?} leads, then {:?}", leader.now(), leader.changed().await?);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "an election does nothing until a candidate campaigns"]
pub struct Election(WaitQueue);

/// The current leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The value that the leader passed to `campaign`. It is empty while a lock of that name is
    /// held.
    pub value: Bytes,
    /// The fencing token of its term.
    #[doc(alias = "fencing_token")]
    pub number: u64,
}

impl Election {
    /// Creates a handle for the named election. The rules for names are those of
    /// [`crate::Lock::new`].
    pub fn new(client: &Client, name: impl AsRef<[u8]>) -> Self {
        Self(WaitQueue::new(client, name.as_ref()))
    }

    /// Sets how long an unresponsive leader or candidate keeps its position in the wait queue. See
    /// [`crate::Lock::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        Self(WaitQueue { ttl, ..self.0 })
    }

    /// Sets an extra delay before an unresponsive leader is replaced. See [`crate::Lock::delay`].
    pub fn delay(self, delay: Duration) -> Self {
        Self(WaitQueue { delay, ..self.0 })
    }

    /// Waits until this candidate is the leader. Tools show `value` as its label. Dropping the
    /// future withdraws the candidate. The errors are those of [`crate::Lock::acquire`].
    pub async fn campaign(&self, value: impl Into<Bytes>) -> Result<Term, Error> {
        let candidate = self.0.join(value.into()).await?;
        let waited = candidate.wait_until_first().await;
        Ok(Term(candidate.keep_if(waited).await?.0))
    }

    /// Campaigns, and runs `task` while this candidate leads. If the leadership may be lost, the
    /// task is dropped at its next `await`, and a clone of it starts in the next term. Guard its
    /// writes with the term.
    ///
    /// When the task returns, this resigns and returns its result. If it fails after the term has
    /// ended, as a guarded write then does, the candidate campaigns again instead. If it succeeds
    /// although the term had ended, the call fails with `ErrorKind::LeaseEnded`. A campaign
    /// outlasts outages, and fails only for a permanent reason.
    pub async fn while_leading<T, E: From<Error>>(
        &self,
        value: impl Into<Bytes>,
        task: impl AsyncFnOnce(&Term) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        let value: Bytes = value.into();
        loop {
            let term = self.campaign_until_elected(value.clone()).await?;
            let result = tokio::select! {
                biased;
                () = term.lost().boxed() => continue,
                result = task.clone()(&term) => result,
            };

            if result.is_ok() || term.0.is_first().boxed().await.unwrap_or(false) {
                return match term.resign().await {
                    Err(lost) if lost.kind() == ErrorKind::LeaseEnded => {
                        result.and(Err(lost.into()))
                    }
                    // After any other error, the term ends with its TTL.
                    _ => result,
                };
            }
        }
    }

    fn campaign_until_elected(&self, value: Bytes) -> BoxFuture<'_, Result<Term, Error>> {
        Box::pin(async move {
            loop {
                match retry_transient(|| self.campaign(value.clone())).await {
                    Err(error) if error.kind() == ErrorKind::LeaseEnded => {}
                    term => return term,
                }
            }
        })
    }

    /// Tracks the current leader, which is `None` while there is no candidate. A leader that has
    /// crashed is still reported until its TTL has passed.
    #[doc(alias = "observe")]
    pub async fn follow(&self) -> Result<Live<Option<Leader>>, Error> {
        Live::begin(&self.0.client, WatchOptions::prefix(self.0.prefix()?), |places, _| {
            let Some((value, version)) = places.values().next() else { return Ok(None) };
            let value = if value.starts_with(LABEL_MARKER) { Bytes::new() } else { value.clone() };
            Ok(Some(Leader { value, number: version.0 }))
        })
        .await
    }
}

/// A leader's term of office. Pass it to `WriteBatch::guard` to make a write conditional on still
/// being the leader. Dropping it resigns in the background, as long as the runtime keeps running.
#[derive(Debug)]
#[must_use = "dropping a term resigns"]
pub struct Term(Candidate);

impl Term {
    /// Returns the fencing token, which increases with each new leader.
    #[doc(alias = "fencing_token")]
    pub fn number(&self) -> u64 {
        self.0.version.0
    }

    /// Waits until the leadership may have been lost. See [`crate::Held::lost`].
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Resigns, so that the next candidate becomes the leader. The errors are those of
    /// [`crate::Held::release`].
    pub async fn resign(self) -> Result<(), Error> {
        self.0.release().await
    }
}

impl Fence for Term {
    fn fence(&self) -> (Bytes, Version) {
        (self.0.key.clone(), self.0.version)
    }
}

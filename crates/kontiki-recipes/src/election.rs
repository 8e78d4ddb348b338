//! An election: the line of a lock, with a value in each place.

use std::time::Duration;

use bytes::Bytes;
use kontiki_client::{Client, Fence, WatchOptions};
use kontiki_types::{Error, Version};

use crate::line::{Line, Place};
use crate::live::Live;

/// An election among the candidates that give the same name. A [`crate::Lock`] of that name is the same line.
///
/// ```no_run
/// # async fn schedule(_: &kontiki_recipes::Term) {}
/// # async fn example(client: kontiki_client::Client) -> Result<(), kontiki_types::Error> {
/// use kontiki_recipes::Election;
///
/// let election = Election::new(&client, "scheduler");
/// let term = election.campaign("10.0.0.7:9000").await?; // Returns when this candidate leads.
/// tokio::select! {
///     () = schedule(&term) => {} // Writes with `WriteBatch::new().guard(term)`.
///     () = term.lost() => {}
/// }
/// term.resign().await?;
///
/// let mut leader = election.follow().await?; // In any process.
/// println!("{:?} leads, then {:?}", leader.now(), leader.changed().await?);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "an election does nothing until a candidate campaigns"]
pub struct Election(Line);

/// Who leads.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// What it has campaigned with.
    pub value: Bytes,
    /// The number of its term.
    pub number: u64,
}

impl Election {
    /// Names an election, as [`crate::Lock::new`] names a lock.
    pub fn new(client: &Client, name: impl AsRef<[u8]>) -> Self {
        Self(Line::new(client, name.as_ref()))
    }

    /// As [`crate::Lock::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        Self(Line { ttl, ..self.0 })
    }

    /// As [`crate::Lock::delay`].
    pub fn delay(self, delay: Duration) -> Self {
        Self(Line { delay, ..self.0 })
    }

    /// Waits until this candidate leads. Dropping the future withdraws it. Fails as [`crate::Lock::acquire`] does.
    pub async fn campaign(&self, value: impl Into<Bytes>) -> Result<Term, Error> {
        let place = self.0.join(value.into()).await?;
        let waited = place.turn().await;
        Ok(Term(place.keep_if(waited).await?.0))
    }

    /// Follows who leads: `None` while there is no candidate. A leader that has died is named until its TTL is over.
    pub async fn follow(&self) -> Result<Live<Option<Leader>>, Error> {
        Live::begin(&self.0.client, WatchOptions::prefix(self.0.prefix()?), |places, _| {
            Ok(places.values().next().map(|(value, version)| Leader { value: value.clone(), number: version.0 }))
        })
        .await
    }
}

/// The term of a leader. Give it to `WriteBatch::guard`. Dropping it resigns in the background, if the runtime lives on.
#[derive(Debug)]
#[must_use = "dropping a term resigns"]
pub struct Term(Place);

impl Term {
    /// The fencing number, which rises from leader to leader.
    pub fn number(&self) -> u64 {
        self.0.version.0
    }

    /// As [`crate::Held::lost`].
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Lets the next candidate lead. After an error the term ends by its TTL.
    pub async fn resign(self) -> Result<(), Error> {
        self.0.tenancy.end().await
    }
}

impl Fence for Term {
    fn fence(&self) -> (Bytes, Version) {
        (self.0.key.clone(), self.0.version)
    }
}

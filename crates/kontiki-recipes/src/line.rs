//! The line of candidates for a lock or an election: one appended key each, under a lease of its own. The first one holds.
//!
//! ```text
//!   NAME/.lock/<version>   holder  <- watched by --  NAME/.lock/<version>  <- watched by --  NAME/.lock/<version>
//! ```
//!
//! Each waiter watches only the place before its own, so a release wakes one.
//!
//! **Invariant:** no key ever appears before a place. So a look at any version from its own on may show that it is the first.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WatchOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind, ReadLevel, Row, Version, key};
use tokio::time::{sleep, timeout};

use crate::calls::{AGAIN_AFTER, home, passes};
use crate::mirror::{Mirror, next_update};
use crate::tenancy::Tenancy;

/// The default TTL: a third of it outlasts an election of the store.
const TTL: Duration = Duration::from_secs(10);
/// How long an error is held back while its place leaves the line. After that, leaving continues in the background.
const LEAVING_TIME_MAX: Duration = Duration::from_secs(2);

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    pub(crate) client: Client,
    pub(crate) name: Bytes,
    pub(crate) ttl: Duration,
    pub(crate) delay: Duration,
    /// The version of the newest place that was seen first. None lives before it, so a look need not walk over the
    /// deletions there, which the store keeps for its retention.
    pub(crate) head: Arc<AtomicU64>,
}

impl Line {
    pub(crate) fn new(client: &Client, name: &[u8]) -> Self {
        Self { client: client.clone(), name: Bytes::copy_from_slice(name), ttl: TTL, delay: Duration::ZERO, head: Arc::default() }
    }

    /// What all places begin with.
    pub(crate) fn prefix(&self) -> Result<Bytes, Error> {
        home(&self.name, "lock")
    }

    /// Takes the last place, with one write.
    pub(crate) async fn join(&self, value: Bytes) -> Result<Place, Error> {
        let prefix = self.prefix()?;
        // The store sees only the sum of TTL and delay.
        kontiki_types::limits::check_ttl(u64::try_from(self.ttl.as_millis()).unwrap_or(u64::MAX))?;
        let lease = self.client.new_delayed_lease(prefix.clone(), self.ttl, self.delay);
        let append = WriteBatch::new().append_with(&lease, &prefix, value);
        let (tenancy, written) = Tenancy::begin(&self.client, lease, append).await?;
        let (client, version) = (self.client.clone(), written.value.version);
        Ok(Place { client, key: WriteBatch::appended(&prefix, version, 0), prefix, version, tenancy, head: self.head.clone() })
    }
}

/// What a candidate sees.
enum Sight {
    /// No other candidate is before it.
    First,
    /// This place was before its own, at this version.
    Behind(Bytes, Version),
}

/// A place in the line. Dropping it gives it up.
pub(crate) struct Place {
    client: Client,
    prefix: Bytes,
    pub(crate) key: Bytes,
    pub(crate) version: Version,
    pub(crate) tenancy: Tenancy,
    head: Arc<AtomicU64>,
}

impl std::fmt::Debug for Place {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Place").field("number", &self.version.0).field("lease", &self.tenancy.lease).finish()
    }
}

impl Place {
    /// Whether it was the first when it was taken, and its lease is certain. The read needs no majority.
    pub(crate) async fn is_first_at_once(&self) -> Result<bool, Error> {
        let sight = self.look(ReadLevel::Snapshot(self.version)).await?;
        Ok(matches!(sight, Sight::First) && !self.tenancy.lease.is_in_doubt())
    }

    /// Whether it is the first now, and its lease is certain.
    pub(crate) async fn is_first(&self) -> Result<bool, Error> {
        Ok(matches!(self.look(ReadLevel::Linearizable).await?, Sight::First) && !self.tenancy.lease.is_in_doubt())
    }

    /// Waits until it is the first, also through outages of the store.
    pub(crate) async fn turn(&self) -> Result<(), Error> {
        // An error shows again in the next look, unless it has passed.
        if self.is_first_at_once().await.unwrap_or(false) {
            return Ok(());
        }
        loop {
            match self.advance().await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) if passes(&error) || error.kind() == ErrorKind::Version => sleep(AGAIN_AFTER).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the place if a step of waiting has succeeded. Otherwise it leaves the line before it returns the error, because a
    /// program that then exits would block the others for a TTL.
    pub(crate) async fn keep_if<T>(self, waited: Result<T, Error>) -> Result<(Self, T), Error> {
        match waited {
            Ok(value) => Ok((self, value)),
            Err(error) => {
                let _ = timeout(LEAVING_TIME_MAX, self.tenancy.end()).await;
                Err(error)
            }
        }
    }

    /// Looks once. Returns true if it is the first; else false, when another look is due.
    async fn advance(&self) -> Result<bool, Error> {
        match self.look(ReadLevel::Linearizable).await? {
            // The look may be old by now, if this process has stood still. The next renewal decides.
            Sight::First if self.tenancy.lease.is_in_doubt() => sleep(AGAIN_AFTER).await,
            Sight::First => return Ok(true),
            Sight::Behind(before, version) => {
                let mut watch = self.client.watch(WatchOptions::key(before).without_puts().after_version(version));
                let mut is_gone = false;
                while !is_gone {
                    is_gone = !next_update(&mut watch).await?.events.is_empty() || self.tenancy.lease.has_ended();
                }
            }
        }
        Ok(false)
    }

    /// Reads its own place and the one before it.
    async fn look(&self, level: ReadLevel) -> Result<Sight, Error> {
        // A later place of this process is first only once this one has ended, which the look must then find.
        let head = WriteBatch::appended(&self.prefix, self.version.min(Version(self.head.load(Relaxed))), 0);
        let ahead = ScanOptions::range(head, key::successor(&self.key)).reverse().keys_only().limit(2);
        let mut scan = self.client.scan(ahead.level(level));
        let rows: Vec<Row> = (&mut scan).try_collect().await?;
        let is_own = |row: &Row| row.key == self.key && row.version == self.version;
        match &rows[..] {
            [own] if is_own(own) => {
                self.head.fetch_max(self.version.0, Relaxed);
                Ok(Sight::First)
            }
            [own, before] if is_own(own) => Ok(Sight::Behind(before.key.clone(), scan.version().unwrap_or(self.version))),
            _ => {
                let line = key::display(&self.prefix);
                let why = format!("the place in the line `{line}` has ended with its lease before its turn came; ask again");
                Err(Error::new(ErrorKind::LeaseEnded, why))
            }
        }
    }

    /// Waits until the lease is in doubt, or the place is gone.
    pub(crate) async fn lost(&self) {
        let removed = async {
            loop {
                let mut own = Mirror::new(&self.client, WatchOptions::key(self.key.clone()).keys_only());
                while own.next().await.is_ok() {
                    if own.rows.get(&self.key).is_none_or(|(_, version)| *version != self.version) {
                        return;
                    }
                }
                // Without a watch the lease still tells in time.
                sleep(5 * AGAIN_AFTER).await;
            }
        };
        tokio::select! {
            biased;
            () = self.tenancy.lease.in_doubt() => {}
            () = removed => {}
        }
    }
}

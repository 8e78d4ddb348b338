//! Writes a chunk of an import's rows, as one batch for each partition. A batch that spans
//! partitions would need a slower distributed transaction.
//!
//! A batch that is refused is repeated row by row, which finds the row that is at fault, and those
//! whose key was created, or whose table has changed, since they were admitted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesOrdered;
use kontiki::admin::{PartitionId, key};
use kontiki::{Error, ErrorKind, WriteBatch};
use kontiki_backup::shared::SavedRow;
use kontiki_client::Client;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::window::Admitted;
use crate::commands::lines::InputRow;
use crate::commands::table_guard::{ImportGuard, Precondition};
use crate::values::wall_ms;

/// The pause between two attempts, in addition to the client's own backoff.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The index of a chunk's first row that was not written, and the reason. All earlier rows were.
pub type Failed = (usize, Error);

/// Where the rows go.
pub trait Destination {
    /// Returns the partition that probably holds a key.
    fn partition_of(&self, key: &[u8]) -> Option<PartitionId>;

    /// Writes rows with distinct keys atomically.
    async fn write(&self, rows: &[&Admitted]) -> Result<(), Error>;
}

/// Writes chunks with a bounded number of concurrent batches.
pub struct Writer<'a, D> {
    destination: &'a D,
    slots: Semaphore,
}

impl<'a, D: Destination> Writer<'a, D> {
    pub fn new(destination: &'a D, concurrency: usize) -> Self {
        Self { destination, slots: Semaphore::new(concurrency) }
    }

    /// Writes rows with distinct keys.
    pub async fn write_chunk(&self, rows: &[Admitted]) -> Result<(), Failed> {
        let mut by_partition = BTreeMap::<_, Vec<usize>>::new();
        for (at, row) in rows.iter().enumerate() {
            by_partition.entry(self.destination.partition_of(&row.input.key)).or_default().push(at);
        }

        let batches = by_partition.values().map(|indexes| self.write_batch(rows, indexes));
        let failures = join_all(batches).await.into_iter().filter_map(Result::err);
        failures.min_by_key(|(at, _)| *at).map_or(Ok(()), Err)
    }

    async fn write_batch(&self, rows: &[Admitted], indexes: &[usize]) -> Result<(), Failed> {
        match self.write(rows, indexes).await {
            Err((_, error)) if indexes.len() > 1 && !is_outage(&error) => {
                let singly = indexes.chunks(1).map(|index| self.write(rows, index));
                singly.collect::<FuturesOrdered<_>>().try_collect().await
            }
            written => written,
        }
    }

    async fn write(&self, rows: &[Admitted], indexes: &[usize]) -> Result<(), Failed> {
        let _slot = self.slots.acquire().await;
        let batch: Vec<_> = indexes.iter().map(|at| &rows[*at]).collect();
        self.destination.write(&batch).await.map_err(|error| (indexes[0], error))
    }
}

/// The namespace that an import writes to.
pub struct Namespace<'a> {
    client: &'a Client,
    guard: &'a ImportGuard,
    retry_timeout: Duration,
    kept: AtomicU64,
    sent: AtomicU64,
}

impl<'a> Namespace<'a> {
    pub fn new(client: &'a Client, guard: &'a ImportGuard, retry_timeout: Duration) -> Self {
        Self {
            client,
            guard,
            retry_timeout,
            kept: AtomicU64::default(),
            sent: AtomicU64::default(),
        }
    }

    /// Returns the condition for the write of a row, or `None` if it must not be written.
    pub async fn admits(&self, row: &InputRow) -> Result<Option<Precondition>, Error> {
        let admitted = if row.is_kept { None } else { self.guard.admits(row).await? };
        self.kept.fetch_add(u64::from(row.if_absent && admitted.is_none()), Ordering::Relaxed);
        Ok(admitted)
    }

    /// Returns an upper bound on the number of rows that were written.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Returns the number of rows that were left out because their keys exist.
    pub fn kept(&self) -> u64 {
        self.kept.load(Ordering::Relaxed)
    }

    /// Writes rows on the conditions of the guard. If that fails, a single row is admitted again.
    async fn attempt(&self, rows: &[&Admitted]) -> Result<(), Error> {
        let mut conditions: BTreeSet<_> = rows.iter().map(|row| row.precondition.clone()).collect();
        loop {
            let batch = conditions.iter().fold(self.puts(rows), |batch, one| one.add_to(batch));
            let Err(error) = self.client.write(batch).await else { return Ok(()) };
            let ([row], Some(failed)) = (rows, conditions.first()) else { return Err(error) };
            if !self.guard.renew(failed, &error).await? {
                return Err(error);
            }

            match self.admits(&row.input).await? {
                Some(renewed) => conditions = BTreeSet::from([renewed]),
                None => return Ok(()),
            }
        }
    }

    fn puts(&self, rows: &[&Admitted]) -> WriteBatch {
        rows.iter().fold(WriteBatch::new(), |batch, Admitted { input, .. }| {
            let batch = if input.if_absent { batch.if_absent(&input.key) } else { batch };
            let ttl_ms = input.ttl.map(|ttl| ttl.ttl_ms(wall_ms()));
            SavedRow::new(input.key.clone(), input.value.clone(), ttl_ms).put(batch)
        })
    }
}

impl Destination for Namespace<'_> {
    fn partition_of(&self, key: &[u8]) -> Option<PartitionId> {
        let internal = key::internal(self.client.namespace_id(), key);
        self.client.map().lookup(&internal).map(|home| home.id)
    }

    /// Repeating a put is harmless, so it is retried even after an ambiguous result.
    async fn write(&self, rows: &[&Admitted]) -> Result<(), Error> {
        self.sent.fetch_add(rows.len() as u64, Ordering::Relaxed);
        match retrying(self.retry_timeout, || self.attempt(rows)).await {
            Err(error) if error.kind() == ErrorKind::ConditionFailed && rows.len() == 1 => {
                self.kept.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
            written => written,
        }
    }
}

/// Repeats an attempt during an outage, for up to `timeout`.
pub async fn retrying<T, F: Future<Output = Result<T, Error>>>(
    timeout: Duration,
    attempt: impl Fn() -> F,
) -> Result<T, Error> {
    let since = Instant::now();
    loop {
        match attempt().await {
            Err(error) if is_outage(&error) && since.elapsed() < timeout => {}
            ended => return ended,
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// This is narrower than `Error::is_transient`, so that a storage fault is reported immediately.
fn is_outage(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::Ambiguous | ErrorKind::Session
    )
}

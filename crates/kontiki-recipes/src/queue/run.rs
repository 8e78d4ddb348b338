//! One attempt at a job, and the write that completes the job or records its failure.
//!
//! **Invariant:** every write is conditional on the worker still holding its claim on the job's lane (queue shard), and on the
//! job's version. Writes are therefore safe to retry, and only one of them can complete the job.

use std::time::Duration;

use kontiki_client::{Client, WriteBatch, backoff};
use kontiki_types::{Error, ErrorKind, Version};

use super::stored::{Keys, Stored};
use crate::calls::retry_transient;

const PAUSE_FIRST: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Returns a job's backoff after the given number of failures.
pub(super) fn pause(failures: u32) -> Duration {
    backoff(PAUSE_FIRST, PAUSE_MAX, failures.saturating_sub(1))
}

/// Returns the error for a worker that has lost its claims on the queue's lanes (shards).
pub(super) fn lanes_lost(why: &str) -> Error {
    Error::new(ErrorKind::LeaseEnded, format!("the worker has lost its lanes: {why}"))
}

/// One attempt at a job, tied to one version of the worker's claim on the job's lane.
pub(super) struct Run {
    pub(super) client: Client,
    pub(super) keys: Keys,
    pub(super) attempts: u32,
    pub(super) lane: usize,
    pub(super) claim: Version,
    pub(super) stored: Stored,
}

impl Run {
    /// Writes the result of the attempt. Returns the job if it is still queued for a retry.
    pub(super) async fn settle(&self, result: Result<WriteBatch, String>) -> Result<Option<Stored>, Error> {
        let Stored { key, job, .. } = &self.stored;
        let error = match result {
            Ok(batch) => match self.write(WriteBatch::new().delete(key.clone()).and(batch)).await {
                Ok(()) => return Ok(None),
                Err(refusal) => refusal.to_string(),
            },
            Err(error) => error,
        };

        let value = self.stored.failed(&error);
        let is_dead = job.failures.saturating_add(1) >= self.attempts;
        let count = if is_dead {
            WriteBatch::new().delete(key.clone()).put(self.keys.dead_letter(job.number), value)
        } else {
            WriteBatch::new().put(key.clone(), value)
        };

        match self.write(count).await {
            Ok(()) => tracing::warn!(number = %job.number, is_dead, error, "a job has failed"),
            // There are two possible causes. An earlier attempt to record this failure or to complete the job was applied, but
            // its response was lost. Or the worker has lost its claim on the lane.
            Err(refusal) if refusal.kind() == ErrorKind::ConditionFailed => {}
            Err(refusal) => return Err(refusal),
        }
        self.read_again().await
    }

    async fn write(&self, changes: WriteBatch) -> Result<(), Error> {
        let guard = WriteBatch::new().if_version(self.keys.claim(self.lane), self.claim);
        let guarded = guard.if_version(self.stored.key.clone(), self.stored.version).and(changes);
        retry_transient(|| self.client.write(guarded.clone())).await.map(drop)
    }

    async fn read_again(&self) -> Result<Option<Stored>, Error> {
        let row = retry_transient(|| self.client.get(self.stored.key.clone())).await?;
        let claim = retry_transient(|| self.client.get(self.keys.claim(self.lane))).await?;
        if claim.is_none_or(|claim| claim.version != self.claim) {
            return Err(lanes_lost("a claim has ended while its job ran"));
        }
        row.map(|row| Stored::read(self.lane, &row)).transpose()
    }
}

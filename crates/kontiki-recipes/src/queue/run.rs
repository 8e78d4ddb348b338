//! One attempt at a job, and the write that completes the job or records its failure.
//!
//! **Invariant:** every write is conditional on the worker's lease, and on the job's version. Writes are therefore safe to retry,
//! and only one of them can complete the job. A worker that still has its lease has either the claim on the job's lane (queue
//! shard), or a claim on the job itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use kontiki_client::{Client, WriteBatch, backoff};
use kontiki_types::{Error, ErrorKind};

use super::job::{Attempt, Job};
use super::stored::{Keys, Stored, lane_in};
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

/// One attempt at a job.
pub(super) struct Run<'a> {
    client: &'a Client,
    keys: &'a Keys,
    stored: Stored,
    attempt: Arc<Attempt>,
}

impl<'a> Run<'a> {
    pub(super) fn new(client: &'a Client, keys: &'a Keys, worker_key: Bytes, stored: Stored) -> Self {
        let attempt = Attempt {
            namespace: client.namespace_id(),
            worker_key,
            key: stored.key.clone(),
            version: stored.version,
            is_in_transaction: AtomicBool::new(false),
        };
        Self { client, keys, stored, attempt: Arc::new(attempt) }
    }

    /// Returns the job for the application.
    pub(super) fn job(&self) -> Job {
        Job { attempt: Some(Arc::clone(&self.attempt)), ..self.stored.job.clone() }
    }

    /// Writes the result of the attempt. Returns the number of the job's failures if it is still queued for a retry.
    pub(super) async fn settle(&self, result: Result<WriteBatch, String>, attempts: u32) -> Result<Option<u32>, Error> {
        let Stored { key, job, .. } = &self.stored;
        if self.attempt.is_in_transaction.load(Relaxed) && self.read_again().await?.is_none() {
            if result.is_ok_and(|batch| !batch.is_empty()) {
                let number = job.number;
                tracing::error!(%number, "a transaction has completed a job, so its batch is discarded; pass it to `tx.also`");
            }
            return Ok(None);
        }

        let error = match result {
            Ok(batch) => match self.write(WriteBatch::new().delete(key.clone()).and(batch)).await {
                Ok(()) => return Ok(None),
                Err(refusal) => refusal.to_string(),
            },
            Err(error) => error,
        };

        let value = self.stored.failed(&error);
        let is_dead = job.failures.saturating_add(1) >= attempts;
        let count = if is_dead {
            WriteBatch::new().delete(key.clone()).put(self.keys.dead_letter(job.number), value)
        } else {
            WriteBatch::new().put(key.clone(), value)
        };

        match self.write(count).await {
            Ok(()) => tracing::warn!(number = %job.number, is_dead, error, "a job has failed"),
            // There are two possible causes. An earlier attempt to record this failure or to complete the job was applied, but
            // its response was lost. Or the worker has lost its lease.
            Err(refusal) if refusal.kind() == ErrorKind::ConditionFailed => {}
            Err(refusal) => return Err(refusal),
        }
        self.read_again().await
    }

    async fn write(&self, changes: WriteBatch) -> Result<(), Error> {
        let guarded = self.attempt.guard().and(changes);
        retry_transient(|| self.client.write(guarded.clone())).await.map(drop)
    }

    /// Returns the number of the job's failures, or `None` if the job is no longer queued.
    async fn read_again(&self) -> Result<Option<u32>, Error> {
        let Some(row) = retry_transient(|| self.client.get(self.stored.key.clone())).await? else { return Ok(None) };
        if retry_transient(|| self.client.get(self.attempt.worker_key.clone())).await?.is_none() {
            return Err(lanes_lost("its lease has ended while a job ran"));
        }
        Ok(Some(Stored::read(lane_in(self.stored.job.number), &row)?.job.failures))
    }
}

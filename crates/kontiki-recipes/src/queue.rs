//! A durable job queue. Each job completes exactly once. A job has an order key, like a message group id, and jobs with the same
//! order key run in FIFO order. The order keys are hashed into shards, called lanes, which workers claim.
//!
//! ```text
//!   worker       a worker's main loop under one lease: claims lanes (shards of the queue), reads them, runs jobs
//!   scheduler    which lanes the worker holds, and what it reads and runs next
//!   delayed      pushes jobs with a delay, and moves them into their lanes when they are due
//!   assignment   the set of workers, their current claims, and the intended assignment of lanes
//!   run          one attempt at a job, and the write that completes it
//!   lane         the jobs of one lane in memory, and which of them may run
//!   stored       keys and values
//!   job          a job as the application sees it
//! ```

mod assignment;
mod delayed;
mod job;
mod lane;
mod run;
mod scheduler;
mod stored;
mod worker;

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind, Reject, Row};
use tokio::time::sleep;

pub use self::job::{Job, JobError};
use self::stored::{Keys, Stored, lane_of, number_of};
use self::worker::Worker;
use crate::calls::RETRY_AFTER;

/// A durable job queue. Each job completes exactly once. Jobs that were pushed with the same order key (a message group id) run
/// one at a time, in FIFO order.
///
/// ```no_run
/// # async fn send(_: &[u8], _: u128) -> std::io::Result<String> { Ok(String::new()) }
/// # async fn example(client: kontiki_client::Client) -> Result<(), kontiki_types::Error> {
/// use kontiki_client::WriteBatch;
/// use kontiki_recipes::Queue;
///
/// let mail = Queue::new(&client, "mail");
/// mail.push("customer-7", "Welcome").await?;
/// mail.work(16, async |job| {
///     let receipt = send(&job.body, job.number).await?; // After an error the job runs again.
///     Ok(WriteBatch::new().put(format!("sent/{}", job.number), receipt)) // Commits once, with the job's completion.
/// })
/// .await
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Queue {
    client: Client,
    name: Bytes,
    ttl: Duration,
    attempts: u32,
}

/// A job that has used up all its attempts. It is kept until its key is deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The key under which the dead letter is stored.
    pub key: Bytes,
    /// The job.
    pub job: Job,
    /// The first 1024 bytes of the job's last error message.
    pub error: String,
}

impl Queue {
    /// Creates a handle for the named queue, whose keys are stored under `NAME/.queue/`. The name must be 1 to 1024 bytes
    /// long and must not contain `/.queue`.
    pub fn new(client: &Client, name: impl AsRef<[u8]>) -> Self {
        Self { client: client.clone(), name: Bytes::copy_from_slice(name.as_ref()), ttl: Duration::from_secs(10), attempts: 10 }
    }

    /// Sets how long an unresponsive worker keeps its jobs. The minimum is 500 ms, and the default is 10 s.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Sets the number of failures after which a job becomes a dead letter. The minimum is 1, and the default is 10.
    #[must_use]
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts, ..self }
    }

    /// Adds a job after all existing jobs with the same order key, and returns its number. The order key may be at most
    /// 1024 bytes long, and the body at most 1020 KiB.
    ///
    /// The call can fail like any write. After `ErrorKind::Ambiguous`, the job may have been added.
    pub async fn push(&self, order_key: impl AsRef<[u8]>, body: impl AsRef<[u8]>) -> Result<u128, Error> {
        let lane = lane_of(order_key.as_ref());
        let written = self.client.write(self.pushing(order_key, body)?).await?;
        Ok(number_of(lane, written.version, 0))
    }

    /// Returns the batch that [`Queue::push`] would write. Combine it with other writes using `WriteBatch::and`, or return
    /// it from a job.
    pub fn pushing(&self, order_key: impl AsRef<[u8]>, body: impl AsRef<[u8]>) -> Result<WriteBatch, Error> {
        let lane = Keys::of(&self.name)?.lane(lane_of(order_key.as_ref()));
        Ok(WriteBatch::new().append(lane, stored::new_value(order_key.as_ref(), body.as_ref())?))
    }

    /// Adds a job that joins its order key once `delay` has passed, behind the jobs that are queued by then. It gets its number at
    /// that moment. Jobs with equal delays keep their order.
    ///
    /// The delay is measured like a key's TTL, by the cluster's lease clock. The job is therefore never early, whatever wall
    /// clocks do. It is late by about 0.3 s, plus any time for which the cluster was down, and a restore starts the delay again.
    /// The delay may be up to 366 days. One below 500 ms is rounded up to that, unless it is zero.
    ///
    /// Workers of Kontiki 0.1.11 and older leave the job waiting until a newer worker has joined the queue.
    #[doc(alias = "schedule", alias = "delay")]
    pub async fn push_after(&self, delay: Duration, order_key: impl AsRef<[u8]>, body: impl AsRef<[u8]>) -> Result<(), Error> {
        self.client.write(self.pushing_after(delay, order_key, body)?).await.map(drop)
    }

    /// Returns the batch that [`Queue::push_after`] would write. The delay starts when the batch is written.
    pub fn pushing_after(
        &self,
        delay: Duration,
        order_key: impl AsRef<[u8]>,
        body: impl AsRef<[u8]>,
    ) -> Result<WriteBatch, Error> {
        if delay.is_zero() {
            return self.pushing(order_key, body);
        }
        delayed::pushing(&Keys::of(&self.name)?, delay, stored::new_value(order_key.as_ref(), body.as_ref())?)
    }

    /// Runs this worker's share of the jobs in the caller's task, at most `concurrency` at a time. Dropping the future
    /// cancels the running jobs and hands them over to the other workers.
    ///
    /// The batch that `run` returns is written exactly once, atomically with the completion of the job. Any other side
    /// effects of `run` may be repeated, with the same `Job::number`. If `run` fails or panics, or its batch is rejected, the job
    /// is retried after 1 s, 2 s and so on, doubling up to 1 min. Running jobs are cancelled when the worker's lease may have
    /// expired. To change a table exactly once, use [`Job::complete_in`].
    ///
    /// The worker survives outages of the store. It returns only with a permanent error, such as `ErrorKind::Denied`.
    pub async fn work(&self, concurrency: usize, run: impl AsyncFn(Job) -> Result<WriteBatch, JobError>) -> Result<(), Error> {
        let keys = Keys::of(&self.name)?;
        if concurrency == 0 || self.attempts == 0 {
            let why = format!("a worker has concurrency {concurrency} and {} attempts; give 1 or more of each", self.attempts);
            return Err(Reject::invalid(why).into());
        }
        let worker = Worker { client: self.client.clone(), keys, ttl: self.ttl, attempts: self.attempts, concurrency };
        loop {
            let Err(error) = worker.serve(&run).await;
            if !error.is_transient() && !matches!(error.kind(), ErrorKind::LeaseEnded | ErrorKind::Version) {
                return Err(error);
            }
            tracing::warn!(%error, "a worker of a queue restarts");
            sleep(RETRY_AFTER).await;
        }
    }

    /// Returns up to `limit` dead letters, oldest first.
    pub async fn dead_letters(&self, limit: u64) -> Result<Vec<DeadLetter>, Error> {
        let rows: Vec<Row> =
            self.client.scan(ScanOptions::prefix(Keys::of(&self.name)?.dead()).limit(limit)).try_collect().await?;
        rows.iter()
            .map(|row| Stored::read_dead(row).map(|Stored { key, job, error, .. }| DeadLetter { key, job, error }))
            .collect()
    }
}

//! A durable queue: each job ends once, and those of one order key run in turn.
//!
//! ```text
//!   worker   one stay in the crew: claims lanes, reads them, runs jobs
//!   crew     who works, who has claimed which lane, and who should
//!   run      one attempt at a job, and the write that ends it
//!   lane     the jobs of one lane in memory, and which of them may run
//!   stored   keys and values
//! ```

mod crew;
mod lane;
mod run;
mod stored;
mod worker;

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind, Reject, Row};
use tokio::time::sleep;

pub use self::stored::{Job, JobError};
use self::stored::{Keys, Stored, lane_of, number_of};
use self::worker::Worker;
use crate::calls::{AGAIN_AFTER, passes};

/// A durable queue.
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
///     Ok(WriteBatch::new().put(format!("sent/{}", job.number), receipt)) // Written once, with the end of the job.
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

/// A job that has failed too often. It stays until its key is deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// Where it lies.
    pub key: Bytes,
    /// The job.
    pub job: Job,
    /// The first 1024 bytes of its last error.
    pub error: String,
}

impl Queue {
    /// Names a queue. Its keys lie below `NAME/.queue/`; the name has 1 to 1024 bytes, and no `/.queue` in it.
    pub fn new(client: &Client, name: impl AsRef<[u8]>) -> Self {
        Self { client: client.clone(), name: Bytes::copy_from_slice(name.as_ref()), ttl: Duration::from_secs(10), attempts: 10 }
    }

    /// Sets how long a worker that is not heard keeps its jobs: 500 ms or more, 10 s by default.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Sets after how many failures a job becomes a dead letter: 1 or more, 10 by default.
    #[must_use]
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts, ..self }
    }

    /// Adds a job behind all of its order key, and returns its number. The order key has at most 1024 bytes, the body at most
    /// 1020 KiB. Fails as a write does: after `ErrorKind::Ambiguous` the job may be there.
    pub async fn push(&self, order_key: impl AsRef<[u8]>, body: impl AsRef<[u8]>) -> Result<u128, Error> {
        let lane = lane_of(order_key.as_ref());
        let written = self.client.write(self.pushing(order_key, body)?).await?;
        Ok(number_of(lane, written.version, 0))
    }

    /// The write of [`Queue::push`], to be joined with others by `WriteBatch::and` or returned by a job.
    pub fn pushing(&self, order_key: impl AsRef<[u8]>, body: impl AsRef<[u8]>) -> Result<WriteBatch, Error> {
        let lane = Keys::of(&self.name)?.lane(lane_of(order_key.as_ref()));
        Ok(WriteBatch::new().append(lane, stored::new_value(order_key.as_ref(), body.as_ref())?))
    }

    /// Runs this worker's share of the jobs, at most `concurrency` at a time, in the caller's task. Dropping the future stops
    /// them and hands them to the other workers.
    ///
    /// The batch that `run` returns is written once, with the end of the job. What `run` does elsewhere may happen again, under
    /// the same `Job::number`. After an error of `run` or a refusal of its batch the job runs again after 1 s, 2 s, ... 1 min.
    /// Jobs are dropped midway when the worker's lease is in doubt.
    ///
    /// Outlasts outages of the store, and returns only with an error that will not pass, such as `ErrorKind::Denied`.
    pub async fn work(&self, concurrency: usize, run: impl AsyncFn(Job) -> Result<WriteBatch, JobError>) -> Result<(), Error> {
        let keys = Keys::of(&self.name)?;
        if concurrency == 0 || self.attempts == 0 {
            let why = format!("a worker has concurrency {concurrency} and {} attempts; give 1 or more of each", self.attempts);
            return Err(Reject::invalid(why).into());
        }
        let worker = Worker { client: self.client.clone(), keys, ttl: self.ttl, attempts: self.attempts, concurrency };
        loop {
            let Err(error) = worker.stay(&run).await;
            if !passes(&error) && !matches!(error.kind(), ErrorKind::LeaseEnded | ErrorKind::Version) {
                return Err(error);
            }
            tracing::warn!(%error, "a worker of a queue begins anew");
            sleep(AGAIN_AFTER).await;
        }
    }

    /// Reads the oldest dead letters, at most `limit`.
    pub async fn dead_letters(&self, limit: u64) -> Result<Vec<DeadLetter>, Error> {
        let rows: Vec<Row> =
            self.client.scan(ScanOptions::prefix(Keys::of(&self.name)?.dead()).limit(limit)).try_collect().await?;
        rows.iter()
            .map(|row| Stored::read_dead(row).map(|Stored { key, job, error, .. }| DeadLetter { key, job, error }))
            .collect()
    }
}

//! A job, as the application sees it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32};

use bytes::Bytes;
use kontiki_client::toolkit::TransactionExt as _;
use kontiki_client::{Transaction, WriteBatch};
use kontiki_types::{Error, NamespaceId, Reject};

/// The error with which a job fails.
pub type JobError = Box<dyn std::error::Error + Send + Sync>;

/// A job, as it is passed to a worker.
#[derive(Clone)]
#[non_exhaustive]
pub struct Job {
    /// The job's id, which its push has returned. It is unique within the queue, stays the same
    /// across attempts, and increases with each push for one order key.
    pub number: u128,
    /// The order key. Jobs with the same order key run one at a time, in the order of their due
    /// times.
    pub order_key: Bytes,
    /// The payload that was pushed.
    pub body: Bytes,
    /// The number of failed attempts so far. An attempt whose worker crashed or lost its lease
    /// counts too.
    pub failures: u32,
    /// Present in a job that a worker runs.
    pub(super) attempt: Option<Arc<Attempt>>,
}

impl Job {
    /// Completes the job when the transaction commits, so that the transaction is applied exactly
    /// once. Use it to change a table with indexes or a version, or to write something that depends
    /// on a read.
    ///
    /// Make the transaction the job's last step, and return an empty batch. A cancelled attempt or
    /// an ambiguous commit would skip any later step, so push those as jobs in the transaction. If
    /// the transaction does not commit, the job's result counts as usual. Pass on the transaction's
    /// error, even `ErrorKind::Ambiguous`: the job runs again only if the commit was not applied.
    ///
    /// A job that fails after the commit, or returns another batch, leaves a dead letter that holds
    /// back nothing. After `Queue::retry`, the job runs again from its start. Its transaction then
    /// succeeds without writing anything, and the job's result counts.
    ///
    /// The transaction fails with `ErrorKind::ConditionFailed` if the job is already complete, or
    /// its worker has lost it. This call fails with `Invalid` for a job from a list, and for a
    /// transaction in another namespace.
    ///
    /// ```no_run
    /// # use kontiki_client::{Client, WriteBatch};
    /// # use kontiki_recipes::{Queue, Table};
    /// # async fn example(client: Client, visits: Table<u64, u64>) -> Result<(), kontiki_types::Error> {
    /// let queue = Queue::new(&client, "visits");
    /// let work = queue.work(16, async |job| {
    ///     let counted = client.transact(async |tx| {
    ///         let old = visits.get_in(tx, &7).await?.unwrap_or(0);
    ///         visits.put_in(tx, &7, &(old + 1)).await?;
    ///         job.complete_in(tx)
    ///     });
    ///     counted.await?;
    ///     Ok(WriteBatch::new())
    /// });
    /// work.await
    /// # }
    /// ```
    #[doc(alias = "ack")]
    pub fn complete_in(&self, tx: &mut Transaction) -> Result<(), Error> {
        let invalid =
            |why: String| Error::from(Reject::invalid(format!("job {} {why}", self.number)));
        let Some(attempt) = &self.attempt else {
            return Err(invalid(
                "is a dead letter or from a list, and cannot be completed; cancel it instead"
                    .to_owned(),
            ));
        };
        let own = attempt.namespace;
        let other = tx.namespace_id();
        if own != other {
            return Err(invalid(format!(
                "is in {own}, but the transaction is in {other}; use the same client for both"
            )));
        }

        match &attempt.completion {
            Some(completion) => {
                let is_acknowledged = Arc::clone(&attempt.is_acknowledged);
                tx.count_commit_in(Arc::clone(&attempt.commits), is_acknowledged);
                tx.also(completion.clone());
            }
            None => tx.discard_writes(),
        }
        Ok(())
    }
}

impl PartialEq for Job {
    fn eq(&self, other: &Self) -> bool {
        let Self { number, order_key, body, failures, attempt: _ } = self;
        (number, order_key, body, failures)
            == (&other.number, &other.order_key, &other.body, &other.failures)
    }
}

impl Eq for Job {}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job")
            .field("number", &self.number)
            .field("order_key", &self.order_key)
            .field("body", &self.body)
            .field("failures", &self.failures)
            .finish()
    }
}

/// What identifies one attempt at a job.
pub(super) struct Attempt {
    pub(super) namespace: NamespaceId,
    /// The conditional write that completes the job, unless its transaction has committed in an
    /// earlier attempt.
    pub(super) completion: Option<WriteBatch>,
    /// The number of the application's commits that may have completed the job.
    pub(super) commits: Arc<AtomicI32>,
    /// Whether the application has learned that one of them has.
    pub(super) is_acknowledged: Arc<AtomicBool>,
}

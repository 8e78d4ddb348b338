//! One attempt at a job, and the write that completes the job or records its failure.
//!
//! **Invariant:** every write is conditional on the worker's lease, and on the version with which the start was recorded. Writes are
//! therefore safe to retry, and only one of them can end the attempt.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use kontiki_client::WriteBatch;
use kontiki_types::{Error, ErrorKind};
use tokio::time::timeout;

use super::context::Context;
use super::crew::lease_lost;
use super::io;
use super::job::{Attempt, Job, JobError, JobFailure, RETURNED_TOO_LATE};
use super::plan::Started;
use super::stored::Stored;
use crate::calls::retry_transient;
use crate::panics;

/// A batch that cannot be written for this long fails its attempt, for example because one of its partitions stays down.
const COMPLETE_WITHIN: Duration = Duration::from_secs(60);

/// Runs a job whose start is recorded, and stores the result. Returns its order key.
pub(super) async fn run(
    context: &Context<'_>,
    started: Started<'_>,
    handler: &impl AsyncFn(Job) -> Result<WriteBatch, JobError>,
) -> Result<Bytes, Error> {
    let stored = &started.stored;
    let completion = stored.unchanged().delete(stored.key.clone());
    let attempt = Arc::new(Attempt {
        namespace: context.client.namespace_id(),
        completion: context.guarded(completion.clone()),
        is_in_transaction: AtomicBool::new(false),
    });
    let job = Job { attempt: Some(Arc::clone(&attempt)), ..stored.job.clone() };

    let limit = context.policy.timeout;
    let handled = async {
        let timed_out = |_| JobFailure::plain(format!("the job was cancelled at its timeout of {limit:?}"));
        timeout(limit, handler(job)).await.map_err(timed_out)?.map_err(JobFailure::of)
    };
    let result = AssertUnwindSafe(handled).catch_unwind().await;
    let result = result.unwrap_or_else(|panic| Err(JobFailure::plain(panics::describe(panic))));
    settle(context, stored.clone(), completion, attempt.is_in_transaction.load(Relaxed), result).boxed().await?;
    Ok(stored.job.order_key.clone())
}

async fn settle(
    context: &Context<'_>,
    stored: Stored,
    completion: WriteBatch,
    is_in_transaction: bool,
    result: Result<WriteBatch, JobFailure>,
) -> Result<(), Error> {
    if is_in_transaction && !is_still_running(context, &stored).await? {
        context.reporter.completed();
        let has_batch = result.is_ok_and(|batch| !batch.is_empty());
        return if has_batch { keep_as_evidence(context, stored).await } else { Ok(()) };
    }

    let failure = match result {
        Err(failure) => failure,
        Ok(batch) => match timeout(COMPLETE_WITHIN, complete(context, &stored, completion, batch)).await {
            Ok(Ok(())) => {
                context.reporter.completed();
                return Ok(());
            }
            Ok(Err(refusal)) => JobFailure::plain(refusal.to_string()),
            Err(_) => JobFailure::plain(format!("the batch of the job could not be written within {COMPLETE_WITHIN:?}")),
        },
    };

    let (batch, failed) = context.policy.fail(context.keys, Stored { losses: 0, ..stored.clone() }, failure);
    match io::write_when_room(context.client, context.guarded(batch)).await {
        Ok(version) => context.clock.observe(version),
        Err(refusal) if refusal.error.kind() != ErrorKind::ConditionFailed => return Err(refusal.error),
        Err(_) if is_still_running(context, &stored).await? => return Err(lease_lost("the result of a job was refused")),
        Err(refusal) if refusal.may_have_applied => {}
        // The job was cancelled, or completed by a write whose response was lost.
        Err(_) => return Ok(()),
    }
    context.report(&failed);
    Ok(())
}

async fn complete(context: &Context<'_>, stored: &Stored, completion: WriteBatch, batch: WriteBatch) -> Result<(), Error> {
    // The application's batches are never combined, because the conditions of one would not see the writes of another.
    if batch == WriteBatch::new() && context.completions.write(completion.clone(), 2 * stored.key.len()).await.is_ok() {
        return Ok(());
    }
    io::write(context.client, context.guarded(completion.and(batch))).await.map(drop).map_err(|refusal| refusal.error)
}

/// Returns whether the job's row still records this worker's attempt.
async fn is_still_running(context: &Context<'_>, stored: &Stored) -> Result<bool, Error> {
    let row = retry_transient(|| context.client.get(stored.key.clone())).await?;
    row.map_or(Ok(false), |row| Ok(Stored::read(context.keys, &row)?.state == stored.state))
}

/// Stores a dead letter for a completed job whose batch can no longer be applied with its completion. It holds back nothing.
async fn keep_as_evidence(context: &Context<'_>, stored: Stored) -> Result<(), Error> {
    let number = stored.job.number;
    let value = Stored { error: RETURNED_TOO_LATE.to_owned(), ..stored.clone() }.dead_value();
    // If the row exists, the attempt was taken from this worker, and the transaction has not committed.
    let letter = WriteBatch::new().if_absent(stored.key).put(context.keys.dead_letter(number), value);
    match io::write_when_room(context.client, letter).await {
        Ok(_) => context.reporter.failed(number, RETURNED_TOO_LATE, true),
        Err(refusal) if refusal.error.kind() == ErrorKind::ConditionFailed => {}
        Err(refusal) => return Err(refusal.error),
    }
    Ok(())
}

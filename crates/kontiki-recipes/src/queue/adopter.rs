//! Takes over a queue from the workers of Kontiki 0.1.12 and older, and adopts the delayed jobs that they, their producers and their
//! backups leave. Their other jobs and their dead letters are already in today's format.
//!
//! An old worker does not see filed jobs, and would overtake them. So the old workers serve all lanes until the last of them has
//! left. A new worker then takes their claims on the lanes for good, and one that returns gets no job.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_client::{Lease, ScanOptions, WatchOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind};
use tokio::time::sleep;

use super::context::Context;
use super::io;
use super::stored::{self, Keys, LANES, Schedule, Slot, Stored, lane_of};
use crate::calls::RETRY_AFTER;
use crate::mirror::{Rows, next_update};

/// The holder that a claim names after the takeover.
const TAKEN_OVER: &str = "taken over";
const PAGE_ROWS: u32 = 512;
/// Each job may be in another partition, and a write may span 64.
const WRITE_JOBS_MAX: usize = 48;
const RESTART_AFTER: Duration = Duration::from_secs(1);

/// How far a queue has been taken over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Takeover {
    /// Old workers serve the queue.
    Waits,
    Ready,
    Done,
}

fn claim(keys: &Keys, lane: usize) -> Bytes {
    keys.below(&format!("crew/lane/{lane:02}"))
}

impl Takeover {
    pub(super) fn of(keys: &Keys, crew: &Rows) -> Self {
        let holders: Vec<_> = (0..LANES).filter_map(|lane| crew.get(&claim(keys, lane))).map(|(holder, _)| holder).collect();
        let workers = keys.below("crew/worker/");
        if holders.iter().any(|holder| *holder != TAKEN_OVER) {
            Self::Waits
        } else if holders.len() == LANES {
            Self::Done
        } else if crew.keys().any(|key| key.starts_with(&workers)) {
            Self::Waits
        } else {
            Self::Ready
        }
    }
}

/// Claims the lanes that are free in `crew`. The worker learns the outcome from its watch.
pub(super) async fn take_over(context: &Context<'_>, lease: Lease, crew: Rows) -> Result<(), Error> {
    let free: Vec<_> = (0..LANES).map(|lane| claim(context.keys, lane)).filter(|claim| !crew.contains_key(claim)).collect();
    let are_free = free.iter().cloned().fold(WriteBatch::new(), WriteBatch::if_absent);
    let for_good = free.iter().fold(are_free.clone(), |batch, claim| batch.put(claim.clone(), TAKEN_OVER));

    let mut written = context.client.write(for_good).await;
    if written.as_ref().is_err_and(|error| error.kind() == ErrorKind::QuotaExceeded) {
        // A full namespace accepts only leased claims.
        let leased = free.into_iter().fold(are_free, |batch, claim| batch.put_with(&lease, claim, TAKEN_OVER));
        written = context.client.write(leased).await;
    }
    match written {
        Err(error) if !error.is_transient() && error.kind() != ErrorKind::ConditionFailed => return Err(error),
        _ => sleep(RETRY_AFTER).await,
    }
    Ok(())
}

/// Adopts delayed jobs until it finds a key that is no job. No other error may stop the worker's running jobs.
pub(super) async fn adopt_delayed(context: &Context<'_>) -> Error {
    loop {
        let Err(error) = follow(context).await;
        match error.kind() {
            ErrorKind::Invalid => return error,
            ErrorKind::ConditionFailed => {}
            _ => tracing::warn!(queue = context.reporter.queue, %error, "a worker cannot adopt delayed jobs, and tries again"),
        }
        sleep(RESTART_AFTER).await;
    }
}

async fn follow(context: &Context<'_>) -> Result<Infallible, Error> {
    // Unordered: the events only cause a scan.
    let pushes = WatchOptions::prefix(context.keys.old_delayed()).keys_only().without_deletes().newest_only().unordered();
    let mut pushes = context.client.watch(pushes);
    next_update(&mut pushes).await?;
    loop {
        adopt_all(context).await?;
        while next_update(&mut pushes).await?.events.is_empty() {}
    }
}

/// Pushes each job again with its due time. One that is overdue joins the end of its order key, as it would have.
async fn adopt_all(context: &Context<'_>) -> Result<(), Error> {
    let Context { client, keys, .. } = *context;
    // One scan reads one version. With several, a job that is pushed meanwhile could be adopted before its predecessor.
    let mut pages = client.scan_pages(ScanOptions::prefix(keys.old_delayed()).page(PAGE_ROWS, io::READ_BYTES_MAX));
    while let Some(page) = pages.try_next().await? {
        let mut jobs = Vec::new();
        for row in &page.rows {
            if let Slot::OldDelayed { timer, .. } = keys.slot(&row.key)? {
                jobs.push((Stored::read(keys, row)?, timer));
            }
        }
        jobs.sort_by_key(|(stored, _)| stored.due_ms);

        // A timer goes only with its job, because an old worker promotes a job that has none.
        for jobs in jobs.chunks(WRITE_JOBS_MAX) {
            let mut batch = WriteBatch::new();
            for (stored, timer) in jobs {
                let order_key = &stored.job.order_key;
                let value = stored::new_value(Some(Schedule { delay_ms: 0, at_ms: stored.due_ms }), order_key, &stored.job.body)?;
                let taken = stored.unchanged().delete(stored.key.clone()).delete(timer.clone());
                batch = batch.and(taken.append(keys.inbox(lane_of(order_key), true), value));
            }
            client.write(batch).await?;
        }
    }
    Ok(())
}

//! Slowly walks over the lines, and repairs what a change by hand or a partial import has left: a
//! line without a hint, or one that is held back by a dead letter that is gone. It also reports the
//! waits of jobs that no step looks at, because others are ahead of them.

use bytes::Bytes;
use kontiki_client::{ScanOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind, key};
use tokio::time::sleep;

use super::context::Context;
use super::report::TICK;
use super::stored::{LANES, LINES, NEVER, PUSHED, Slot, Stored};
use super::{clock, io, run};

/// The rows of one page. A worker reads one for each of its reports.
const PAGE_ROWS: usize = 256;

/// Keeps the worker's clock up to date while the queue has jobs, and sweeps while the worker serves
/// the first lane. A failure only postpones both.
pub(super) async fn run(context: &Context<'_>) -> Result<(), Error> {
    // Workers begin in different lanes, so that frequent deploys leave none unswept.
    let mut from =
        context.keys.in_lane(crc32fast::hash(context.id.as_bytes()) as usize % LANES, LINES, &[]);
    loop {
        match sweep(context, from.clone()).await {
            Ok(next) => from = next,
            Err(error) if error.kind() == ErrorKind::Undecodable => {
                run::set_aside(context, error).await?
            }
            Err(error) => {
                tracing::debug!(
                    queue = context.reporter.queue,
                    %error,
                    "a worker postpones its sweep"
                )
            }
        }
        sleep(TICK).await;
    }
}

/// Checks one page. Returns the key at which the next one starts, which is never in the middle of a
/// line.
async fn sweep(context: &Context<'_>, from: Bytes) -> Result<Bytes, Error> {
    let Context { client, keys, .. } = context;
    let jobs = keys.below("jobs/");
    let sweeps = context.serves(0);
    let page = ScanOptions::range(from.clone(), key::prefix_end(&jobs));
    let (rows, is_cut) = io::first_rows(client, page, if sweeps { PAGE_ROWS } else { 1 }).await?;
    if rows.is_empty() {
        return Ok(jobs);
    }

    context.clock.observe(clock::read(client, &jobs).await?);
    if !sweeps {
        return Ok(from);
    }

    let mut next = jobs.clone();
    for row in &rows {
        match (keys.slot(&row.key), keys.lane_at(&row.key)) {
            (Ok(Slot::Filed { order_key, place }), _) => {
                context.reporter.waited_since(place.due_ms, &context.clock);
                if row.key >= next {
                    repair(context, &Stored::read(keys, row)?).await?;
                }
                next = key::prefix_end(&keys.line(&order_key));
            }
            (Ok(Slot::Hint { .. } | Slot::Inbox { .. }), Some((lane, _))) => {
                next = key::prefix_end(&keys.in_lane(lane, PUSHED, &[]))
            }
            _ => next = key::successor(&row.key),
        }
    }
    Ok(if is_cut { next } else { jobs })
}

/// Has the first job of a line looked at if it is due, and removes it if it stands in for a dead
/// letter that is gone.
async fn repair(context: &Context<'_>, first: &Stored) -> Result<(), Error> {
    let Context { client, keys, clock, .. } = context;
    let hint = WriteBatch::new().put(keys.hint(0, &first.job.order_key), "");
    let letter = keys.dead_letter(first.job.number);
    if first.pause_ms == NEVER
        && client.scan(ScanOptions::prefix(letter.clone()).keys_only()).fetch().await?.is_empty()
    {
        client.write(hint.and(first.removal()).if_absent(letter)).await?;
    } else if first.due_ms() < clock.now_ms() {
        client.write(hint).await?;
    }
    Ok(())
}

//! Slowly walks over the filed jobs, and repairs what a change by hand or a partial import has left: an order key without a hint, or
//! one that is held back by a dead letter that is gone. It also reports the waits of jobs that no step looks at, because others are
//! ahead of them.

use std::time::Duration;

use bytes::Bytes;
use kontiki_client::{ScanOptions, WriteBatch};
use kontiki_types::{Error, key};

use super::context::Context;
use super::io;
use super::stored::{Slot, State, Stored};

/// The rows of one page. A worker reads one for each of its reports.
const PAGE_ROWS: usize = 256;

/// Checks one page. Returns the key at which the next one starts, which is never in the middle of an order key's jobs.
pub(super) async fn sweep(context: &Context<'_>, from: Bytes) -> Result<Bytes, Error> {
    let Context { client, keys, .. } = *context;
    let (rows, is_cut) = io::first_rows(client, ScanOptions::range(from, key::prefix_end(&keys.jobs())), PAGE_ROWS).await?;

    let mut firsts = Vec::<Stored>::new();
    let mut next = keys.jobs();
    for row in &rows {
        let (Some(lane), Ok(slot)) = (keys.lane_at(&row.key), keys.slot(&row.key)) else {
            next = key::successor(&row.key);
            continue;
        };
        next = match slot {
            Slot::Filed { order_key, place } => {
                if place.due_ms > 0 {
                    context.reporter.waited(Duration::from_millis(context.clock.now_ms().saturating_sub(place.due_ms)));
                }
                if firsts.last().is_none_or(|first| first.job.order_key != order_key) {
                    firsts.push(Stored::read(keys, row)?);
                }
                key::prefix_end(&keys.line(&order_key))
            }
            Slot::Hint { .. } => key::prefix_end(&keys.hints(lane)),
            _ => key::prefix_end(&keys.inbox(lane, false)),
        };
    }

    // A needless hint does no harm, so the rows need not be read at one version.
    let (blocking, others): (Vec<_>, Vec<_>) = firsts.into_iter().partition(|first| first.state == State::Blocking);
    let evidence = others.iter().map(|first| match &first.state {
        State::Running { worker } => keys.member(worker),
        _ => keys.hint(first.due_ms, &first.job.order_key),
    });
    let evidence: Vec<_> = evidence.collect();
    let found = client.get_many(evidence).await?;
    let mut repairs = WriteBatch::new();
    for (first, _) in others.iter().zip(found).filter(|(_, found)| found.is_none()) {
        repairs = repairs.put(keys.hint(0, &first.job.order_key), "");
    }

    // Dead letters may be large, so only their keys are read.
    let letter = |first: &Stored| keys.dead_letter(first.job.number);
    for first in blocking {
        if io::first_rows(client, ScanOptions::prefix(letter(&first)).keys_only(), 1).await?.0.is_empty() {
            let release = first.unchanged().if_absent(letter(&first)).delete(first.key.clone());
            repairs = repairs.and(release).put(keys.hint(0, &first.job.order_key), "");
        }
    }

    if !repairs.is_empty() {
        client.write(repairs).await?;
    }
    Ok(if is_cut { next } else { keys.jobs() })
}

//! Jepsen's paused holder. A holder of the lock is sometimes paused for longer than the TTL,
//! together with its renewals and connections, and then writes as if nothing had happened. It
//! appends its fencing token to a list of keys (a log) in a random partition, so that the checker
//! also learns of the writes whose outcome is unknown.

use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_recipes::Held;
use kontiki_scenarios::{Actor, World as _, text};
use kontiki_types::{Error, ErrorKind, Row};
use tokio::time::sleep;

use super::{AFTER_ERROR, Case};

pub(super) const PAUSES: &str = "holders paused past their TTL";
pub(super) const REFUSED: &str = "of them refused afterwards";

pub(super) const TTL_MS: u64 = 1_500;
const PAUSE: Duration = Duration::from_millis(TTL_MS + 1_000);

pub(super) async fn test_holder(case: &Case, actor: &mut Actor, held: &Held) {
    // The logs show whether the write was applied.
    let _ = append(actor, held).await;

    if (case.counted(PAUSES) == 0 || actor.dice.chance(1, 5)) && !case.is_stopping() {
        case.count(PAUSES, 1);
        std::thread::sleep(PAUSE);
        // The write may still succeed, because a lease's TTL does not count down while its
        // partition has no leader.
        let written = append(actor, held).await;
        let is_refused = written.is_err_and(|error| error.kind() == ErrorKind::ConditionFailed);
        case.count(REFUSED, is_refused.into());
    }
}

fn log(area: &str) -> String {
    format!("{area}log/")
}

async fn append(actor: &mut Actor, held: &Held) -> Result<(), Error> {
    let write = WriteBatch::new().guard(held).append(log(&actor.area()), held.number().to_string());
    actor.client.write(write).await.map(drop)
}

/// Adds the fencing tokens in the logs to the guarded writes.
pub(super) async fn read_logs(case: &Case, client: &Client) {
    for area in &case.setting().areas {
        let rows: Vec<Row> = loop {
            match client.scan(ScanOptions::prefix(log(area))).try_collect().await {
                Ok(rows) => break rows,
                Err(_) => sleep(AFTER_ERROR).await,
            }
        };
        let write = |row: &Row| (row.version.0, text(&row.value).parse().unwrap_or(0));
        case.seen().turns.guarded.extend(rows.iter().map(write));
    }
}

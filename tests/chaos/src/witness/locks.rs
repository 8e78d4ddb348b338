//! Candidates that compete for one lock. The holder appends its fencing token to lists of keys
//! (logs) in random partitions, with writes that are conditional on holding the lock. Sometimes the
//! holder is paused for longer than the lock's TTL, together with its renewals and connections, and
//! then writes as if nothing had happened. This is Jepsen's paused holder scenario. In version
//! order, the tokens in the logs must never decrease.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_recipes::{Held, Lock};
use kontiki_types::{Error, ErrorKind, Row};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::{AFTER_ERROR, Case};
use crate::dice::Dice;

pub(super) const PROMISE: &str = "Guarded writes never go back to an earlier holder of a lock";
pub(super) const COUNTED: &[&str] = &[WRITES, PAUSES, REFUSED, HOLDERS];
const HOLDERS: &str = "holders";
const WRITES: &str = "guarded writes";
const PAUSES: &str = "holders paused past their TTL";
const REFUSED: &str = "of them refused afterwards";

const NAME: &str = "ak/lock";
const TTL: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_secs(2);
const WRITE_EVERY: Duration = Duration::from_millis(100);

/// Starts a candidate on its own thread and runtime, so that it can be paused as a whole. Once it
/// has connected, returns a future that completes when the candidate does. Dropping the future
/// stops the candidate.
pub(super) async fn contend(
    case: Arc<Case>,
    connect: impl Future<Output = Result<Client, String>> + Send + 'static,
    number: u64,
    dice: Dice,
) -> Result<impl Future<Output = ()>, String> {
    let (connected, has_connected) = oneshot::channel();
    let (mut ended, has_ended) = oneshot::channel();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let own = Arc::clone(&case);
    let runtime = runtime.map_err(|error| format!("no runtime for a candidate: {error}"))?;
    std::thread::spawn(move || {
        runtime.block_on(async {
            let client = connect.await;
            let _ = connected.send(client.as_ref().map(drop).map_err(String::clone));
            let Ok(client) = client else { return };
            tokio::select! {
                () = take_turns(&own, &client, number, dice) => {}
                () = ended.closed() => return,
            }
            let _ = ended.send(());
        });
    });

    has_connected.await.map_err(|error| error.to_string())??;
    Ok(async move {
        has_ended.await.unwrap_or_else(|_| case.wrong("a candidate has ended with a panic"))
    })
}

async fn take_turns(case: &Case, client: &Client, number: u64, mut dice: Dice) {
    let lock = Lock::new(client, NAME).ttl(TTL);
    let mut has_written = false;
    let mut pauses = number == 0;
    while !(has_written && case.stops()) {
        let Ok(held) = lock.acquire().await else {
            sleep(AFTER_ERROR).await;
            continue;
        };

        case.count(HOLDERS, 1);
        for _ in 0..dice.between(1, 4) {
            has_written |= write(case, client, &held, &mut dice).await.is_ok();
            sleep(WRITE_EVERY).await;
        }

        if std::mem::replace(&mut pauses, dice.chance(1, 5)) && !case.stops() {
            std::thread::sleep(PAUSE);
            // The write may still succeed, because a lease's TTL does not count down while its
            // partition has no leader.
            let is_refused = write(case, client, &held, &mut dice)
                .await
                .is_err_and(|error| error.kind() == ErrorKind::ConditionFailed);
            case.count(PAUSES, 1);
            case.count(REFUSED, is_refused.into());
        }

        // If the release fails, the lock is freed when its lease expires.
        let _ = held.release().await;
    }

    // Each candidate reads the logs after its own last write, so the last candidate sees all
    // writes.
    loop {
        match logs(case, client).await {
            Ok(rows) => return steps_back(rows).into_iter().for_each(|wrong| case.wrong(wrong)),
            Err(_) => sleep(AFTER_ERROR).await,
        }
    }
}

fn log(letter: char) -> String {
    format!("{letter}k/log/")
}

async fn write(case: &Case, client: &Client, held: &Held, dice: &mut Dice) -> Result<(), Error> {
    client
        .write(
            WriteBatch::new()
                .guard(held)
                .append(log(*dice.pick(&case.letters)), held.number().to_string()),
        )
        .await?;
    case.count(WRITES, 1);
    Ok(())
}

/// Reads the fencing tokens that all holders have appended, including those from writes whose
/// outcome the writer never learned.
async fn logs(case: &Case, client: &Client) -> Result<Vec<Row>, Error> {
    let mut rows = Vec::new();
    for letter in &case.letters {
        rows.extend(client.scan(ScanOptions::prefix(log(*letter))).try_collect::<Vec<_>>().await?);
    }
    Ok(rows)
}

fn steps_back(rows: Vec<Row>) -> Vec<String> {
    let number = |row: &Row| String::from_utf8_lossy(&row.value).parse().unwrap_or(0_u64);
    let mut writes: Vec<_> = rows.iter().map(|row| (row.version, number(row))).collect();
    writes.sort_unstable();
    let back = writes
        .iter()
        .zip(writes.iter().skip(1))
        .filter(|((_, later), (_, earlier))| earlier < later);
    back.map(|((first, later), (then, earlier))| {
        format!("holder {earlier} has written at version {then}, after holder {later} at {first}")
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use kontiki_types::Version;

    use super::*;

    #[test]
    fn an_earlier_holder_after_a_later_one_is_found_in_whatever_log() {
        let rows = |writes: &[(u64, u64)]| {
            writes
                .iter()
                .map(|(version, holder)| Row {
                    key: "k".into(),
                    value: holder.to_string().into(),
                    version: Version(*version),
                })
                .collect()
        };
        assert_eq!(steps_back(rows(&[(30, 10), (11, 9), (12, 9)])), [""; 0]);
        assert_eq!(steps_back(rows(&[(31, 9), (11, 9), (30, 10)])).len(), 1);
    }
}

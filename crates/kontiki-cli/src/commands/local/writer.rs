//! The writer: shows what faults do to a client. Each of its tasks adds 1 to a counter of its own,
//! again and again. An add returns the new value, so every acknowledgement proves that no earlier
//! write was lost or applied twice, and the data does not grow.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::{select_all, try_join_all};
use kontiki::ErrorKind;
use kontiki_client::Client;
use serde_json::json;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::failure::Failure;
use crate::output::{Output, Stop};

/// The first letters of the counters' keys. With the default partitions, they fall into three,
/// which have different leaders.
const INITIALS: [char; 6] = ['0', '9', 'A', 'Z', 'a', 'z'];
/// How long one write is retried.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
const REPORT_EVERY: Duration = Duration::from_secs(1);
const AFTER_FAILURE: Duration = Duration::from_millis(100);

/// What the writer knows about one counter.
#[derive(Debug, Default)]
struct Ledger {
    acknowledged: i64,
    /// The writes that may or may not have been applied, including one in flight.
    uncertain: i64,
    /// The value that the last acknowledged write returned.
    value: i64,
    /// When the task began to wait for its next acknowledgement.
    waits_since: Option<Instant>,
    /// The longest completed wait since the last report.
    longest_wait: Duration,
}

impl Ledger {
    /// Records that the write in flight has returned `value`.
    fn acknowledge(&mut self, value: i64) -> Result<(), String> {
        self.uncertain -= 1;
        self.check(value - 1)?;
        self.acknowledged += 1;
        self.value = value;
        Ok(())
    }

    /// Checks a value that the counter had after the last acknowledged write.
    fn check(&self, value: i64) -> Result<(), String> {
        let most = self.acknowledged + self.uncertain;
        if value < self.value {
            return Err(format!(
                "is {value}, but {} was acknowledged: a write was lost",
                self.value
            ));
        }
        if value > most {
            return Err(format!(
                "is {value}, but only {most} writes were sent: a write was applied twice"
            ));
        }
        Ok(())
    }

    /// Returns the longest wait since the last call, including one that goes on.
    fn take_longest_wait(&mut self) -> Duration {
        let current = self.waits_since.map_or_default(|since| since.elapsed());
        std::mem::take(&mut self.longest_wait).max(current)
    }
}

struct Counter {
    key: String,
    ledger: RefCell<Ledger>,
}

impl Counter {
    fn wrong(&self, why: &str) -> Failure {
        Failure::internal(format!(
            "the counter `{}` {why}, unless another client has changed that key",
            self.key
        ))
    }

    async fn keep_adding(&self, client: &Client) -> Result<Infallible, Failure> {
        loop {
            let since = *self.ledger.borrow_mut().waits_since.get_or_insert_with(Instant::now);
            self.ledger.borrow_mut().uncertain += 1;

            match client.add(self.key.clone(), 1).await {
                Ok(value) => {
                    let mut ledger = self.ledger.borrow_mut();
                    ledger.acknowledge(value).map_err(|why| self.wrong(&why))?;
                    ledger.longest_wait = ledger.longest_wait.max(since.elapsed());
                    ledger.waits_since = None;
                    continue;
                }
                Err(error) => match error.kind() {
                    ErrorKind::Ambiguous | ErrorKind::Session => {}
                    ErrorKind::Unavailable | ErrorKind::Overloaded => {
                        self.ledger.borrow_mut().uncertain -= 1
                    }
                    _ => return Err(error.into()),
                },
            }
            sleep(AFTER_FAILURE).await;
        }
    }

    /// Reads the counter, checks it, and deletes it.
    async fn close(&self, client: &Client) -> Result<(), Failure> {
        let unread = |error| {
            Failure::unavailable(format!(
                "no loss was seen, but the last writes could not be read back, so they are \
                 unchecked ({error})"
            ))
        };
        let row = client.get(self.key.clone()).await.map_err(unread)?;
        let value = row.map_or(Some(0), |row| std::str::from_utf8(&row.value).ok()?.parse().ok());
        let value = value.ok_or_else(|| self.wrong("is not a number"))?;
        self.ledger.borrow().check(value).map_err(|why| self.wrong(&why))?;

        // A counter that stays behind does no harm.
        let _ = client.delete(self.key.clone()).await;
        Ok(())
    }
}

fn acknowledged(counters: &[Counter]) -> i64 {
    counters.iter().map(|counter| counter.ledger.borrow().acknowledged).sum()
}

fn take_longest_wait(counters: &[Counter]) -> Duration {
    counters
        .iter()
        .map(|counter| counter.ledger.borrow_mut().take_longest_wait())
        .max()
        .unwrap_or_default()
}

/// Prints a line each second, and keeps the longest pause of all in `longest`.
async fn keep_reporting(
    counters: &[Counter],
    longest: &mut Duration,
    output: Output,
) -> Result<Infallible, Stop> {
    let began = Instant::now();
    loop {
        let before = acknowledged(counters);
        let interval_began = Instant::now();
        sleep(REPORT_EVERY).await;

        let total = acknowledged(counters);
        let rate = ((total - before) as f64 / interval_began.elapsed().as_secs_f64()).round();
        let pause = take_longest_wait(counters);
        *longest = pause.max(*longest);

        let seconds = began.elapsed().as_secs();
        let pause_ms = pause.as_millis() as u64;
        output.print(
            format!(
                "{seconds:>5} s {rate:>7} writes/s   longest pause {pause_ms:>5} ms   {total} \
                 acknowledged, no loss seen"
            ),
            json!({
                "seconds": seconds,
                "writes_per_second": rate,
                "pause_ms": pause_ms,
                "acknowledged": total,
            }),
        )?;
    }
}

/// Writes until `stop` completes, and then reads everything back.
pub async fn run(
    client: &Client,
    output: Output,
    stop: impl Future<Output = ()>,
) -> Result<(), Stop> {
    let run = Uuid::new_v4().simple().to_string();
    let key = |initial| format!("{initial}-local-writer-{}", &run[..8]);
    let counters =
        INITIALS.map(|initial| Counter { key: key(initial), ledger: RefCell::default() });

    let patient = client.with_timeout(WRITE_TIMEOUT);
    let adding = select_all(counters.iter().map(|counter| Box::pin(counter.keep_adding(&patient))));
    let mut longest = Duration::ZERO;
    tokio::select! {
        (Err(failure), ..) = adding => return Err(failure.into()),
        Err(stop) = keep_reporting(&counters, &mut longest, output) => return Err(stop),
        () = stop => {}
    }

    let pause_ms = longest.max(take_longest_wait(&counters)).as_millis() as u64;
    try_join_all(counters.iter().map(|counter| counter.close(client))).await?;
    let total = acknowledged(&counters);
    output.print(
        format!(
            "all {total} acknowledged writes are there, and none was applied twice; the \
             longest pause was {pause_ms} ms"
        ),
        json!({ "acknowledged": total, "lost": 0, "longest_pause_ms": pause_ms }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_and_a_repeated_write_are_told_from_an_uncertain_one() {
        // Five writes were acknowledged, one ended without an answer, and one is in flight.
        let after = |value| {
            Ledger { acknowledged: 5, uncertain: 2, value: 5, ..Ledger::default() }
                .acknowledge(value)
        };

        assert!(after(5).is_err_and(|why| why.contains("lost")));
        assert_eq!(after(6), Ok(()));
        assert_eq!(after(7), Ok(()));
        assert!(after(8).is_err_and(|why| why.contains("twice")));
    }
}

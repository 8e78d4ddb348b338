//! Runs the calls of `kontiki_workload` against real processes. Each caller has one [`Role`] and
//! calls without a pause, and all calls are recorded in one [`History`].
//!
//! **Invariant:** the callers only get, put and compare-and-swap, because the upgrade tests run
//! them against every release.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki_checker::availability::{self, Window};
use kontiki_checker::history::{Operation, Outcome, Recorder, Ticket};
use kontiki_client::Client;
use kontiki_types::{ErrorKind, ReadLevel, Version};
use kontiki_workload::{Caller as _, register};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// How long a caller pauses after an error, as a real client would.
const AFTER_ERROR: Duration = Duration::from_millis(20);

/// The calls of all callers, timed by one clock.
#[derive(Debug)]
pub struct History {
    began: Instant,
    /// Receivers are notified of acknowledged writes only.
    seen: watch::Sender<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    recorder: Recorder,
    /// The number of acknowledged writes.
    writes: u64,
    /// For each partition, the start of its newest acknowledged write.
    newest_us: BTreeMap<Option<u64>, u64>,
}

impl Default for History {
    fn default() -> Self {
        Self { began: Instant::now(), seen: watch::Sender::default() }
    }
}

impl History {
    /// Returns the microseconds since the start of the history.
    pub fn now_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    /// Returns the number of acknowledged writes.
    pub fn writes(&self) -> u64 {
        self.seen.borrow().writes
    }

    /// Returns each partition's longest time without an acknowledged write since `from_us`.
    pub fn stalls(&self, from_us: u64) -> BTreeMap<u64, Duration> {
        let seen = self.seen.borrow();
        let to_us = self.now_us();
        let window = Window { name: String::new(), from_us, to_us };
        let rows =
            availability::report(seen.recorder.operations(), &[window], to_us, |operation| {
                operation.call.changes()
            });
        rows.iter()
            .filter_map(|row| Some((row.group?, Duration::from_micros(row.longest_gap_us))))
            .collect()
    }

    /// Waits until each of `partitions` has acknowledged a write that was issued after this call
    /// began.
    ///
    /// # Errors
    ///
    /// On timeout, lists the partitions that have not.
    pub async fn served(&self, partitions: &[u64], within: Duration) -> Result<(), String> {
        let since_us = self.now_us();
        let is_served = |seen: &Seen, partition: u64| {
            seen.newest_us.get(&Some(partition)).is_some_and(|at| *at > since_us)
        };
        if self
            .until(|seen| partitions.iter().all(|partition| is_served(seen, *partition)), within)
            .await
        {
            return Ok(());
        }
        let silent: Vec<_> = partitions
            .iter()
            .filter(|partition| !is_served(&self.seen.borrow(), **partition))
            .collect();
        Err(format!("no write was acknowledged for {within:?} in partitions {silent:?}"))
    }

    /// Waits until `writes` writes have been acknowledged.
    ///
    /// # Errors
    ///
    /// On timeout, reports how many have been.
    pub async fn written(&self, writes: u64, within: Duration) -> Result<(), String> {
        if self.until(|seen| seen.writes >= writes, within).await {
            return Ok(());
        }
        Err(format!("only {} of {writes} writes were acknowledged in {within:?}", self.writes()))
    }

    async fn until(&self, enough: impl Fn(&Seen) -> bool, within: Duration) -> bool {
        let mut seen = self.seen.subscribe();
        matches!(timeout(within, seen.wait_for(enough)).await, Ok(Ok(_)))
    }

    fn record<T>(&self, write: impl FnOnce(&mut Recorder, u64) -> T) -> T {
        let mut result = None;
        self.seen.send_if_modified(|seen| {
            result = Some(write(&mut seen.recorder, self.now_us()));
            false
        });
        result.expect("the closure has run")
    }

    fn end(&self, ticket: Ticket, outcome: Outcome) {
        self.seen.send_if_modified(|Seen { recorder, writes, newest_us }| {
            let before = *writes;
            recorder.mark(&ticket, |operation| {
                if operation.call.changes() && matches!(outcome, Outcome::Ok { .. }) {
                    *writes += 1;
                    let newest = newest_us.entry(operation.group).or_default();
                    *newest = operation.start_us.max(*newest);
                }
            });
            recorder.end(ticket, outcome, self.now_us());
            *writes > before
        });
    }
}

/// What a caller does with its key. Counters are recorded as registers, so that their versions are
/// checked too.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    /// Puts unique values.
    Put,
    /// Reads.
    Get,
    /// Increments a counter by reading it and then using compare-and-swap on its version.
    Count,
    /// Increments a counter that no other caller writes, and never reads it. The caller knows the
    /// version of its last write, so if a retry is applied twice, the next condition fails. It
    /// stops when the outcome of a write is unknown.
    CountAlone,
    /// Uses its key as a prefix, and writes each key with that prefix once, on the condition that
    /// it is absent.
    Claim,
}

/// The running callers.
#[derive(Debug, Default)]
pub struct Callers {
    /// The calls recorded so far.
    pub history: Arc<History>,
    /// The pause before each call of the callers that are started from now on.
    pub pause: Duration,
    stopping: Arc<AtomicBool>,
    running: JoinSet<()>,
}

impl Callers {
    /// Starts a caller whose calls are attributed to `partition` in the history. Callers are
    /// numbered from 1.
    pub fn spawn(&mut self, client: &Client, partition: u64, role: Role, key: String) {
        let history = Arc::clone(&self.history);
        let stopping = Arc::clone(&self.stopping);
        let id = self.running.len() as u64 + 1;
        self.running.spawn(
            Caller {
                id,
                client: client.clone(),
                partition,
                key,
                values: 0,
                pause: self.pause,
                history,
                stopping,
            }
            .run(role),
        );
    }

    /// Lets every caller finish its call, and returns all calls.
    ///
    /// # Errors
    ///
    /// If a caller does not finish in time, or has panicked.
    pub async fn stop(mut self, within: Duration) -> Result<Vec<Operation>, String> {
        self.stopping.store(true, Ordering::Relaxed);
        let all = async {
            while let Some(ended) = self.running.join_next().await {
                ended.map_err(|error| error.to_string())?;
            }
            Ok(self.history.record(|recorder, _| recorder.operations().to_vec()))
        };
        timeout(within, all)
            .await
            .unwrap_or_else(|_| Err(format!("a call has not ended within {within:?}")))
    }
}

/// One process of the history.
struct Caller {
    id: u64,
    client: Client,
    partition: u64,
    key: String,
    /// The number of values generated so far.
    values: u64,
    pause: Duration,
    history: Arc<History>,
    stopping: Arc<AtomicBool>,
}

impl Caller {
    async fn run(mut self, role: Role) {
        let key = self.key.clone();
        let mut count = 0_u64;
        let mut version = Version::ZERO;
        while self.turn().await {
            let fine = match role {
                Role::Put => register::put(&mut self, &key, None).await,
                Role::Get => {
                    register::get(&self, &key, ReadLevel::Linearizable, None).await.is_ok()
                }
                Role::Count => self.count().await,
                Role::CountAlone => {
                    match register::put_if_version(&self, &key, version, (count + 1).to_string())
                        .await
                    {
                        Ok(at) => {
                            count += 1;
                            version = at;
                            true
                        }
                        Err(error)
                            if matches!(
                                error.kind(),
                                ErrorKind::Unavailable | ErrorKind::Overloaded
                            ) =>
                        {
                            false
                        }
                        // The checks decide whether the error was legitimate.
                        Err(_) => return,
                    }
                }
                Role::Claim => {
                    let key = format!("{key}{:08}", self.values);
                    register::compare_value(&mut self, &key, None).await
                }
            };
            if !fine {
                self.breathe().await;
            }
        }
    }

    /// Tries to increment the counter once. Returns `false` on an error other than a failed
    /// condition.
    async fn count(&self) -> bool {
        let Ok(row) = register::get(self, &self.key, ReadLevel::Linearizable, None).await else {
            return false;
        };
        let (count, version) = row.map_or((0_u64, Version::ZERO), |row| {
            (
                String::from_utf8_lossy(&row.value).parse().expect("a counter holds a number"),
                row.version,
            )
        });
        let result =
            register::put_if_version(self, &self.key, version, (count + 1).to_string()).await;
        result.err().is_none_or(|error| error.kind() == ErrorKind::ConditionFailed)
    }
}

/// A caller has one key and one role, so it has no random choices to make.
impl kontiki_workload::Caller for Caller {
    fn process(&self) -> u64 {
        self.id
    }

    fn client(&self) -> &Client {
        &self.client
    }

    async fn turn(&mut self) -> bool {
        if !self.pause.is_zero() {
            sleep(self.pause).await;
        }
        !self.stopping.load(Ordering::Relaxed)
    }

    async fn breathe(&self) {
        sleep(AFTER_ERROR).await;
    }

    fn below(&mut self, _: u64) -> u64 {
        0
    }

    fn key(&mut self, _: char) -> String {
        self.key.clone()
    }

    fn prefixes(&self, _: char) -> Vec<String> {
        vec![self.key.clone()]
    }

    fn record<T>(&self, write: impl FnOnce(&mut Recorder, u64) -> T) -> T {
        self.history.record(write)
    }

    fn value(&mut self) -> String {
        self.values += 1;
        format!("{}-{}", self.id, self.values)
    }

    fn begin(&self, operation: Operation) -> Ticket {
        self.record(|recorder, now_us| {
            recorder.begin(Operation { group: Some(self.partition), ..operation }, now_us)
        })
    }

    fn state_age(&self, ticket: &Ticket, age_us: u64) {
        self.record(|recorder, _| {
            recorder.mark(ticket, |operation| operation.age_us = Some(age_us))
        });
    }

    fn end(&self, ticket: Ticket, outcome: Outcome) {
        self.history.end(ticket, outcome);
    }

    fn violated(&self, why: String) {
        panic!("{why}");
    }
}

#[cfg(test)]
mod tests {
    use kontiki_checker::history::{Call, Reply};

    use super::*;

    /// Waits for 1 ms, and records a call.
    async fn call(history: &History, partition: u64, call: Call, outcome: Outcome) {
        sleep(Duration::from_millis(1)).await;
        let operation = Operation { group: Some(partition), ..Operation::invoked(1, "k", call) };
        history.end(history.record(|recorder, now_us| recorder.begin(operation, now_us)), outcome);
    }

    #[tokio::test]
    async fn only_acknowledged_writes_end_a_wait_or_a_stall() {
        let history = History::default();
        let ok = || Outcome::Ok { reply: Reply::Done, version: Some(1) };
        let (served, ()) = tokio::join!(
            history.served(&[2], Duration::from_secs(5)),
            call(&history, 2, Call::Delete, ok())
        );
        served.expect("written meanwhile");
        call(&history, 7, Call::Get, ok()).await;
        call(&history, 7, Call::Delete, Outcome::Unknown { error: "?".into() }).await;
        let error = history.served(&[2, 7], Duration::ZERO).await.expect_err("nothing since");
        assert!(error.contains("[2, 7]"), "{error}");
        history.written(1, Duration::ZERO).await.expect("one was written");
        let error = history.written(2, Duration::ZERO).await.expect_err("only one");
        assert!(error.contains("only 1 of 2"), "{error}");
        let now_us = history.now_us();
        let stalls = history.stalls(0);
        assert!(
            stalls[&7] >= Duration::from_micros(now_us) && stalls[&2] < stalls[&7],
            "{stalls:?}"
        );
    }
}

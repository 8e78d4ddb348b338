//! Witnesses are self-checking clients of watches, leases, locks, namespaces, the etcd API and
//! backups. Their observations do not fit a history of calls, so each witness checks its own
//! observations as it runs and produces a report (`Testimony`). They run on the same machines as
//! the clients that record the history.
//!
//! ```text
//!   watchers ── copy   watch every key; compared with scans, and with the acknowledged puts
//!   expiry             leased keys and keys with a TTL: none expires early, and all expire
//!                      eventually
//!   locks              paused lock holders; no guarded write of an earlier holder follows one of a
//!                      later holder
//!   namespaces         tenants that create and delete namespaces, which must hold only their own
//!                      writes
//!   etcd               a counter that is swapped, read and watched through etcd's API
//!   backups            real backups and restores; the result is compared with the cluster at that
//!                      version
//! ```
//!
//! **Invariant:** no witness treats a delay as a violation while faults are active. All faults are
//! healed before a witness is asked to stop, and every witness completes at least one iteration.

mod backups;
mod copy;
mod etcd;
mod expiry;
mod locks;
mod namespaces;
mod watchers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::dice::Dice;
use crate::operator::Operator;
use crate::record::Record;
use crate::workload::{Kind, Load, options};

/// The number of witnesses of each kind.
const EACH: u64 = 3;
/// The pause after an error.
const AFTER_ERROR: Duration = Duration::from_millis(100);
/// The maximum number of violations kept for each kind of witness, because one broken guarantee may
/// show in every event.
const WRONGS_MAX: usize = 100;

/// The report of the witnesses that check one guarantee.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Testimony {
    /// The guarantee.
    pub promise: String,
    /// A summary of what was examined.
    pub judged: String,
    /// Whether the run gave the witnesses nothing to check.
    #[serde(default)]
    pub is_vacuous: bool,
    /// The violations found.
    pub wrongs: Vec<String>,
}

/// The state that the witnesses of one kind share.
#[derive(Debug)]
struct Case {
    record: Record,
    letters: Vec<char>,
    stopping: AtomicBool,
    counts: Mutex<BTreeMap<&'static str, u64>>,
    wrongs: Mutex<Vec<String>>,
}

impl Case {
    fn stops(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    fn count(&self, what: &'static str, more: usize) {
        *self.counts.lock().entry(what).or_default() += more as u64;
    }

    fn wrong(&self, what: impl std::fmt::Display) {
        let mut wrongs = self.wrongs.lock();
        let what = what.to_string();
        if wrongs.len() < WRONGS_MAX && !wrongs.iter().any(|known| known.ends_with(&what)) {
            wrongs.push(format!("at {:.1} s, {what}", self.record.now_us() as f64 / 1e6));
        }
    }
}

/// The witnesses that check one guarantee.
#[derive(Debug)]
struct Group {
    promise: &'static str,
    /// The names of the counters, in the order in which they are reported. The guarantee was
    /// exercised only if the first two are above zero.
    counted: &'static [&'static str],
    /// The violation to report if a witness does not finish.
    awaited: &'static str,
    case: Arc<Case>,
    running: JoinSet<()>,
}

/// The witnesses of a run.
#[derive(Debug)]
pub struct Witnesses(Vec<Group>);

impl Witnesses {
    /// Starts the witnesses that `load` selects.
    ///
    /// # Errors
    /// If a client cannot connect.
    pub async fn start(
        operator: &Operator,
        load: &Load,
        seed: u64,
        record: &Record,
    ) -> Result<Self, String> {
        let cluster = operator.cluster().await;
        let swaps = etcd::Acknowledged::default();
        let machines = cluster.client_addresses().len() as u64;
        let mut groups = Vec::new();
        for kind in &load.kinds {
            let (promise, counted, awaited) = match kind {
                Kind::Watch => (
                    watchers::PROMISE,
                    watchers::COUNTED,
                    "a watcher has not reached the version of a scan",
                ),
                Kind::Lease => (
                    expiry::PROMISE,
                    expiry::COUNTED,
                    "a key that is to end is still there, or cannot be written or read",
                ),
                Kind::Lock => (
                    locks::PROMISE,
                    locks::COUNTED,
                    "a candidate has not got the lock, or cannot write under it",
                ),
                Kind::Namespace => (
                    namespaces::PROMISE,
                    namespaces::COUNTED,
                    "a namespace cannot be changed or read",
                ),
                Kind::Etcd => (
                    etcd::PROMISE,
                    etcd::COUNTED,
                    "a client of etcd cannot write, or its watch lacks events",
                ),
                Kind::Backup => {
                    (backups::PROMISE, backups::COUNTED, "a backup has not been made and restored")
                }
                _ => continue,
            };
            if groups.iter().any(|group: &Group| group.promise == promise) {
                continue;
            }

            let (stopping, counts, wrongs) = Default::default();
            let case = Arc::new(Case {
                record: record.clone(),
                letters: load.letters(),
                stopping,
                counts,
                wrongs,
            });
            let mut running = JoinSet::new();
            for number in 0..if *kind == Kind::Backup { 1 } else { EACH } {
                let case = Arc::clone(&case);
                let mut dice = Dice::of(seed, &format!("{} {number}", kind.name()));
                let machine = 1 + number % machines;
                let client = cluster.client(machine, options(dice.below(u64::MAX)));
                match kind {
                    Kind::Watch => {
                        running.spawn(watchers::follow(case, client.await?, number, dice))
                    }
                    Kind::Lease => running.spawn(expiry::hold(case, client.await?, number, dice)),
                    Kind::Namespace => {
                        running.spawn(namespaces::rent(case, client.await?, number, dice))
                    }
                    Kind::Etcd => running.spawn(etcd::call(
                        case,
                        operator.clone(),
                        (number, machine),
                        swaps.clone(),
                        dice,
                    )),
                    Kind::Backup => {
                        running.spawn(backups::make(case, client.await?, operator.clone(), dice))
                    }
                    _ => running.spawn(locks::contend(case, client, number, dice).await?),
                };
            }
            groups.push(Group { promise, counted, awaited, case, running });
        }
        Ok(Self(groups))
    }

    /// Asks the witnesses to finish, and returns their reports. Failing to finish in time is a
    /// violation.
    pub async fn stop(self, within: Duration) -> Vec<Testimony> {
        self.0.iter().for_each(|group| group.case.stopping.store(true, Ordering::Relaxed));
        let until = Instant::now() + within;
        let mut testimonies = Vec::new();
        for Group { promise, counted, awaited, case, mut running } in self.0 {
            let all = async {
                while let Some(ended) = running.join_next().await {
                    ended.unwrap_or_else(|error| {
                        case.wrong(format!("a witness has ended with a panic: {error}"))
                    });
                }
            };
            if timeout_at(until, all).await.is_err() {
                case.wrong(format!("{awaited}, {within:?} after everything was repaired"));
            }
            let count =
                |what: &&str| format!("{} {what}", case.counts.lock().get(what).unwrap_or(&0));
            let judged = counted.iter().map(count).collect::<Vec<_>>().join(", ");
            let is_vacuous = counted[..2]
                .iter()
                .any(|what| case.counts.lock().get(what).is_none_or(|count| *count == 0));
            testimonies.push(Testimony {
                promise: promise.to_owned(),
                judged,
                is_vacuous,
                wrongs: case.wrongs.lock().clone(),
            });
        }
        testimonies
    }
}

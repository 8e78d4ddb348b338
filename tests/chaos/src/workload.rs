//! The clients. Each process in the history is one caller, which makes one call at a time with the
//! public client over gRPC. The calls are defined in `kontiki-workload`.
//!
//! ```text
//!   machine of clients ── caller ── Client ── register, counter, exact, set, scan, session, txn
//! ```
//!
//! Each caller has its own client, as separate processes would. A read-only caller therefore does
//! not learn of a new leader from the failed writes of other callers. With the register workload,
//! each client machine also has a reader that uses plain gRPC, to reach followers (`followers`).
//! With the session workload, it has one that makes only stale reads.
//!
//! The keys of partition `b` are `br/3-0` (a register of epoch 3), `bc/..` (counters), `be/..`
//! (counters with one writer) and `bs/..` (sets, in which each element is a key). `b/0` to `b/9`
//! are the registers for scans. They span two partitions, because there is a boundary at `b/5`.
//! The scenarios use the keys `bw/..`.
//!
//! For each key, the history records the partition that held it at the start, regardless of later
//! splits and merges. Those initial key ranges are fixed for the whole run, so write outages can be
//! measured for each range.
//!
//! Each epoch (a period of ten seconds) uses new keys, because a call with an unknown outcome slows
//! the linearizability search for the rest of that key's history. All keys are read at the end.

mod followers;
mod last;
mod loops;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use clap::ValueEnum;
use kontiki_checker::history::{Call, ListOp, Operation, Outcome, Recorder, Ticket};
use kontiki_client::{Client, ClientOptions};
pub use kontiki_workload::STALE_MS_MAX;
use kontiki_workload::{Caller as _, counter, register, session, txn};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::sleep;

pub use last::read_everything;

use crate::dice::Dice;
use crate::operator::Operator;
use crate::record::Record;
use crate::scenarios::{self, Testimony};

/// The pause that a caller makes after an error.
const AFTER_ERROR: Duration = Duration::from_millis(50);
/// The length of an epoch in microseconds. Callers switch to new keys in each epoch.
const EPOCH_US: u64 = 10_000_000;
/// The timeout of a workload's call, including retries.
const PATIENCE: Duration = kontiki_scenarios::CALL_TIMEOUT;
/// The number of registers that a scan covers. Half of them lie on each side of a partition
/// boundary.
const SCANNED: u64 = 10;
/// How many of the latest calls in the history are searched for a recently written register.
const RECENT_CALLS: usize = 200;

/// A workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Get, put, delete and compare-and-set on a few keys, and plain gRPC gets that reach
    /// followers: all are linearizable
    Register,
    /// Many callers increment the same counters: no update is lost
    Counter,
    /// Each counter has one writer, which never reads it: a retried increment is applied exactly
    /// once
    Exact,
    /// Callers add elements to sets: every acknowledged element is present
    Set,
    /// Scans over two partitions show one version
    Scan,
    /// Read your writes, monotonic reads, on any replica
    Session,
    /// Lists, accounts and write skew over several partitions: strictly serializable
    Txn,
    /// Three extra clients watch all keys and random ranges: each write arrives once, and each
    /// watcher's copy of the data matches a scan
    Watch,
    /// Three extra clients write keys with leases and TTLs: the keys expire, and never early
    Lease,
    /// Three extra clients compete for a lock and are sometimes paused: it has one holder, and no
    /// guarded write succeeds after one by a later holder
    Lock,
    /// Three extra clients push jobs and run them: each job has one result, in order
    Queue,
    /// Three extra clients create and delete namespaces: each namespace holds its own writes and no
    /// others
    Namespace,
    /// Three extra clients use the etcd API: compare-and-swap loses no update, and a watch misses
    /// none
    Etcd,
    /// An extra client makes full and incremental backups: each restores the cluster's data as of
    /// the backup's version
    Backup,
}

impl Kind {
    /// Its name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// The load of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Load {
    /// The selected workloads. Those that are no scenarios are assigned to the callers round-robin.
    pub kinds: Vec<Kind>,
    /// The number of callers.
    pub callers: u64,
    /// The total number of calls per second, over all callers.
    pub rate: u64,
    /// The number of objects of each kind (registers, counters, sets and lists) per partition and
    /// epoch.
    pub keys: u64,
    /// The initial number of user partitions.
    pub partitions: u64,
}

impl Load {
    /// One letter per partition.
    pub(crate) fn letters(&self) -> Vec<char> {
        (0..self.partitions).map(|at| (b'a' + at as u8) as char).collect()
    }

    /// Returns the initial partition boundaries.
    pub fn cuts(&self) -> Vec<String> {
        self.letters().iter().skip(1).map(|letter| format!("{letter}/{}", SCANNED / 2)).collect()
    }

    /// The partition that holds a key at the start.
    fn first_partition(&self, key: &str) -> u64 {
        2 + self.cuts().iter().filter(|cut| cut.as_str() <= key).count() as u64
    }

    /// Returns a random split key among the data in use at `now_us`. It is either a key that
    /// callers use, or a key that falls between related keys, such as the elements of a set or the
    /// accounts of the transaction workload.
    pub fn used_key(&self, now_us: u64, dice: &mut Dice) -> String {
        let letter = *dice.pick(&self.letters());
        let epoch = now_us / EPOCH_US;
        let number = dice.below(self.keys);
        match *dice.pick(&['r', 'c', 'l', 's', 'a', 'd', 'e', '/', 'w']) {
            'w' => format!("{letter}w/{}", dice.pick(&["t/1", "w/2", "q/.queue/jobs/32/"])),
            '/' => format!("{letter}/{}", dice.below(SCANNED)),
            's' => format!("{letter}s/{epoch}-{number}/{}", dice.between(1, 9)),
            kind @ ('a' | 'd' | 'e') => format!("{letter}{kind}/{}", dice.between(1, 9)),
            kind => format!("{letter}{kind}/{epoch}-{number}"),
        }
    }
}

/// The clients of a run.
#[derive(Debug)]
pub struct Clients {
    scene: Arc<Scene>,
    running: JoinSet<()>,
}

/// What callers share.
#[derive(Debug)]
struct Scene {
    record: Record,
    load: Load,
    seed: u64,
    stopping: AtomicBool,
    next_process: AtomicU64,
    tally: followers::Tally,
}

impl Clients {
    /// Starts the callers, spread over the client machines.
    ///
    /// # Errors
    /// If a client cannot connect.
    pub async fn start(
        operator: &Operator,
        load: &Load,
        seed: u64,
        record: &Record,
    ) -> Result<Self, String> {
        let scene = Scene {
            record: record.clone(),
            load: load.clone(),
            seed,
            stopping: AtomicBool::new(false),
            next_process: AtomicU64::new(1),
            tally: followers::Tally::default(),
        };

        let scene = Arc::new(scene);
        let cluster = operator.cluster().await;
        let machines = cluster.client_addresses().len() as u64;
        let mut running = JoinSet::new();

        // If only scenarios are selected, run the register workload so that they have writes to
        // observe.
        let is_recorded = |kind: &Kind| scenarios::promise(*kind).is_none();
        let mut kinds: Vec<_> = load.kinds.iter().copied().filter(is_recorded).collect();
        kinds.extend(kinds.is_empty().then_some(Kind::Register));
        for number in 0..load.callers {
            let kind = kinds[(number as usize) % kinds.len()];
            let client =
                cluster.client(1 + number % machines, options(seed ^ number << 40)).await?;
            let caller = Caller::new(&scene, client);
            match kind {
                // Every second register caller only reads. It has no reason to switch nodes, so it
                // would expose stale reads from a deposed leader.
                Kind::Register if number / kinds.len() as u64 % 2 == 1 => {
                    running.spawn(register::run_reader(caller))
                }
                Kind::Register => running.spawn(register::run(caller)),
                Kind::Counter => running.spawn(counter::run(caller)),
                Kind::Exact => running.spawn(loops::counters_alone(caller)),
                Kind::Set => running.spawn(loops::sets(caller)),
                Kind::Scan => running.spawn(loops::scans(caller)),
                Kind::Txn => running.spawn(txn::run(caller)),
                Kind::Session => running.spawn(session::run(caller)),
                _ => unreachable!("{kind:?} is a scenario"),
            };
        }

        for machine in (1..=machines).filter(|_| kinds.contains(&Kind::Session)) {
            let client = cluster.client(machine, options(seed ^ machine << 48)).await?;
            running.spawn(loops::stale_reads(Caller::new(&scene, client)));
        }

        if kinds.contains(&Kind::Register) {
            for machine in 1..=machines {
                // `Caller` requires a client, but these readers use plain gRPC and make no calls
                // through it.
                running.spawn(followers::read(
                    Caller::new(&scene, operator.client().clone()),
                    operator.clone(),
                    machine,
                ));
            }
            running.spawn(followers::sample(Arc::clone(&scene), operator.clone()));
        }
        Ok(Self { scene, running })
    }

    /// Reports how many reads followers have served so far. Returns `None` if the readers in
    /// `followers` have sent no get.
    pub async fn follower_reads(&self, operator: &Operator) -> Option<Testimony> {
        self.scene.tally.testimony(operator).await
    }

    /// Asks the callers to stop, and waits for them. A call that does not return in time keeps an
    /// unknown outcome.
    ///
    /// # Errors
    /// If a caller panicked, or did not stop in time.
    pub async fn stop(mut self, within: Duration) -> Result<(), String> {
        self.scene.stopping.store(true, Ordering::Relaxed);
        let all = async {
            while let Some(ended) = self.running.join_next().await {
                ended.map_err(|error| format!("a caller ended with a panic: {error}"))?;
            }
            Ok(())
        };
        let ended = tokio::time::timeout(within, all).await;
        ended.unwrap_or_else(|_| {
            Err(format!("a caller has not ended {within:?} after it was asked to: its call hangs"))
        })
    }
}

pub(crate) fn options(seed: u64) -> ClientOptions {
    ClientOptions {
        timeout: PATIENCE,
        attempt_timeout: Duration::from_millis(1_500),
        keep_alive_interval: Duration::from_millis(500),
        seed: Some(seed),
        ..ClientOptions::default()
    }
}

/// One process of the history.
#[derive(Debug)]
struct Caller {
    id: u64,
    client: Client,
    scene: Arc<Scene>,
    dice: Dice,
    /// The number of values generated so far. It makes each written value unique.
    values: u64,
}

impl Caller {
    fn new(scene: &Arc<Scene>, client: Client) -> Self {
        let id = scene.next_process.fetch_add(1, Ordering::Relaxed);
        let dice = Dice::of(scene.seed, &format!("process {id}"));
        Self { id, client, scene: Arc::clone(scene), dice, values: 0 }
    }

    fn stops(&self) -> bool {
        self.scene.stopping.load(Ordering::Relaxed)
    }

    fn letter(&mut self) -> char {
        *self.dice.pick(&self.scene.load.letters())
    }

    /// Returns a register to read. It prefers the one that was written last, because a follower is
    /// most likely to lack that write.
    fn recent_register(&mut self) -> String {
        let is_write = |call: &&Operation| {
            call.is_ok() && call.call.changes() && call.key.get(1..3) == Some("r/")
        };
        let written_last = self.scene.record.with(|recorder, _| {
            let mut recent = recorder.operations().iter().rev().take(RECENT_CALLS);
            recent.find(is_write).map(|call| call.key.clone())
        });
        written_last.filter(|_| self.chance(3, 4)).unwrap_or_else(|| self.key('r'))
    }
}

impl kontiki_workload::Caller for Caller {
    fn process(&self) -> u64 {
        self.id
    }

    fn client(&self) -> &Client {
        &self.client
    }

    async fn turn(&mut self) -> bool {
        let Load { callers, rate, .. } = self.scene.load;
        let mean_us = callers * 1_000_000 / rate.max(1);
        // Make the calls come in bursts: most waits between calls are short, and some are long.
        let most = if self.chance(1, 4) { mean_us * 5 } else { mean_us };
        sleep(Duration::from_micros(self.dice.between(0, most))).await;
        !self.stops()
    }

    async fn breathe(&self) {
        sleep(AFTER_ERROR).await;
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.dice.below(bound)
    }

    fn key(&mut self, kind: char) -> String {
        let letter = self.letter();
        let epoch = self.scene.record.now_us() / EPOCH_US;
        format!("{letter}{kind}/{epoch}-{}", self.dice.below(self.scene.load.keys))
    }

    fn prefixes(&self, kind: char) -> Vec<String> {
        self.scene.load.letters().iter().map(|letter| format!("{letter}{kind}/")).collect()
    }

    fn record<T>(&self, write: impl FnOnce(&mut Recorder, u64) -> T) -> T {
        self.scene.record.with(write)
    }

    fn record_view(&self, reads: &[ListOp]) {
        self.scene.record.add_view(reads);
    }

    fn value(&mut self) -> String {
        self.values += 1;
        format!("{}-{}", self.id, self.values)
    }

    fn begin(&self, mut operation: Operation) -> Ticket {
        operation.group = (operation.call != Call::Snapshot)
            .then(|| self.scene.load.first_partition(&operation.key));
        self.scene.record.begin(operation)
    }

    fn state_age(&self, ticket: &Ticket, age_us: u64) {
        self.scene.record.state_age(ticket, age_us);
    }

    fn end(&self, ticket: Ticket, outcome: Outcome) {
        self.scene.record.end(ticket, outcome);
    }

    fn violated(&self, why: String) {
        self.scene.record.wrong(why);
    }
}

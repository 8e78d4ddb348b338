//! A simulated machine that runs a node. It holds the state that survives the death of the process,
//! and the speed of the disk.
//!
//! ```text
//!   process   Node ── its tasks, sockets, memory          gone at every crash
//!   machine   page cache                                  partly gone after a power cut
//!             disks, engine, wall clock, speed of the disk kept
//! ```
//!
//! The storage engine is in memory, and treats flushed writes as durable. After a power cut, an
//! arbitrary prefix of its unflushed writes survives. The same holds if only the process is killed,
//! because RocksDB without its write-ahead log keeps unflushed writes in process memory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use kontiki_server::env::{Env, Periods};
use kontiki_server::{Node, NodeBuilder};
use kontiki_storage::disk::SimulatedDisk;
use kontiki_storage::engine::MemoryEngine;
use kontiki_types::partition::Incarnation;
use kontiki_types::{NodeId, NodeInfo, StoreId};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::applies::Applies;
use crate::clock::{self, Wall};
use crate::dice::Dice;
use crate::story::Story;

/// The default period of replica checks, which is a week as in production.
const CHECK_PERIOD: Duration = Duration::from_hours(7 * 24);

/// How a process dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Death {
    /// It is killed; the page cache keeps its writes.
    Killed,
    /// The power fails, and unsynced writes are lost, partly lost or torn.
    PowerCut,
}

/// The latencies of a disk, in ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// The maximum duration of an fsync of the log.
    pub sync_ms_max: u64,
    /// The maximum duration of other blocking work, such as flushes and snapshot installs.
    pub work_ms_max: u64,
}

/// A kind of disk call that can be made to hang. Flushes, snapshots and access to small files
/// involve all three kinds, so they hang if any kind does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Hang {
    /// Syncs: the raft log makes nothing durable.
    Sync,
    /// Writes to the engine. Nothing is applied, but the raft log keeps working.
    Write,
    /// Reads from the storage engine. While they hang, the engine behaves as if nothing were
    /// cached.
    Read,
}

/// Work to run in a node's process, alongside the node.
pub type Work = Box<dyn FnOnce(Arc<Node>) -> BoxFuture<'static, ()> + Send>;
/// A service that runs beside the node in every process.
pub type Service = Arc<dyn Fn(Arc<Node>) -> BoxFuture<'static, ()> + Send + Sync>;
/// Takes each node that has started, before anything else can use it. It may spawn tasks that are
/// not `Send`.
pub(crate) type Embed = Box<dyn Fn(Node) -> Arc<Node> + Send>;

/// A simulated machine that runs a node, with the disks, engine and wall clock that outlive the
/// node's process.
pub struct Host {
    /// Its name in the network.
    pub name: String,
    /// The configured node id. [`Host::who`] has the actual id, which changes when a node loses its
    /// disk.
    pub node: NodeId,
    /// The disk that holds the small top-level files of the data directory, such as the node's
    /// identity.
    pub root: SimulatedDisk,
    /// The disk that holds the raft log.
    pub log: SimulatedDisk,
    /// Its wall clock.
    pub wall: Wall,
    /// The hooks that stall and observe its replicas as they apply log entries.
    pub applies: Applies,
    pub(crate) story: Arc<Story>,
    pub(crate) embed: Mutex<Embed>,
    pub(crate) periods: Mutex<Periods>,
    pub(crate) millicores: Mutex<u32>,
    pub(crate) check_period: Mutex<Duration>,
    pub(crate) spreads_leaders: Mutex<bool>,
    builder: NodeBuilder,
    /// The settings of the next start.
    next_builder: Mutex<NodeBuilder>,
    engine: Mutex<Arc<MemoryEngine>>,
    locked: AtomicBool,
    starts: AtomicU64,
    own_pace: Pace,
    pace: Mutex<Pace>,
    stalled_until_us: AtomicU64,
    hangs: Mutex<BTreeSet<Hang>>,
    dice: Mutex<Dice>,
    seed: u64,
    running: Mutex<std::sync::Weak<Node>>,
    /// Sends work to the running process.
    work: Mutex<Option<mpsc::UnboundedSender<Work>>>,
    service: Mutex<Option<Service>>,
    refused: Mutex<Option<String>>,
    /// The identity on its disks, as last reported by a running node.
    who: Mutex<Who>,
    leap: tokio::sync::Notify,
    leap_ms: AtomicU64,
}

/// The node identity that is stored on a machine's disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Who {
    /// The node id, or 0 if none has been assigned yet.
    pub node: NodeId,
    /// The unique id of the data directory.
    pub store: Option<StoreId>,
    /// Identifies the node's most recent start.
    pub incarnation: Incarnation,
}

/// A copy of the disks of a machine.
pub struct Disks {
    root: SimulatedDisk,
    log: SimulatedDisk,
    engine: Arc<MemoryEngine>,
    who: Who,
}

impl Disks {
    /// Returns the identity stored on the disks.
    pub fn who(&self) -> Who {
        self.who
    }
}

impl Host {
    /// A machine with empty disks.
    pub fn new(
        seed: u64,
        name: String,
        builder: NodeBuilder,
        pace: Pace,
        story: Arc<Story>,
    ) -> Arc<Self> {
        let mut dice = Dice::of(seed, &name);
        Arc::new(Self {
            node: builder.options().node_id,
            root: SimulatedDisk::new(dice.any()),
            log: SimulatedDisk::new(dice.any()),
            wall: Wall::default(),
            applies: Applies::default(),
            story,
            embed: Mutex::new(Box::new(Arc::new)),
            periods: Mutex::default(),
            millicores: Mutex::new(4000),
            check_period: Mutex::new(CHECK_PERIOD),
            spreads_leaders: Mutex::new(true),
            next_builder: Mutex::new(builder.clone()),
            builder,
            engine: Mutex::new(MemoryEngine::new()),
            locked: AtomicBool::new(false),
            starts: AtomicU64::new(0),
            own_pace: pace,
            pace: Mutex::new(pace),
            stalled_until_us: AtomicU64::new(0),
            hangs: Mutex::default(),
            seed: dice.any(),
            dice: Mutex::new(dice),
            running: Mutex::default(),
            work: Mutex::default(),
            service: Mutex::default(),
            refused: Mutex::default(),
            who: Mutex::default(),
            leap: tokio::sync::Notify::new(),
            leap_ms: AtomicU64::new(0),
            name,
        })
    }

    /// Runs the machine's process, from one start until it dies. `env_of` creates its environment
    /// from a seed.
    pub(crate) async fn live(self: Arc<Self>, env_of: impl FnOnce(&Arc<Self>, u64) -> Env) {
        let start = self.starts.fetch_add(1, Ordering::Relaxed) + 1;
        *self.refused.lock() = None;
        let builder = self.next_builder.lock().clone();
        match builder.start_in(env_of(&self, self.seed.wrapping_add(start))).await {
            Ok(node) => {
                let node = (self.embed.lock())(node);
                let NodeInfo { id, store, incarnation, .. } = node.status().node;
                *self.who.lock() = Who { node: id, store, incarnation };
                *self.running.lock() = Arc::downgrade(&node);
                self.story.tell(format!(
                    "{} has started as {id}, for the {} time",
                    self.name,
                    ordinal(start)
                ));
                futures::join!(self.work(node), self.leaps());
            }
            Err(error) => {
                self.story.tell(format!("{} cannot start: {error}", self.name));
                *self.refused.lock() = Some(error.to_string());
                std::future::pending::<()>().await;
            }
        }
    }

    /// Runs the service and the test's work alongside the node. It never returns on its own.
    async fn work(&self, node: Arc<Node>) {
        let (sender, mut asked) = mpsc::unbounded_channel();
        *self.work.lock() = Some(sender);
        if let Some(service) = self.service.lock().clone() {
            tokio::spawn(service(Arc::clone(&node)));
        }
        while let Some(work) = asked.recv().await {
            tokio::spawn(work(Arc::clone(&node)));
        }
    }

    /// Performs the clock jumps requested with [`Host::leap`].
    async fn leaps(&self) {
        loop {
            self.leap.notified().await;
            tokio::time::advance(Duration::from_millis(self.leap_ms.swap(0, Ordering::Relaxed)))
                .await;
        }
    }

    /// Advances the process's clock by `ms`, as if the process had been paused. All timers in that
    /// interval fire at once.
    pub fn leap(&self, ms: u64) {
        self.leap_ms.store(ms, Ordering::Relaxed);
        self.leap.notify_one();
    }

    /// Replaces the node's list of members by these addresses to join, from its next start on.
    pub fn join_through(&self, addrs: Vec<String>) {
        self.reconfigure(|node| {
            node.node_id(NodeId(1)).members(Vec::<(NodeId, String)>::new()).join(addrs)
        });
    }

    /// Changes the node's settings, from its next start on. For Kontiki's own tests.
    #[doc(hidden)]
    pub fn reconfigure(&self, change: impl FnOnce(NodeBuilder) -> NodeBuilder) {
        let mut builder = self.next_builder.lock();
        *builder = change(builder.clone());
    }

    /// Sets the time windows over which the node measures partition sizes and loads, from its next
    /// start on.
    pub fn measure_over(&self, periods: Periods) {
        *self.periods.lock() = periods;
    }

    /// Sets the CPU capacity that the node reports, in thousandths of a core, from its next start
    /// on. Default 4000. With a low value, even the few calls of a short test make the node count
    /// as busy.
    pub fn set_millicores(&self, millicores: u32) {
        *self.millicores.lock() = millicores;
    }

    /// Sets whether the node always spreads leaders, from its next start on. Default true.
    pub fn set_spread_leaders(&self, always: bool) {
        *self.spreads_leaders.lock() = always;
    }

    /// Sets the period of the node's replica checks in the background, from its next start on.
    /// Default a week.
    pub fn set_check_period(&self, period: Duration) {
        *self.check_period.lock() = period;
    }

    /// Returns a copy of the disks. The process must not be running.
    pub fn disks(&self) -> Disks {
        Disks {
            root: self.root.copy(),
            log: self.log.copy(),
            engine: self.engine.lock().reopened(),
            who: self.who(),
        }
    }

    /// Replaces the disks with a copy of `by`, or with empty disks for `None`. The process must not
    /// be running.
    pub fn replace_disks(&self, by: Option<&Disks>) {
        let empty = Disks {
            root: SimulatedDisk::new(0),
            log: SimulatedDisk::new(0),
            engine: MemoryEngine::new(),
            who: Who { store: None, ..self.who() },
        };
        let by = by.unwrap_or(&empty);
        self.root.replace_by(&by.root);
        self.log.replace_by(&by.log);
        *self.engine.lock() = by.engine.reopened();
        *self.who.lock() = by.who;
    }

    /// Empties the log and the engine, which a starting process has not opened yet.
    pub(crate) fn drop_data(&self) {
        self.log.replace_by(&SimulatedDisk::new(0));
        *self.engine.lock() = MemoryEngine::new();
        self.who.lock().store = None;
    }

    /// Ends the process's access to the disks. Called before its tasks are dropped, so that their
    /// destructors leave no trace on the disk.
    pub(crate) fn die(&self, death: Death) {
        match death {
            Death::Killed => {
                self.root.restart();
                self.log.restart();
            }
            Death::PowerCut => {
                self.root.crash();
                self.log.crash();
            }
        }
    }

    /// Releases the directory lock and clears the dead process's state. Called after the process's
    /// tasks were dropped.
    pub(crate) fn died(&self) {
        self.locked.store(false, Ordering::Relaxed);
        *self.running.lock() = std::sync::Weak::new();
        *self.work.lock() = None;
        *self.refused.lock() = None;
        self.applies.died();
        let mut engine = self.engine.lock();
        // Choose at random whether none, all or some of the unflushed writes survive.
        let mut dice = self.dice.lock();
        let coin = match dice.below(3) {
            0 => 0,
            1 => engine.unflushed() as u64,
            _ => dice.any(),
        };
        engine.crash(coin);
        *engine = engine.reopened();
    }

    /// The node, if one runs.
    pub fn running(&self) -> Option<Arc<Node>> {
        self.running.lock().upgrade()
    }

    /// Sends work to the node's process, which begins it in the next simulation step. Returns
    /// `false` if the node is not running.
    pub fn ask(&self, work: Work) -> bool {
        self.work.lock().as_ref().is_some_and(|sender| sender.send(work).is_ok())
    }

    /// Runs `service` beside the node, from the next start on.
    pub fn serve(&self, service: Service) {
        *self.service.lock() = Some(service);
    }

    /// Returns the identity on the disks, as last reported by a running node.
    pub fn who(&self) -> Who {
        *self.who.lock()
    }

    /// Why the last start failed, if it did.
    pub fn refused(&self) -> Option<String> {
        self.refused.lock().clone()
    }

    /// Returns how many times the machine's process has been started.
    pub fn start(&self) -> u64 {
        self.starts.load(Ordering::Relaxed)
    }

    /// Returns the storage engine of the replicas' state machines.
    pub fn engine(&self) -> Arc<MemoryEngine> {
        Arc::clone(&self.engine.lock())
    }

    /// The settings of the node.
    pub fn builder(&self) -> &NodeBuilder {
        &self.builder
    }

    /// Locks the data directory; `false` if it is locked already.
    pub(crate) fn lock(&self) -> bool {
        !self.locked.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn unlock(&self) {
        self.locked.store(false, Ordering::Relaxed);
    }

    /// Returns the disk's latencies when it is healthy.
    pub fn own_pace(&self) -> Pace {
        self.own_pace
    }

    /// Sets the speed of the disk.
    pub fn set_pace(&self, pace: Pace) {
        *self.pace.lock() = pace;
    }

    /// Stalls the disk until this time.
    pub fn stall_until_us(&self, until: u64) {
        self.stalled_until_us.store(until, Ordering::Relaxed);
    }

    /// Makes the calls of one kind hang, or lets them return.
    pub fn set_hang(&self, hang: Hang, is_on: bool) {
        let mut hangs = self.hangs.lock();
        hangs.retain(|other| *other != hang);
        hangs.extend(is_on.then_some(hang));
        self.engine().set_cold(hangs.contains(&Hang::Read));
    }

    /// Lets all hanging calls return.
    pub fn hang_no_more(&self) {
        self.hangs.lock().clear();
        self.engine().set_cold(false);
    }

    /// Returns whether calls of this kind hang. For `None`, returns whether calls of any kind hang.
    pub(crate) fn hangs(&self, kind: Option<Hang>) -> bool {
        self.hangs.lock().iter().any(|hang| kind.is_none_or(|kind| kind == *hang))
    }

    /// Waits until [`Host::hangs`] returns false.
    pub(crate) async fn outlast(&self, kind: Option<Hang>) {
        while self.hangs(kind) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// The duration of an fsync that begins now.
    pub(crate) fn sync_takes(&self) -> Duration {
        let most = self.pace.lock().sync_ms_max;
        self.takes(most)
    }

    /// For other blocking work that begins now: the time until it takes effect, and the time from
    /// then until it returns.
    pub(crate) fn work_takes(&self) -> (Duration, Duration) {
        let total_ms = self.dice.lock().between(0, self.pace.lock().work_ms_max);
        let after_ms = self.dice.lock().between(0, total_ms);
        (
            self.takes(0) + Duration::from_millis(total_ms - after_ms),
            Duration::from_millis(after_ms),
        )
    }

    fn takes(&self, ms_max: u64) -> Duration {
        let drawn = self.dice.lock().between(0, ms_max);
        let stalled = self.stalled_until_us.load(Ordering::Relaxed).saturating_sub(clock::now_us());
        Duration::from_millis(drawn) + Duration::from_micros(stalled)
    }
}

fn ordinal(number: u64) -> String {
    let end = match (number % 10, number % 100) {
        (_, 11..=13) => "th",
        (1, _) => "st",
        (2, _) => "nd",
        (3, _) => "rd",
        _ => "th",
    };
    format!("{number}{end}")
}

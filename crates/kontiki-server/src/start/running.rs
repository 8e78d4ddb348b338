//! The parts of a running node, and how they are stopped: in order, within time limits, even if the
//! caller stops waiting.
//!
//! ```text
//!   Running ─ tasks (loops, services)
//!           ─ Ground ─ groups ─ log, engine ─ directory (its lock is released last)
//! ```

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_raft::{Exec, Group, Groups, GroupsConfig, LogRetention};
use kontiki_storage::disk::Disk;
use kontiki_storage::engine::{Engine, RocksOptions};
use kontiki_storage::machine::Machine;
use kontiki_storage::system;
use kontiki_types::{ClusterLevel, Effect, Error, ErrorKind, Fault, Lineage, NodeId, PartitionId};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::DropGuard;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::base::counted_exec::CountedExec;
use crate::base::env::DataDir;
use crate::base::volume;
use crate::cluster::members::handover;
use crate::directory::identity::Identity;
use crate::start::site::Settings;
use crate::start::{ending, upkeep};
use crate::state::map::MapCopy;
use crate::state::this_node::ThisNode;
use crate::transport::Peers;

/// The time limit for transferring leaderships. A transfer saves the other nodes an election
/// timeout, but a stop must be quick.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a sole voter waits for a learner that lacks entries.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long calls in flight may continue when the node stops.
const FINISH_TIMEOUT: Duration = Duration::from_millis(200);
/// The time limit for the final flush. It only saves the next start a replay, because acknowledged
/// writes are in the log.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a task may take to finish after it is cancelled.
const END_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a stop waits for the replicas and for disk work in progress, such as a flush. The
/// directory cannot be reopened until they have finished.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval while waiting for something to finish.
const POLL_EVERY: Duration = Duration::from_millis(5);

/// Everything that must be shut down when the node stops.
pub(crate) struct Running {
    this: ThisNode,
    /// Loops and services.
    pub(crate) tasks: Vec<JoinHandle<()>>,
    ground: Ground,
    /// The node's runtime. The handle is kept because the node may be dropped outside the runtime.
    runtime: Handle,
    alive: Alive,
}

/// Dropped when the node has ended. That signals the end, and releases the node's own threads if it
/// has any.
type Alive = (DropGuard, Option<TaskTrackerToken>);

/// The replicas, and the engine, log and directory below them. The engine and the log are each
/// stored with the `Arc` reference count that they had before the replicas were opened. They can be
/// closed once their counts are back at those values.
pub(crate) struct Ground {
    pub(crate) groups: Arc<Groups>,
    exec: Arc<CountedExec>,
    engine: (Arc<dyn Engine>, usize),
    log: (Arc<dyn Disk>, usize),
    /// Declared last, so that the directory is unlocked only after everything in it is closed.
    dir: Arc<dyn DataDir>,
}

impl Ground {
    pub(super) async fn open(
        settings: &Settings,
        (identity, lineage, had_log): (&Identity, &Lineage, bool),
        level: &ClusterLevel,
        dir: Arc<dyn DataDir>,
        (map, peers): (&Arc<MapCopy>, &Arc<Peers>),
        changed: watch::Sender<u64>,
    ) -> Result<Self, Error> {
        let env = &settings.env;
        let options = &settings.options;
        let measured = dir.clone();
        let volume_bytes = match env.blocking(move || measured.root()?.total_bytes()).await? {
            Ok(Some(bytes @ 1..)) => bytes,
            _ => u64::MAX,
        };
        let fitted = volume::fit(options, volume_bytes);

        let memtable_bytes = staggered(
            identity.node,
            settings.memory.engine.memtable_bytes.min(fitted.memtable_bytes_max),
        );
        let opening = dir.clone();
        let engine_options = RocksOptions { memtable_bytes, ..settings.memory.engine.clone() };
        let engine = env.blocking(move || opening.engine(&engine_options)).await?;
        let engine = engine
            .map_err(|fault| in_dir(dir.as_ref(), "the storage engine cannot be opened", fault))?;
        let opening = dir.clone();
        let log = env.blocking(move || opening.log()).await?;
        let log = log.map_err(|error| {
            in_dir(
                dir.as_ref(),
                "the log cannot be opened",
                Fault::io("opening its directory", error),
            )
        })?;

        let of = engine.clone();
        let known = map.clone();
        let opened = dir.clone();
        let cluster = identity.cluster;
        env.blocking(move || {
            known.remember(crate::directory::peers::read(opened.as_ref(), cluster));
            learn(of, &known);
        })
        .await?;

        let engine_holders = Arc::strong_count(&engine);
        let log_holders = Arc::strong_count(&log);
        let exec = Arc::new(CountedExec::new(env.exec.clone()));
        let config = GroupsConfig {
            cluster: identity.cluster,
            cluster_name: identity.cluster_name.clone(),
            node: identity.node,
            store: identity.store,
            lineage: lineage.clone(),
            had_log,
            members: map.clone(),
            level: level.clone(),
            disk: log.clone(),
            log: fitted.log,
            engine: engine.clone(),
            transport: peers.clone(),
            wall_ms: env.wall_ms.clone(),
            exec: exec.clone(),
            effects: Arc::new(move |_, effect| match effect {
                // After either change, the node must check again which replicas it should hold.
                Effect::MapChanged | Effect::DescriptorChanged(_) => {
                    changed.send_modify(|count| *count += 1)
                }
                // `Groups` handles these itself.
                Effect::Born(_)
                | Effect::Absorbed(..)
                | Effect::CheckBegun
                | Effect::CheckEnded => {}
            }),
            options: options.raft.clone(),
            // Trimming a log requires a flush, so stagger the size limits to keep the nodes from
            // all flushing at once.
            retention: LogRetention {
                bytes_per_group: identity.node.staggered(fitted.log_retention.bytes_per_group),
                node_bytes: identity.node.staggered(fitted.log_retention.node_bytes),
                ..fitted.log_retention
            },
            history: options.history.clone(),
            snapshots: fitted.snapshots,
        };
        let groups = Groups::open(config).await;
        let groups =
            groups.map_err(|fault| in_dir(dir.as_ref(), "the replicas cannot be opened", fault))?;

        // Keep extra log for lagging nodes only with the default retention, so that limits set by
        // an operator are never exceeded.
        if options.log_retention.is_none() {
            groups.keep_log_for_catch_up(options.dead_after);
        }
        if options.snapshot_rate.is_some() {
            groups.cap_snapshot_rate();
        }
        Ok(Self { groups, exec, engine: (engine, engine_holders), log: (log, log_holders), dir })
    }

    /// Closes everything, the directory last. Closing an engine blocks.
    async fn close(self) {
        let Self { groups, exec, engine, log, dir } = self;
        // Waiting does not help if the disk hangs.
        let close_timeout = if groups.disk_hang().is_some() { END_TIMEOUT } else { SETTLE_TIMEOUT };

        // Wait for the replicas to stop, which may be slow on a busy machine. A process that exits
        // while they still use the engine can abort in RocksDB.
        let deadline = Instant::now() + END_TIMEOUT + close_timeout;
        if timeout_at(deadline, groups.shutdown()).await.is_err() {
            tracing::warn!("the replicas did not stop in time; they are left to the runtime");
        }
        drop(groups);

        let settled = timeout_at(deadline, exec.idle()).await;
        let closed = timeout(END_TIMEOUT, async {
            while Arc::strong_count(&engine.0) > engine.1 || Arc::strong_count(&log.0) > log.1 {
                sleep(POLL_EVERY).await;
            }
        });
        if closed.await.is_err() {
            let user = if settled.is_err() {
                "the disk is slow, and work on it is"
            } else {
                "the replicas are"
            };
            tracing::warn!("{user} still using the data directory; it is released when that ends");
        }

        let closing = tokio::spawn(exec.blocking(Box::new(move || {
            drop((engine, log));
            drop(dir);
        })));
        if timeout(close_timeout, closing).await.is_err() {
            tracing::warn!("the disk does not answer; the data directory is released when it does");
        }
    }
}

/// Like [`NodeId::staggered`], for a `usize`.
fn staggered(node: NodeId, most: usize) -> usize {
    usize::try_from(node.staggered(most as u64)).unwrap_or(most)
}

/// Reads the map from this node's replica of the system partition, if it has one. This must happen
/// before any replica is opened, because replicas vote and must know each node's store id from the
/// first message on. Otherwise a node that has lost its disk would briefly be trusted, and could
/// help elect a leader that lacks acknowledged entries.
fn learn(engine: Arc<dyn Engine>, map: &MapCopy) {
    // A read error is a fault of that replica, which is reported when the replica is opened.
    if let Ok(Some(system)) = Machine::open(engine, PartitionId::SYSTEM)
        && let Ok(held) = system::read_map(&system.reader())
    {
        map.publish(held);
    }
}

/// Converts a startup fault into an error with the directory's path and advice.
fn in_dir(dir: &dyn DataDir, what: &str, fault: Fault) -> Error {
    let advice = match &fault {
        _ if fault.is_disk_full() => Fault::DISK_FULL_ADVICE.to_owned(),
        Fault::Io { source, .. } if source.kind() != std::io::ErrorKind::NotFound => {
            "check that disk".to_owned()
        }
        Fault::Io { .. } | Fault::Corrupt { .. } => {
            let replace = "do not start it again as it is: move the directory away, and bring the \
                           node back under a new id";
            // A fault of the open engine has this advice already.
            let is_advised = fault.to_string().contains(Fault::DAMAGE_ADVICE);
            if is_advised {
                format!("otherwise, {replace}")
            } else {
                format!("{replace}; {}", Fault::DAMAGE_ADVICE)
            }
        }
        Fault::Format { .. } => "start the version that wrote it, or a newer one".to_owned(),
        Fault::Invariant(_) => "keep the directory for the report".to_owned(),
    };
    Error::with_source(
        ErrorKind::Storage,
        format!("data directory {}: {what}: {fault}; {advice}", dir.path().display()),
        fault,
    )
}

/// Transfers the leadership of one partition, retrying until another node leads. `turn` makes
/// different partitions choose different nodes. Returns immediately if this node is the only voter,
/// and never returns if no other voter can take over.
async fn hand_over(own: NodeId, group: Group, turn: usize) {
    while group.is_leader() {
        if group.status().voters.iter().all(|node| *node == own) {
            return;
        }
        if let Err(error) = group.hand_over(|_| true, turn).await {
            tracing::debug!(partition = %group.partition(), %error, "not handed over yet");
            sleep(POLL_EVERY).await;
        }
    }
}

/// Releases everything that keeps files open. Later calls fail because the node has stopped.
fn release(this: &ThisNode) {
    this.replicas.release();
    this.network.set_client(None);
}

fn refuse_new_work(this: &ThisNode) {
    this.admission.close();
    this.stopping.cancel();
}

impl Running {
    pub(crate) fn new(this: ThisNode, ground: Ground, alive: Alive) -> Self {
        // Marks the node as stopped if its runtime shuts down before the node is stopped. Clients
        // in use on other runtimes then get an error immediately, and keep no files open.
        let unstopped = std::mem::DropGuard::new(this.clone(), |this| {
            if !this.stopping.is_cancelled() {
                refuse_new_work(&this);
                this.aborting.cancel();
                release(&this);
            }
        });
        let tasks = vec![tokio::spawn(async move { unstopped.stopping.cancelled().await })];
        Self { this, tasks, ground, runtime: Handle::current(), alive }
    }

    /// Stops the node gracefully. Runs to completion even if the caller stops waiting.
    pub(crate) async fn stop(self) -> Result<(), JoinError> {
        let runtime = self.runtime.clone();
        let leaving = ending::begin();
        let stopping = runtime.spawn(async move {
            let _until_it_has_ended = (leaving, self.this.standing.announced_stops.token());
            handover::run(&self.this).await;
            let _ = timeout(self.this.network.allow(HAND_OVER_TIMEOUT, 6), self.hand_over()).await;
            self.this.admission.close();
            let _ = timeout(LEARNER_TIMEOUT, self.fill_learners()).await;
            refuse_new_work(&self.this);
            let _ = timeout(self.this.network.allow(FINISH_TIMEOUT, 2), self.idle()).await;
            // Do not flush if the data directory was deleted, moved or replaced. Another directory
            // with the same file names may have taken its place.
            if !self.this.standing.is_lost() {
                upkeep::before_stop(&self.this).await;
                let _ = timeout(FLUSH_TIMEOUT, self.ground.groups.flush()).await;
            }
            self.end().await;
        });
        stopping.await
    }

    /// Stops the node immediately, in the background. The handle completes when the directory has
    /// been released.
    pub(crate) fn abandon(self) -> JoinHandle<()> {
        refuse_new_work(&self.this);
        self.this.aborting.cancel();
        let leaving = ending::begin();
        self.runtime.clone().spawn(async move {
            self.end().await;
            drop(leaving);
        })
    }

    /// Transfers the leadership of every partition that this node leads to another voter. The
    /// transfers run concurrently, because each takes an election.
    async fn hand_over(&self) {
        let transfers = self
            .this
            .replicas
            .led()
            .zip(0..)
            .map(|(group, turn)| hand_over(self.this.node, group, turn));
        join_all(transfers).await;
    }

    /// Waits until the responsive learners have every entry. No write has waited for them, and they
    /// hold the only copy if this node's disk does not return.
    async fn fill_learners(&self) {
        let is_awaited = |group: &Group| {
            let Some(node) = group.descriptor().learner().map(|learner| learner.node) else {
                return false;
            };
            let answers = self.this.peers.answered().get(&node) == Some(&true);
            answers && group.is_leader() && !group.status().caught_up.contains(&node)
        };
        while self.this.replicas.all().iter().any(is_awaited) {
            sleep(POLL_EVERY).await;
        }
    }

    /// Waits until all admitted calls have finished, and all loops and services have stopped.
    async fn idle(&self) {
        while !self.this.admission.is_idle() || self.tasks.iter().any(|task| !task.is_finished()) {
            sleep(POLL_EVERY).await;
        }
    }

    /// Stops all tasks, aborting them if necessary, and releases the data directory.
    async fn end(self) {
        let Self { this, tasks, ground, runtime: _, alive } = self;
        this.aborting.cancel();
        let deadline = Instant::now() + END_TIMEOUT;
        for mut task in tasks {
            if timeout_at(deadline, &mut task).await.is_err() {
                task.abort();
            }
        }
        release(&this);
        ground.close().await;
        drop(alive);
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::{Incarnation, Level, StoreId};
    use tokio::sync::mpsc;

    use super::*;
    use crate::Node;
    use crate::base::env::Env;
    use crate::base::options::NodeOptions;
    use crate::cluster::members::level;

    /// Tests what a start opens before any task runs.
    #[tokio::test(flavor = "multi_thread")]
    async fn whose_disk_is_whose_is_known_before_there_are_replicas() {
        let folder = tempfile::tempdir().expect("a folder");
        let options = NodeOptions {
            data_dir: folder.path().join("node"),
            listen: "127.0.0.1:0".to_owned(),
            ..NodeOptions::default()
        };
        let node = Node::start(options.clone()).await.expect("starts");
        node.ready(Duration::from_secs(30)).await.expect("ready");
        let registered = async {
            while node
                .client()
                .refresh_map()
                .await
                .is_ok_and(|map| map.nodes.iter().any(|info| info.store.is_none()))
            {
                sleep(POLL_EVERY).await;
            }
        };
        timeout(Duration::from_secs(30), registered).await.expect("it is registered");
        node.stop().await;
        drop(node);

        let env = Env::production();
        let dir = env.data_dirs.open(&options.data_dir).expect("free again");
        let identity = Identity::load(dir.as_ref()).expect("has one");
        let map = Arc::new(MapCopy::new(vec![]));
        let peers = Arc::new(Peers::new(map.clone(), env.dial.clone(), mpsc::channel(1).0));
        let (changed, _) = watch::channel(0);
        let lineage = Lineage::of(Incarnation { starts: 9, nonce: 9 });
        let start = (&identity, &lineage, true);
        let level = level::open(dir.as_ref(), Level::NEWEST).expect("known");
        let level = ClusterLevel::new(level, Level::NEWEST);
        let settings = Settings::check(env, options).expect("valid");
        let ground = Ground::open(&settings, start, &level, dir, (&map, &peers), changed)
            .await
            .expect("opens");
        let known: Vec<Option<StoreId>> =
            map.current().nodes.iter().map(|info| info.store).collect();
        assert_eq!(known, [Some(identity.store)]);
        ground.close().await;
    }
}

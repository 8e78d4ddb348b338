//! Cuts the power of a snapshot's receiver at each of its disk operations in turn, from the offer
//! until it applies the log again.
//!
//! ```text
//!   begin ── stage each chunk ── seal ── flush ── install ── purge the log ── append ── apply
//!   └───────────────── the old state ──────────┘  └─────────────── the new state ───────────┘
//! ```
//!
//! All nodes run on one thread with a paused clock, so the log and the engine are captured at the
//! same instant.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_storage::disk::SimulatedDisk;
use kontiki_storage::engine::{Engine as _, MemoryEngine};
use kontiki_storage::log::{Log, LogOptions, Record};
use kontiki_storage::machine::Machine;
use kontiki_types::read::ReadData;
use kontiki_types::{
    Descriptor, KeyRange, NamespaceId, NodeId, Op, PartitionId, Read, ReadLevel, Write, key,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::base::codec;
use crate::base::type_config::{Entry, LeaderId, LogId, Vote};
use crate::testing::Wires;
use crate::testing::cluster::{
    Cluster, PARTITION, TestNode, WAIT, config, descriptor, eventually, user,
};
use crate::{Exec, Groups, GroupsConfig, LogRetention, LogWriter, SnapshotOptions};

/// The index of the node that receives the snapshot.
const RECEIVER: usize = 2;
/// A partition whose only replica is on the receiver.
const NEIGHBOUR: PartitionId = PartitionId(3);
const NEIGHBOUR_NAMESPACE: NamespaceId = NamespaceId(2);
/// The number of rows. They fill several chunks.
const ROWS: usize = 40;
/// The number of entries that a log keeps.
const KEPT: u64 = 16;
/// The duration of each disk operation.
const STEP_TAKES: Duration = Duration::from_millis(1);

/// What a power cut does to the unsynced writes of the log.
#[derive(Clone, Copy, Debug)]
enum Unsynced {
    Lost,
    Kept,
}

/// The state in which a power cut has left the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Left {
    Old,
    /// The snapshot is installed, and the log still ends before it.
    Installed,
    Purged,
}

/// The durable state of a node.
#[derive(Clone)]
struct Disks {
    log: SimulatedDisk,
    engine: Arc<MemoryEngine>,
}

/// The power supply of a node, which can fail after a given number of disk operations.
struct Power {
    node: NodeId,
    wires: Wires,
    disks: Disks,
    /// The number of operations that may still complete, if a cut is scheduled.
    cut: Mutex<Option<(u64, Unsynced)>>,
    /// The disk contents that have survived the power cut. The old process keeps running in
    /// isolation, and no longer affects them.
    survivors: Mutex<Option<Disks>>,
}

impl Power {
    fn step(&self) {
        let mut cut = self.cut.lock();
        match cut.take() {
            Some((0, unsynced)) => {
                self.wires.cut(self.node, true);
                let log = match unsynced {
                    Unsynced::Lost => self.disks.log.survivors(),
                    Unsynced::Kept => self.disks.log.copy(),
                };
                *self.survivors.lock() = Some(Disks { log, engine: self.disks.engine.reopened() });
            }
            Some((steps, unsynced)) => *cut = Some((steps - 1, unsynced)),
            None => {}
        }
    }

    fn has_failed(&self) -> bool {
        self.survivors.lock().is_some()
    }
}

/// Runs disk operations as tasks, and counts them as steps at which the power can be cut. Each
/// piece of blocking work is one step, and so is each log write before its sync.
struct Stepwise(Arc<Power>);

impl Exec for Stepwise {
    fn spawn_log_writer(&self, writer: LogWriter) -> io::Result<()> {
        let power = self.0.clone();
        tokio::spawn(writer.run_inline_with(move || {
            power.step();
            tokio::time::sleep(STEP_TAKES)
        }));
        Ok(())
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        let power = self.0.clone();
        let running = tokio::spawn(async move {
            sleep(STEP_TAKES).await;
            work();
            power.step();
        });
        running.map(drop).boxed()
    }
}

fn log_options() -> LogOptions {
    LogOptions { segment_bytes: 32 * 1024, spare_segments: 0, ..LogOptions::default() }
}

async fn open(cluster: &mut Cluster, at: usize, disks: Disks) -> Arc<Power> {
    cluster.nodes[at].engine = disks.engine.clone();
    let node = cluster.nodes[at].id;
    let wires = cluster.wires.clone();
    let disk = Arc::new(disks.log.clone());
    let power =
        Arc::new(Power { node, wires, disks, cut: Mutex::default(), survivors: Mutex::default() });
    let config = GroupsConfig {
        disk,
        log: log_options(),
        exec: Arc::new(Stepwise(power.clone())),
        retention: LogRetention {
            entries_per_group: KEPT,
            every_ms: 20,
            ..LogRetention::default()
        },
        snapshots: SnapshotOptions { chunk_bytes: 1024, ..SnapshotOptions::default() },
        ..config(&cluster.nodes[at], &cluster.wires)
    };
    let groups = Groups::open(config).await.expect("opens");
    cluster.wires.plug(&groups);
    cluster.groups[at] = Some(groups);
    power
}

fn rows() -> Vec<Bytes> {
    (0..ROWS).map(|row| user(&format!("row-{row:02}"))).collect()
}

fn neighbour_rows() -> Vec<Bytes> {
    vec![key::internal(NEIGHBOUR_NAMESPACE, b"row")]
}

/// Sets all `keys` to `value` in one entry.
async fn write(cluster: &Cluster, partition: PartitionId, keys: Vec<Bytes>, value: &'static str) {
    let ops = keys.into_iter().map(|key| Op::Put { key, value: Bytes::from(value) }).collect();
    let write = Write { epoch: descriptor().epoch, request: None, conditions: vec![], ops };
    eventually("a write is acknowledged", async || {
        let mut replicas =
            cluster.groups.iter().flatten().filter_map(|groups| groups.get(partition));
        let Some(leader) = replicas.find(|replica| replica.is_leader()) else { return false };
        leader.write(write.clone()).await.is_ok()
    })
    .await;
}

/// Returns the distinct values that a read has found.
fn values(data: ReadData) -> BTreeSet<Option<Bytes>> {
    let ReadData::Values(rows) = data else { panic!("asked for values") };
    rows.into_iter().map(|row| row.map(|row| row.value)).collect()
}

fn only(value: &'static str) -> BTreeSet<Option<Bytes>> {
    [Some(Bytes::from(value))].into()
}

fn are_equal(cluster: &Cluster) -> bool {
    let hash = |node: &TestNode| {
        Machine::export(node.engine.view(), PARTITION)
            .expect("reads")
            .expect("a replica")
            .content_hash()
            .expect("reads")
    };
    cluster.nodes.iter().map(hash).collect::<BTreeSet<_>>().len() == 1
}

/// Starts three nodes and isolates the receiver until it needs a snapshot. Returns its power
/// supply, and the first index that it lacks.
async fn fall_behind() -> (Cluster, Arc<Power>, u64) {
    let mut cluster = Cluster::empty();
    let mut powers = Vec::new();
    for id in 1..=3 {
        let at = cluster.nodes.len();
        let node = TestNode::new(id);
        let disks = Disks { log: SimulatedDisk::new(id), engine: node.engine.clone() };
        cluster.nodes.push(node);
        cluster.groups.push(None);
        powers.push(open(&mut cluster, at, disks).await);
        cluster.groups(at).create(descriptor()).await.expect("creates");
    }
    let power = powers.swap_remove(RECEIVER);
    cluster.group(0).initialize().await.expect("initialises");
    write(&cluster, PARTITION, rows(), "old").await;
    eventually("all have the old state", async || are_equal(&cluster)).await;
    cluster.wires.cut(power.node, true);

    // Creating a replica flushes the engine, so the old state is durable. The neighbour's write is
    // only in the log.
    let neighbour =
        Descriptor::new(NEIGHBOUR, KeyRange::namespace(NEIGHBOUR_NAMESPACE), &[power.node]);
    cluster
        .groups(RECEIVER)
        .create(neighbour)
        .await
        .expect("creates")
        .initialize()
        .await
        .expect("initialises");
    write(&cluster, NEIGHBOUR, neighbour_rows(), "stays").await;

    let lacks = cluster.group(RECEIVER).log().last_index().expect("it has entries") + 1;
    write(&cluster, PARTITION, rows(), "new").await;
    for _ in 0..2 * KEPT {
        write(&cluster, PARTITION, vec![user("filler")], "v").await;
    }
    eventually("its entries are gone", async || {
        (0..RECEIVER).all(|at| cluster.group(at).log().first_index() > lacks)
    })
    .await;
    (cluster, power, lacks)
}

/// Checks that the rows and the applied position are all old or all new.
fn examine(cluster: &Cluster, survivors: &Disks, lacks: u64, case: &str) -> Left {
    let machine =
        Machine::open(survivors.engine.reopened(), PARTITION).expect("opens").expect("a replica");
    let is_new = machine.applied_index() >= lacks;
    let found =
        values(machine.reader().read(&Read::Get { keys: rows() }, None).expect("reads").data);
    assert_eq!(found, only(if is_new { "new" } else { "old" }), "{case}");
    let (_, log) =
        Log::open(Arc::new(survivors.log.copy()), cluster.groups(RECEIVER).store(), log_options())
            .expect("opens");
    match (is_new, log.groups[&PARTITION].purged.is_some()) {
        (false, false) => Left::Old,
        (false, true) => panic!("{case}: the log was purged before the snapshot was durable"),
        (true, false) => Left::Installed,
        (true, true) => Left::Purged,
    }
}

/// Appends an entry at `index`. It comes from a leader that was elected after the snapshot's last
/// entry and that never committed anything.
fn append_uncommitted(cluster: &Cluster, survivors: &Disks, index: u64) {
    let leader_id = LeaderId { term: 1000, node_id: 1 };
    let (head, body) = codec::encode_entry(&Entry {
        log_id: LogId { leader_id, index },
        payload: openraft::EntryPayload::Blank,
    });
    let vote = codec::encode_vote(&Vote { leader_id, committed: true });
    let (mut log, _) =
        Log::open(Arc::new(survivors.log.clone()), cluster.groups(RECEIVER).store(), log_options())
            .expect("opens");
    log.write(&[
        Record::Vote { group: PARTITION, vote },
        Record::Entry { group: PARTITION, index, head, body },
    ])
    .expect("writes");
    log.sync().expect("syncs");
}

/// Cuts the receiver's power after `steps` disk operations, and checks that it recovers. Returns
/// `None` if it catches up before the cut.
async fn cut_after(steps: u64, unsynced: Unsynced) -> Option<Left> {
    let case = format!("a power cut after {steps} steps, with unsynced writes {unsynced:?}");
    let (mut cluster, power, lacks) = fall_behind().await;
    let scheduled = power.clone();
    let mut cut = Some((steps, unsynced));
    // Start counting disk operations when the snapshot is offered.
    cluster.wires.tamper(move |message| {
        if let Some(cut) = cut.take() {
            *scheduled.cut.lock() = Some(cut);
        }
        vec![Some(message)]
    });
    cluster.wires.cut(power.node, false);
    eventually(&case, async || {
        power.has_failed() || cluster.groups(RECEIVER).snapshot_stats().installed > 0
    })
    .await;
    write(&cluster, PARTITION, vec![user("after")], "v").await;
    eventually(&case, async || power.has_failed() || are_equal(&cluster)).await;
    let survivors = power.survivors.lock().clone()?;
    let left = examine(&cluster, &survivors, lacks, &case);

    cluster.groups(RECEIVER).shutdown().await;
    if left == Left::Installed && matches!(unsynced, Unsynced::Lost) {
        append_uncommitted(&cluster, &survivors, lacks);
    }
    open(&mut cluster, RECEIVER, survivors).await;
    assert_eq!(cluster.group(RECEIVER).log().first_index() > lacks, left != Left::Old, "{case}");
    let neighbour = cluster.groups(RECEIVER).get(NEIGHBOUR).expect("open");
    let read = Read::Get { keys: neighbour_rows() };
    eventually(&case, async || neighbour.read(&ReadLevel::Linearizable, &read, WAIT).await.is_ok())
        .await;
    let found = neighbour.read(&ReadLevel::Linearizable, &read, WAIT).await.expect("reads");
    assert_eq!(values(found.data), only("stays"), "{case}");

    cluster.wires.cut(power.node, false);
    write(&cluster, PARTITION, vec![user("last")], "v").await;
    eventually(&case, async || are_equal(&cluster)).await;
    for status in cluster.running().map(|replica| replica.status()) {
        assert!(status.fault.is_none() && status.reverted.is_empty(), "{case}: {status:?}");
    }
    for groups in cluster.groups.iter().flatten() {
        groups.shutdown().await;
    }
    Some(left)
}

async fn cut_at_every_step(unsynced: Unsynced) {
    let mut steps = 0;
    let mut reached = BTreeSet::new();
    while let Some(left) = cut_after(steps, unsynced).await {
        reached.insert(left);
        steps += 1;
    }
    assert_eq!(
        reached,
        BTreeSet::from([Left::Old, Left::Installed, Left::Purged]),
        "in {steps} steps"
    );
}

#[tokio::test(start_paused = true)]
async fn a_receiver_recovers_from_a_power_cut_at_any_step_that_loses_unsynced_writes() {
    cut_at_every_step(Unsynced::Lost).await;
}

#[tokio::test(start_paused = true)]
async fn a_receiver_recovers_from_a_power_cut_at_any_step_that_keeps_unsynced_writes() {
    cut_at_every_step(Unsynced::Kept).await;
}

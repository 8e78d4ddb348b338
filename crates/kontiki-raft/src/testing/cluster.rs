//! A cluster in one process: the real log on real files, the real state machine on an in-memory
//! engine, openraft, and a network whose links can be cut.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_storage::disk::FileDisk;
use kontiki_storage::engine::{Engine, MemoryEngine};
use kontiki_storage::log::LogOptions;
use kontiki_types::command::OwnedWrite;
use kontiki_types::partition::{Incarnation, Replica, Role};
use kontiki_types::read::ReadData;
use kontiki_types::{
    CallError, ClusterId, ClusterLevel, Descriptor, KeyRange, Level, Lineage, NamespaceId, NodeId,
    Op, PartitionId, Read, ReadLevel, ReplicaId, RequestId, StoreId, Token, Version, Write,
    WriteReply, key,
};
use tempfile::TempDir;

use crate::testing::full::{Fillable, FillableDisk, Troubles};
use crate::testing::{Acquaintance, Threads, Wires, copy_files};
use crate::{
    Group, Groups, GroupsConfig, HistoryOptions, LogRetention, RaftOptions, SnapshotOptions,
};

pub(crate) const PARTITION: PartitionId = PartitionId(2);
pub(crate) const WAIT: Duration = Duration::from_secs(10);

pub(crate) struct TestNode {
    pub(crate) id: NodeId,
    pub(crate) dir: TempDir,
    pub(crate) engine: Arc<MemoryEngine>,
    /// The faults injected into the node's disk.
    pub(crate) troubles: Arc<Troubles>,
}

impl std::ops::Deref for TestNode {
    type Target = Troubles;

    fn deref(&self) -> &Troubles {
        &self.troubles
    }
}

impl TestNode {
    pub(crate) fn new(id: u64) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        Self { id: NodeId(id), dir, engine: MemoryEngine::new(), troubles: Arc::default() }
    }

    /// Copies the node's data, like a backup taken while the node is stopped.
    pub(crate) fn copy(&self) -> Self {
        let copy = Self::new(self.id.0);
        copy_files(self.dir.path(), copy.dir.path());
        let mut rows = kontiki_storage::engine::Batch::new();
        let mut cursor = self.engine.cursor(&[], &[]).expect("a cursor");
        cursor.seek(&[]).expect("seeks");
        while cursor.valid() {
            rows.put(cursor.key(), cursor.value());
            cursor.next().expect("moves");
        }
        copy.engine.write(&rows).expect("writes");
        copy.engine.flush().expect("flushes");
        copy
    }
}

pub(crate) struct Cluster {
    pub(crate) wires: Wires,
    pub(crate) nodes: Vec<TestNode>,
    pub(crate) groups: Vec<Option<Arc<Groups>>>,
    pub(crate) retention: LogRetention,
    pub(crate) snapshots: SnapshotOptions,
    pub(crate) options: RaftOptions,
}

pub(crate) fn config(node: &TestNode, wires: &Wires) -> GroupsConfig {
    let engine: Arc<dyn Engine> =
        Arc::new(Fillable { engine: node.engine.clone(), troubles: node.troubles.clone() });
    GroupsConfig {
        cluster: ClusterId([7; 16]),
        cluster_name: "test".into(),
        node: node.id,
        store: StoreId([node.id.0 as u8; 16]),
        lineage: Lineage::of(Incarnation::UNKNOWN),
        had_log: false,
        members: Arc::new(Acquaintance::default()),
        level: ClusterLevel::new(Level::NEWEST, Level::NEWEST),
        disk: Arc::new(FillableDisk {
            disk: FileDisk::open(node.dir.path()).expect("a directory"),
            troubles: node.troubles.clone(),
        }),
        log: LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() },
        engine,
        transport: Arc::new(wires.clone()),
        wall_ms: Arc::new(|| 1_700_000_000_000),
        exec: Arc::new(Threads),
        effects: Arc::new(|_, _| {}),
        options: options(),
        retention: LogRetention::default(),
        history: HistoryOptions::default(),
        snapshots: SnapshotOptions::default(),
    }
}

/// Makes groups quiesce as early as possible, because every property must also hold for quiescent
/// groups.
fn options() -> RaftOptions {
    RaftOptions { rest_after_ms: 100, ..RaftOptions::default() }
}

/// Returns the descriptor of the test partition, with a voter on each of the first `voters` nodes.
pub(crate) fn descriptor_on(voters: u64) -> Descriptor {
    let nodes: Vec<_> = (1..=voters).map(NodeId).collect();
    Descriptor::new(PARTITION, KeyRange::namespace(NamespaceId::DEFAULT), &nodes)
}

pub(crate) fn descriptor() -> Descriptor {
    descriptor_on(3)
}

impl Cluster {
    /// Starts three nodes, all voters.
    pub(crate) async fn start() -> Self {
        Self::start_with(3, LogRetention::default()).await
    }

    /// Starts `voters` nodes, all voters, with the given log retention.
    pub(crate) async fn start_with(voters: u64, retention: LogRetention) -> Self {
        Self::start_as(voters, retention, SnapshotOptions::default()).await
    }

    /// Like `start_with`, with the given snapshot options.
    pub(crate) async fn start_as(
        voters: u64,
        retention: LogRetention,
        snapshots: SnapshotOptions,
    ) -> Self {
        Self { retention, snapshots, ..Self::empty() }.filled(voters).await
    }

    /// Starts three nodes, all voters, with an election timeout of an hour.
    pub(crate) async fn start_patient() -> Self {
        Self::start_timed(RaftOptions {
            election_min_ms: 3_600_000,
            election_max_ms: 3_600_001,
            ..options()
        })
        .await
    }

    /// Starts three nodes, all voters, with the given Raft timers.
    pub(crate) async fn start_timed(options: RaftOptions) -> Self {
        Self { options, ..Self::empty() }.filled(3).await
    }

    pub(crate) fn empty() -> Self {
        let retention = LogRetention::default();
        let snapshots = SnapshotOptions::default();
        Self {
            wires: Wires::default(),
            nodes: vec![],
            groups: vec![],
            retention,
            snapshots,
            options: options(),
        }
    }

    /// Adds `voters` nodes to an empty cluster and starts them, all as voters.
    pub(crate) async fn filled(mut self, voters: u64) -> Self {
        let cluster = &mut self;
        for id in 1..=voters {
            let at = cluster.add_node(id).await;
            cluster.groups(at).create(descriptor_on(voters)).await.expect("creates");
        }
        cluster.group(0).initialize().await.expect("initialises");
        self
    }

    /// Adds an empty node and returns its index.
    pub(crate) async fn add_node(&mut self, id: u64) -> usize {
        self.nodes.push(TestNode::new(id));
        self.groups.push(None);
        let at = self.nodes.len() - 1;
        self.open(at).await;
        at
    }

    /// Starts a node with its existing data.
    pub(crate) async fn open(&mut self, at: usize) {
        let config = GroupsConfig {
            retention: self.retention.clone(),
            snapshots: self.snapshots.clone(),
            options: self.options.clone(),
            ..config(&self.nodes[at], &self.wires)
        };
        let groups = Groups::open(config).await.expect("opens");
        self.wires.plug(&groups);
        self.groups[at] = Some(groups);
    }

    /// Stops a node gracefully.
    pub(crate) async fn stop(&mut self, at: usize) {
        if let Some(groups) = self.groups[at].take() {
            groups.flush().await.expect("flushes");
            groups.shutdown().await;
        }
    }

    /// Stops a node as a crash would, so that its engine may lose unflushed data.
    pub(crate) async fn crash(&mut self, at: usize) {
        self.crash_keeping(at, at as u64).await;
    }

    /// Crashes a node. `coin` determines how much unflushed data its engine keeps.
    pub(crate) async fn crash_keeping(&mut self, at: usize, coin: u64) {
        if let Some(groups) = self.groups[at].take() {
            groups.shutdown().await;
        }
        self.nodes[at].engine.crash(coin);
    }

    pub(crate) fn groups(&self, at: usize) -> &Arc<Groups> {
        self.groups[at].as_ref().expect("running")
    }

    pub(crate) fn group(&self, at: usize) -> Group {
        self.groups(at).get(PARTITION).expect("open")
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = Group> {
        self.groups.iter().flatten().filter_map(|groups| groups.get(PARTITION))
    }

    /// Returns the index of the node that holds a replica.
    pub(crate) fn place_of(&self, group: &Group) -> usize {
        let holds = |groups: &Arc<Groups>| {
            groups.get(PARTITION).is_some_and(|held| held.replica() == group.replica())
        };
        self.groups.iter().position(|groups| groups.as_ref().is_some_and(holds)).expect("running")
    }

    /// Returns the leader: a running replica that answers a linearizable read.
    pub(crate) async fn leader(&self) -> Group {
        let search = async {
            loop {
                for group in self.running() {
                    if group.is_leader()
                        && group
                            .read(&ReadLevel::Linearizable, &Read::Clock, Duration::from_secs(1))
                            .await
                            .is_ok()
                    {
                        return group;
                    }
                }
                let mut watches: Vec<_> = self.running().map(|group| group.leadership()).collect();
                let changes = watches.iter_mut().map(|watch| Box::pin(watch.changed()));
                let _ = tokio::time::timeout(
                    Duration::from_millis(100),
                    futures::future::select_all(changes),
                )
                .await;
            }
        };
        tokio::time::timeout(WAIT, search).await.expect("a leader in time")
    }

    /// Retries an operation on the leader until it succeeds. The leader may change, and the
    /// operation may have to wait for an earlier one to finish.
    pub(crate) async fn on_leader<T>(
        &self,
        what: &str,
        mut step: impl AsyncFnMut(&Group) -> Result<T, CallError>,
    ) -> T {
        let trying = async {
            loop {
                let leader = self.leader().await;
                match step(&leader).await {
                    Ok(done) => return done,
                    Err(error @ CallError::Reject(_)) => panic!("{what}: {error}"),
                    Err(_) => tokio::task::yield_now().await,
                }
            }
        };
        tokio::time::timeout(3 * WAIT, trying)
            .await
            .unwrap_or_else(|_| panic!("{what}: not in time"))
    }

    /// Adds a replica on a node to the descriptor and opens it there. It is not a learner yet.
    pub(crate) async fn join(&self, leader: &Group, at: usize) -> ReplicaId {
        let mut descriptor = leader.descriptor().as_ref().clone();
        let replica = descriptor.next_replica;
        descriptor.replicas.push(Replica {
            id: replica,
            node: self.nodes[at].id,
            role: Role::Joining,
        });
        descriptor.next_replica = ReplicaId(replica.0 + 1);
        descriptor.epoch.conf += 1;
        leader.set_descriptor(descriptor.clone()).await.expect("announced");
        self.groups(at).create_empty(descriptor, replica).await.expect("opened");
        replica
    }

    /// Adds an opened replica to the group as a learner.
    pub(crate) async fn add_learner(&self, replica: ReplicaId, node: NodeId) {
        self.on_leader("the learner", async |leader| {
            leader.add_learner(replica, node, leader.membership().seen).await
        })
        .await;
    }

    /// Waits until a replica has (nearly) the whole log.
    pub(crate) async fn caught_up(&self, replica: ReplicaId) {
        eventually("it catches up", async || {
            self.leader().await.membership().lag(replica).is_some_and(|lag| lag < 8)
        })
        .await;
    }

    /// Writes on the leader, and retries until the write is acknowledged.
    pub(crate) async fn write(&self, name: &str, value: &str) -> WriteReply {
        self.on_leader("a write", async |leader| leader.write(put(name, value, None)).await).await
    }
}

/// Polls until a condition holds, with a timeout. Use it for conditions that no event signals.
pub(crate) async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(3 * WAIT, waiting).await.unwrap_or_else(|_| panic!("{what}: not in time"));
}

pub(crate) fn user(name: &str) -> Bytes {
    key::internal(NamespaceId::DEFAULT, name.as_bytes())
}

pub(crate) fn put(name: &str, value: &str, request: Option<RequestId>) -> OwnedWrite {
    let op = Op::Put { key: user(name), value: Bytes::copy_from_slice(value.as_bytes()) };
    Write { epoch: descriptor().epoch, request, conditions: vec![], ops: vec![op] }
}

pub(crate) async fn get(
    group: &Group,
    level: &ReadLevel,
    name: &str,
) -> Result<Option<Bytes>, CallError> {
    let reply =
        group.read(level, &Read::Get { keys: vec![user(name)] }, Duration::from_secs(2)).await?;
    let ReadData::Values(values) = reply.data else { panic!("asked for values") };
    Ok(values.into_iter().next().flatten().map(|row| row.value))
}

/// Returns the read level of a client that has observed this version.
pub(crate) fn seen(version: Version) -> ReadLevel {
    let mut token = Token::default();
    token.observe(PARTITION, version);
    ReadLevel::AtLeast(token)
}

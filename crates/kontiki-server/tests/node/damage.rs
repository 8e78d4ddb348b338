//! A flipped bit in a table file of RocksDB. In a cluster, the node gives up all its replicas and
//! gets new ones. A single node reports the damage and keeps its files.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kontiki_client::{Client, ScanOptions};
use kontiki_server::env::{DataDir, DataDirs, Env};
use kontiki_server::{Node, NodeBuilder};
use kontiki_storage::disk::Disk;
use kontiki_storage::engine::{Engine, Health, RocksEngine, RocksOptions};
use kontiki_types::check::Finding;
use kontiki_types::{Bytes, Error, Fault, Level, NodeId, PartitionMap, Role};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use crate::three::start;
use crate::{PATIENCE, eventually, stop, three_options};

const KEYS: u8 = 200;
/// The number of the key whose block is damaged. The block is far from the metadata that RocksDB
/// reads when it opens the table, and from the other partition's keys.
const DAMAGED: u8 = 60;
const N3: NodeId = NodeId(3);

/// Gives the test access to the engine of a node with a real data directory.
#[derive(Clone, Default)]
struct Observed(Arc<OnceLock<Weak<dyn Engine>>>);

impl Observed {
    /// Compacts the whole engine, and returns its health afterwards.
    async fn compact(&self) -> Health {
        let engine = self.0.get().and_then(Weak::upgrade).expect("the node runs");
        let compacted =
            tokio::task::spawn_blocking(move || engine.compact(b"", b"").map(|()| engine.health()));
        compacted.await.expect("it ends").unwrap_or_else(Health::Stuck)
    }
}

impl DataDirs for Observed {
    fn open(&self, path: &Path) -> Result<Arc<dyn DataDir>, Error> {
        Ok(Arc::new(ObservedDir(Env::production().data_dirs.open(path)?, self.clone())))
    }
}

struct ObservedDir(Arc<dyn DataDir>, Observed);

impl DataDir for ObservedDir {
    fn path(&self) -> &Path {
        self.0.path()
    }

    fn entries(&self) -> io::Result<Vec<String>> {
        self.0.entries()
    }

    fn root(&self) -> io::Result<Arc<dyn Disk>> {
        self.0.root()
    }

    fn log(&self) -> io::Result<Arc<dyn Disk>> {
        self.0.log()
    }

    fn engine(&self, options: &RocksOptions) -> Result<Arc<dyn Engine>, Fault> {
        self.0.engine(options).inspect(|engine| drop(self.1.0.set(Arc::downgrade(engine))))
    }
}

/// Returns a key and its value. The value cannot be compressed, so it can be found in a table file.
fn row(number: u8) -> (Bytes, Bytes) {
    let mut value = vec![0; 2000];
    SmallRng::seed_from_u64(number.into()).fill_bytes(&mut value);
    (vec![number, b'k'].into(), value.into())
}

/// A running cluster, whose last node has a damaged table file.
struct Damaged {
    nodes: Vec<Node>,
    /// The map from before the damage.
    before: Arc<PartitionMap>,
    observed: Observed,
    table: PathBuf,
    table_bytes: Vec<u8>,
}

/// Damages a table of a stopped node, and returns its path and its bytes.
fn flip_bit(options: &NodeBuilder) -> (PathBuf, Vec<u8>) {
    // Compact into a single table. Otherwise a compaction could be due when the node starts, and
    // find the damage too early.
    let engine =
        RocksEngine::open(&options.options().data_dir.join("data"), RocksOptions::default())
            .expect("opens");
    engine.compact(b"", b"").expect("compacts");
    drop(engine);
    let files = std::fs::read_dir(options.options().data_dir.join("data"))
        .expect("lists")
        .map(|file| file.expect("lists").path());
    let (_, value) = row(DAMAGED);
    let holds_it = |table: PathBuf| {
        let bytes = std::fs::read(&table).expect("reads");
        bytes
            .windows(32)
            .position(|window| window == &value[1000..1032])
            .map(|at| (table, bytes, at))
    };
    let tables = files.filter(|file| file.extension().is_some_and(|extension| extension == "sst"));
    let (table, mut bytes, at) =
        tables.filter_map(holds_it).max().expect("a table holds the value");
    bytes[at] ^= 1;
    std::fs::write(&table, &bytes).expect("writes");
    (table, bytes)
}

/// Starts the nodes and writes all rows. Then restarts the last node with a flipped bit.
async fn with_flipped_bit(options: &[NodeBuilder]) -> Damaged {
    let mut nodes = start(options).await;
    let client = nodes[0].client().with_timeout(PATIENCE);
    try_join_all((0..KEYS).map(row).map(|(key, value)| client.put(key, value))).await.expect("put");
    eventually("the level has risen", async || {
        nodes.iter().all(|node| node.status().cluster_level == Level::NEWEST)
    })
    .await;
    // A replica check also waits until every replica has applied the rows.
    assert_eq!(first_finding(&client).await, None);
    let before = client.refresh_map().await.expect("a map");
    drop(client);
    stop(nodes.pop()).await;

    let options = options.last().expect("a node");
    let (table, bytes) = flip_bit(options);
    let observed = Observed::default();
    let env = Env { data_dirs: Arc::new(observed.clone()), ..Env::production() };
    let node =
        options.clone().start_in(env).await.expect("opening does not read the damaged block");
    node.ready(PATIENCE).await.expect("ready");
    nodes.push(node);
    Damaged { nodes, before, observed, table, table_bytes: bytes }
}

async fn first_finding(client: &Client) -> Option<Finding> {
    let mut check = client.check_replicas();
    while let Some(span) = check.next().await.expect("checked") {
        if span.finding.is_some() {
            return span.finding;
        }
    }
    None
}

fn names(finding: &Finding, node: NodeId, table: &Path) -> bool {
    let file = table.file_name().expect("a name").to_string_lossy();
    [&format!("on {node} is damaged"), "checksum mismatch", &file]
        .iter()
        .all(|words| finding.detail.contains(words))
}

/// Waits until the third node has only new replicas, and checks that they hold all rows in
/// undamaged files.
async fn expect_repair(Damaged { nodes, before, observed, table, table_bytes }: Damaged) {
    let client = nodes[0].client().with_timeout(PATIENCE);
    eventually("all replicas of the damaged node are replaced", async || {
        let map = client.refresh_map().await.expect("a map");
        map.partitions.iter().zip(&before.partitions).all(|(now, before)| {
            !now.is_changing()
                && now
                    .replica_on(N3)
                    .is_some_and(|new| new.role == Role::Voter && new.id >= before.next_replica)
        })
    })
    .await;
    let kept =
        std::fs::read(table.with_file_name("damaged-table")).expect("the damaged table is kept");
    assert!(kept == table_bytes, "the copy differs from the damaged table");
    let health = observed.compact().await;
    assert!(matches!(health, Health::Well), "{health:?}");
    nodes[2].ready(PATIENCE).await.expect("ready");
    assert_eq!((nodes[2].id(), nodes[2].fault()), (N3, None));

    assert_eq!(first_finding(&client).await, None);
    eventually("the findings are gone", async || {
        client
            .replica_reports()
            .await
            .expect("reported")
            .iter()
            .all(|report| report.finding.is_none())
    })
    .await;
    let rows = client.scan(ScanOptions::all()).map_ok(|row| (row.key, row.value));
    let rows: BTreeMap<_, _> = rows.try_collect().await.expect("scanned");
    assert!(
        rows == (0..KEYS).map(row).collect(),
        "{} of {KEYS} rows are there, or one has another value",
        rows.len()
    );
    stop(nodes).await;
}

fn options(root: &Path) -> Vec<NodeBuilder> {
    three_options(root).into_iter().map(|options| options.partitions(2)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_finds_a_flipped_bit_and_the_node_gets_new_replicas() {
    let root = tempfile::tempdir().expect("a folder");
    let damaged = with_flipped_bit(&options(root.path())).await;
    let client = damaged.nodes[0].client().with_timeout(PATIENCE);
    let finding = first_finding(&client).await.expect("the damage is found");
    assert!(names(&finding, N3, &damaged.table), "{finding:?}");
    assert_eq!(finding.replaced.iter().map(|replica| replica.node).collect::<Vec<_>>(), [N3]);
    expect_repair(damaged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_finds_a_flipped_bit_and_the_node_gets_new_replicas() {
    let root = tempfile::tempdir().expect("a folder");
    let damaged = with_flipped_bit(&options(root.path())).await;
    let client = damaged.nodes[0].client().with_timeout(PATIENCE);
    let groups = damaged.nodes[2].groups().expect("it runs");
    // Each flush adds a table that overlaps the damaged one, until RocksDB compacts them. The
    // engine then rejects the next write.
    eventually("the node notices the damage", async || {
        for (key, value) in [0, 2 * DAMAGED].map(row) {
            client.put(key, value).await.expect("the other nodes are a majority");
        }
        let _ = groups.flush().await;
        groups.damage().is_some()
    })
    .await;
    drop(groups);
    expect_repair(damaged).await;
}

async fn lead_damaged_key(client: &Client, map: &PartitionMap) {
    eventually("the damaged node leads", async || {
        client.transfer_leader(map.partitions[1].id, N3).await.is_ok()
    })
    .await;
}

async fn lists_damage(node: &Node) -> bool {
    node.problems().await.expect("listed").iter().any(|problem| problem.code == "data-damaged")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_that_finds_a_flipped_bit_is_served_elsewhere_and_the_node_gets_new_replicas() {
    let root = tempfile::tempdir().expect("a folder");
    let damaged = with_flipped_bit(&options(root.path())).await;
    let client = damaged.nodes[2].client().with_timeout(PATIENCE);
    lead_damaged_key(&client, &damaged.before).await;
    let rows: Vec<_> = client.scan(ScanOptions::all()).try_collect().await.expect("scanned");
    assert_eq!(rows.len(), usize::from(KEYS));
    expect_repair(damaged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_node_keeps_voting_so_that_a_lost_disk_is_filled_from_the_only_sound_copy() {
    let root = tempfile::tempdir().expect("a folder");
    let options = options(root.path());
    let mut damaged = with_flipped_bit(&options).await;
    let client = damaged.nodes[0].client().with_timeout(PATIENCE);
    stop([damaged.nodes.remove(1)]).await;
    std::fs::remove_dir_all(&options[1].options().data_dir).expect("removed");
    lead_damaged_key(&client, &damaged.before).await;
    assert!(
        matches!(damaged.observed.compact().await, Health::Stuck(_)),
        "the compaction stops all writes"
    );
    let (key, value) = row(0);
    client.put(key, value).await.expect("the damaged node completes the majority");
    eventually("the damage is listed", async || lists_damage(&damaged.nodes[0]).await).await;
    damaged.nodes.insert(1, options[1].clone().start().await.expect("it joins"));
    expect_repair(damaged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_damaged_nodes_are_repaired_from_the_third() {
    let root = tempfile::tempdir().expect("a folder");
    let options = options(root.path());
    let mut damaged = with_flipped_bit(&options).await;
    stop([damaged.nodes.remove(1)]).await;
    let (table, _) = flip_bit(&options[1]);
    damaged.nodes.insert(1, options[1].clone().start().await.expect("it starts"));
    first_finding(&damaged.nodes[0].client().with_timeout(PATIENCE))
        .await
        .expect("the damage is found");
    eventually("the first node has dropped its files", async || {
        table.with_file_name("damaged-table").exists()
    })
    .await;
    expect_repair(damaged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_compared_before_only_one_is_kept() {
    let root = tempfile::tempdir().expect("a folder");
    let Damaged { nodes, before, table, .. } = with_flipped_bit(&options(root.path())).await;
    let client = nodes[0].client().with_timeout(PATIENCE);
    lead_damaged_key(&client, &before).await;
    client.set_replicas(1).await.expect("set");
    eventually("one replica is left", async || {
        client
            .refresh_map()
            .await
            .is_ok_and(|map| map.partitions.iter().all(|partition| partition.replicas.len() == 1))
    })
    .await;
    let (key, value) = row(DAMAGED);
    assert_eq!(
        client.get(key).await.expect("a sound copy was kept").map(|row| row.value),
        Some(value)
    );
    let is_known = lists_damage(&nodes[0]).await || table.with_file_name("damaged-table").exists();
    assert!(is_known, "the damage was not found");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_remedy_for_damage_names_the_namespace_that_has_too_few_replicas() {
    let root = tempfile::tempdir().expect("a folder");
    let options = Node::builder(root.path()).listen("127.0.0.1:0");
    let Damaged { nodes, .. } = with_flipped_bit(&[options]).await;
    let client = nodes[0].client().with_timeout(PATIENCE);
    client.set_replicas(1).await.expect("set");
    client.set_namespace_replicas("default", Some(1)).await.expect("set");
    first_finding(&client).await.expect("the damage is found");

    let names = async |command: &str| {
        client.problems().await.expect("listed").iter().any(|one| one.remedy.contains(command))
    };
    eventually("the cluster's number is to be raised", async || {
        names("`kontiki replicas set 3`").await
    })
    .await;
    client.set_replicas(3).await.expect("set");
    eventually("the namespace's is too", async || {
        names("`kontiki replicas set 3 -n default`").await
    })
    .await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_reports_a_flipped_bit_and_keeps_its_data() {
    let root = tempfile::tempdir().expect("a folder");
    let options = Node::builder(root.path()).listen("127.0.0.1:0");
    let Damaged { nodes, table, .. } = with_flipped_bit(&[options]).await;
    let client = nodes[0].client().with_timeout(PATIENCE);
    for _ in 0..2 {
        let finding = first_finding(&client).await.expect("the damage is found");
        assert!(names(&finding, NodeId(1), &table) && finding.replaced.is_empty(), "{finding:?}");
    }
    assert!(
        nodes[0].groups().expect("it runs").damage().is_none(),
        "the node must not give up the only replicas"
    );
    for (key, value) in [0, KEYS - 1].map(row) {
        assert_eq!(
            client.get(key).await.expect("its block is intact").map(|row| row.value),
            Some(value)
        );
    }
    eventually("the damage is listed", async || lists_damage(&nodes[0]).await).await;
    client.put("new", "row").await.expect("the node still accepts writes");
    stop(nodes).await;
    assert!(table.exists() && !table.with_file_name("damaged-table").exists());
}

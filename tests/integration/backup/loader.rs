//! Rows that `offline::Loader` writes into a stopped node behave like rows that a client wrote.

use std::path::Path;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki::admin::offline::{Loader, Survivor};
use kontiki::admin::{
    ChangesOptions, KeyRange, NamespaceId, PartitionMap, QuotaChange, Role, SettingsChange,
    SplitLimit, key,
};
use kontiki::env::Env;
use kontiki::{
    Bytes, Client, Error, ErrorKind, Event, Level, Node, ReadLevel, Row, ScanOptions, Ttl, Version,
    WatchOptions, limits,
};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::small_disk::SmallDisk;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::{Instant, sleep, timeout};

use super::{ASK_EVERY, State, state};

const DEFAULT: NamespaceId = NamespaceId::DEFAULT;
const HOUR: Duration = Duration::from_secs(3600);

/// Starts a single node. In a new directory, its namespace `default` is split at `5`.
async fn start(data: &Path, level_max: Level) -> (Node, Client) {
    let builder = Node::builder(data).listen("127.0.0.1:0").boundaries(["5"]).level_max(level_max);
    let node = builder.start().await.expect("it starts");
    node.ready(DEADLINE).await.expect("it is ready");
    let client = node.client().with_timeout(DEADLINE);
    (node, client)
}

async fn create(client: &Client, name: &str) -> NamespaceId {
    client.create_namespace(name, QuotaChange::default()).await.expect("created").namespace_id()
}

/// Returns rows whose keys start with each of the ten digits.
fn rows(count: usize, value_bytes: usize) -> State {
    (0..count)
        .map(|at| {
            (
                Bytes::from(format!("{}/{at:05}", at % 10)),
                Bytes::from(format!("{at:0value_bytes$}")),
            )
        })
        .collect()
}

fn open(data: &Path) -> Result<Loader, Error> {
    Loader::open(&Env::production(), data)
}

fn put_all(loader: &mut Loader, namespace: NamespaceId, rows: &State) {
    rows.iter().for_each(|(key, value)| loader.put(namespace, key, value, None).expect("a row"));
}

#[track_caller]
fn refused<T: std::fmt::Debug>(result: Result<T, Error>, kind: ErrorKind, words: &str) {
    let error = result.expect_err(words);
    assert!(error.kind() == kind && error.message().contains(words), "{error:?}");
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + DEADLINE;
    while !holds().await {
        assert!(Instant::now() < deadline, "not after {DEADLINE:?}: {what}");
        sleep(ASK_EVERY).await;
    }
}

/// Returns the rows that have changed after a version.
async fn changed_after(client: &Client, version: Version) -> State {
    let pages: Vec<_> =
        client.changes(ChangesOptions::after(version)).try_collect().await.expect("changes");
    pages
        .into_iter()
        .flat_map(|page| page.changes)
        .map(|change| (change.key, change.value.expect("a put")))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn loaded_rows_have_versions_history_and_ttls_at_the_oldest_level_of_a_restore() {
    let folder = tempfile::tempdir().expect("a folder");
    let level = Level::OLDEST;
    let (node, client) = start(folder.path(), level).await;
    let timed = create(&client, "timed").await;
    // The backup may come from a cluster whose clocks were ahead.
    let before = Version::from_ms(client.put("9", "").await.expect("put").ms() + 50_000);
    client.rpc().advance_clock("", before).await.expect("advanced");
    client.rpc().advance_clock("9", before).await.expect("advanced");
    let plain = create(&client, "plain").await;
    node.stop().await;

    let expected = rows(5000, 8);
    let mut loader = open(folder.path()).expect("opens");
    put_all(&mut loader, plain, &expected);
    for (key, ttl) in
        [("brief", Some(Duration::from_millis(500))), ("for ever", None), ("long", Some(HOUR))]
    {
        loader.put(timed, key.as_bytes(), b"v", ttl).expect("a row");
    }
    loader.finish().expect("finishes");

    let (node, client) = start(folder.path(), level).await;
    assert_eq!(client.refresh_map().await.expect("a map").level, level);
    let plain = client.rpc().in_namespace(plain);
    let timed = client.rpc().in_namespace(timed);
    let found: Vec<Row> = plain.scan(ScanOptions::all()).try_collect().await.expect("scan");
    assert!(found.iter().map(|row| (&row.key, &row.value)).eq(&expected));
    let first = found[0].version;
    let last = found[found.len() - 1].version;
    assert!(before < first && first < last, "{before}, {first}, {last}");
    assert!(state(&plain, ReadLevel::Snapshot(before)).await.is_empty());
    assert!(state(&plain, ReadLevel::Snapshot(last)).await == expected);
    assert!(changed_after(&plain, before).await == expected);
    assert!(changed_after(&plain, last).await.is_empty());

    let mut watch = plain.watch(WatchOptions::all().after_version(before));
    let mut events: Vec<Event> = Vec::new();
    let watching = async {
        while events.len() < found.len() {
            events.extend(watch.next().await.expect("it runs").expect("an update").events);
        }
    };
    timeout(DEADLINE, watching).await.expect("all events arrive");
    assert!(
        events
            .iter()
            .map(|event| (&event.key, event.version))
            .eq(found.iter().map(|row| (&row.key, row.version)))
    );
    drop(watch);

    assert!(plain.put(found[0].key.clone(), "new").await.expect("put") > last);
    assert_eq!(plain.get(found[0].key.clone()).await.expect("get").expect("there").value, "new");
    assert!(plain.delete(found[1].key.clone()).await.expect("delete").existed);

    until("the row expires", async || timed.get("brief").await.expect("get").is_none()).await;
    let timed = timed.namespace_id();
    node.stop().await;

    // Restart at the newest cluster level, because the earlier level does not support reading a
    // remaining TTL.
    let (node, client) = start(folder.path(), Level::NEWEST).await;
    let timed = client.rpc().in_namespace(timed);
    assert!(matches!(timed.ttl("for ever").await.expect("ttl"), Some(Ttl::Unlimited)));
    let left = timed.ttl("long").await.expect("ttl");
    assert!(
        matches!(left, Some(Ttl::Remaining(left)) if HOUR / 2 < left && left < HOUR),
        "{left:?}"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quotas_and_automatic_splits_count_loaded_rows() {
    let folder = tempfile::tempdir().expect("a folder");
    let (node, client) = start(folder.path(), Level::NEWEST).await;
    let full = client
        .create_namespace("full", QuotaChange::default().bytes(1 << 20))
        .await
        .expect("created")
        .namespace_id();
    let change = SettingsChange::default().split_size(SplitLimit::At(2 << 20));
    client.change_partition_settings(change).await.expect("changed");
    let partitions = client.refresh_map().await.expect("a map").partitions.len();
    node.stop().await;

    let expected = rows(3000, 1000);
    let mut loader = open(folder.path()).expect("opens");
    put_all(&mut loader, full, &expected);
    loader.finish().expect("finishes");

    let (node, client) = start(folder.path(), Level::NEWEST).await;
    let full = client.rpc().in_namespace(full);
    until("a split", async || {
        client.refresh_map().await.is_ok_and(|map| map.partitions.len() > partitions)
    })
    .await;
    assert!(state(&full, ReadLevel::Linearizable).await == expected);
    let mut attempts = 0;
    let is_refused = async || {
        attempts += 1;
        full.put(format!("more/{attempts}"), "v")
            .await
            .is_err_and(|error| error.kind() == ErrorKind::QuotaExceeded)
    };
    until("the quota is reached", is_refused).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_join_later_and_a_recovery_get_the_loaded_rows() {
    let folder = tempfile::tempdir().expect("a folder");
    let data = |id: u64| folder.path().join(id.to_string());
    let (node, client) = start(&data(1), Level::NEWEST).await;
    let timed = create(&client, "timed").await;
    node.stop().await;
    let expected = rows(3000, 100);
    let mut loader = open(&data(1)).expect("opens");
    put_all(&mut loader, DEFAULT, &expected);
    loader.put(timed, b"k", b"v", Some(HOUR)).expect("a row");
    loader.finish().expect("finishes");

    let recovered = |id: u64| {
        let survivor = Survivor::open(&Env::production(), &data(id)).expect("opens");
        let mut found = State::new();
        for partition in survivor.partitions().expect("lists") {
            let replayed = survivor.replay(partition).expect("replays");
            let rows =
                replayed.rows_of_all(&KeyRange::namespace(DEFAULT)).map(|row| row.expect("a row"));
            found.extend(rows.map(|(_, key, value, _)| (key, value)));
        }
        found
    };
    assert!(recovered(1) == expected);

    let (first, client) = start(&data(1), Level::NEWEST).await;
    assert!(
        first.groups().expect("it runs").all().iter().all(|group| group.membership().trimmed),
        "a log is complete"
    );
    let mut nodes = vec![first];
    for id in [2, 3] {
        let joining = Node::builder(data(id)).listen("127.0.0.1:0").join([nodes[0].addr()]);
        nodes.push(joining.start().await.expect("it joins"));
    }
    let is_redundant = |map: &PartitionMap| {
        map.partitions.iter().all(|held| {
            held.replicas.len() == 3 && held.replicas.iter().all(|one| one.role == Role::Voter)
        })
    };
    until("three replicas", async || {
        client.refresh_map().await.is_ok_and(|map| is_redundant(&map))
    })
    .await;
    let mut check = client.check_replicas();
    let mut records = 0;
    while let Some(span) = check.next().await.expect("checked") {
        assert_eq!((span.replicas, &span.finding), (3, &None), "{span:?}");
        records += span.records;
    }
    assert!(records > expected.len() as u64, "{records} records were compared");
    futures::future::join_all(nodes.iter().map(Node::stop)).await;
    assert!(recovered(3) == expected);
    for id in [1, 3] {
        refused(open(&data(id)), ErrorKind::Storage, "load before other nodes join");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_killed_node_had_only_in_its_log_comes_before_the_loaded_rows() {
    let mut cluster = Cluster::start(1, Cuts::Even(1)).await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    let other = create(&client, "other").await;
    client.rpc().in_namespace(other).split_at("5").await.expect("split");
    let logged = client.put("logged", "v").await.expect("put");
    cluster.node(1).kill().await;

    let expected = rows(100, 8);
    let mut loader = open(cluster.node(1).data()).expect("opens");
    refused(loader.put(DEFAULT, b"k", b"v", None), ErrorKind::Invalid, "already has rows");
    put_all(&mut loader, other, &expected);
    loader.finish().expect("finishes");

    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    assert_eq!(client.get("logged").await.expect("get").expect("there").version, logged);
    assert_eq!(state(&client.rpc().in_namespace(other), ReadLevel::Linearizable).await, expected);
    let cut = key::internal(other, b"5");
    until("the split", async || {
        client
            .refresh_map()
            .await
            .is_ok_and(|map| map.partitions.iter().any(|one| one.range.start == cut))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_in_use_and_bad_rows_are_refused() {
    let folder = tempfile::tempdir().expect("a folder");
    let (node, client) = start(folder.path(), Level::NEWEST).await;
    let other = create(&client, "other").await;
    let pinned = client.pin_namespace("pinned").await.expect("pinned").namespace_id();
    refused(open(folder.path()), ErrorKind::Storage, "is in use");
    node.stop().await;

    let mut abandoned = open(folder.path()).expect("opens");
    abandoned.put(DEFAULT, b"abandoned", b"v", None).expect("a row");
    refused(open(folder.path()), ErrorKind::Storage, "is in use");
    drop(abandoned);

    let mut loader = open(folder.path()).expect("opens");
    let invalid = ErrorKind::Invalid;
    loader.put(DEFAULT, b"b", b"v", None).expect("a row");
    refused(
        loader.put(DEFAULT, b"a", b"v", None),
        invalid,
        "does not come after the previous key `b`",
    );
    refused(loader.put(DEFAULT, b"b", b"w", None), invalid, "give each key once");
    refused(loader.put(DEFAULT, b"", b"v", None), invalid, "the key is empty");
    refused(
        loader.put(DEFAULT, &vec![b'c'; limits::KEY_BYTES_MAX + 1], b"v", None),
        invalid,
        "key size in bytes is 16385",
    );
    refused(
        loader.put(DEFAULT, b"c", &vec![0; limits::VALUE_BYTES_MAX + 1], None),
        invalid,
        "value size in bytes is 1048577",
    );
    refused(loader.put(DEFAULT, b"c", b"v", Some(Duration::ZERO)), invalid, "the TTL is 0 ms");
    refused(loader.put(pinned, b"c", b"v", None), invalid, "is pinned");
    for missing in [NamespaceId::SYSTEM, NamespaceId(99)] {
        refused(loader.put(missing, b"c", b"v", None), ErrorKind::NoNamespace, "no such namespace");
    }
    loader.put(DEFAULT, b"c", b"v", None).expect("a refused row has changed nothing");
    loader.put(other, b"a", b"v", None).expect("a row");
    refused(loader.put(DEFAULT, b"d", b"v", None), invalid, "consecutively");
    loader.finish().expect("finishes");

    let (node, client) = start(folder.path(), Level::NEWEST).await;
    assert_eq!(
        state(&client, ReadLevel::Linearizable).await.into_keys().collect::<Vec<_>>(),
        ["b", "c"]
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_fails_a_load_and_leaves_none_of_it() {
    let Some(disk) = SmallDisk::mount(400) else { return };
    let data = disk.path().join("node");
    start(&data, Level::NEWEST).await.0.stop().await;
    let mut value = vec![0; 64 * 1024];
    SmallRng::seed_from_u64(1).fill_bytes(&mut value);
    let fill = |loader: &mut Loader| {
        (0..200_u32).try_for_each(|row| loader.put(DEFAULT, &row.to_be_bytes(), &value, None))
    };

    let mut loader = open(&data).expect("opens");
    let (total, free) = disk.mib();
    disk.resize((total - free + 2) as u32);
    refused(fill(&mut loader), ErrorKind::Storage, "free space on that disk");
    disk.resize(400);
    refused(loader.finish(), ErrorKind::Storage, "No space left");

    let mut loader = open(&data).expect("opens");
    fill(&mut loader).expect("the namespace is still empty");
    loader.finish().expect("finishes");
    let (node, client) = start(&data, Level::NEWEST).await;
    assert_eq!(state(&client, ReadLevel::Linearizable).await.len(), 200);
    node.stop().await;
}

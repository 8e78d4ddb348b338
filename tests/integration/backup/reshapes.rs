//! Tests backup, restore and recover across splits and merges. A killed node loses whatever its
//! engine had not flushed, as in a power cut. Short-lived states are reproduced by writing them
//! into the directory of a stopped node.

use std::path::Path;
use std::sync::Arc;

use kontiki::admin::offline::Survivor;
use kontiki::admin::{Descriptor, PartitionId, ReplicaId, SettingsChange, SplitLimit};
use kontiki::env::{DataDir, Env};
use kontiki::{LogOptions, RocksOptions, WriteBatch};
use kontiki_client::Client;
use kontiki_storage::engine::Engine;
use kontiki_storage::log::{Log, Record, Recovered};
use kontiki_storage::machine::{Entry, Machine};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::progress::caught_up;
use kontiki_tests::{abandoned, program};
use kontiki_types::reshape::{Reshape, Seal};
use kontiki_types::{Bytes, Command, NamespaceId, Op, ReadLevel, Reply, Write, encoding, key};
use serde_json::{Value, json};

use super::{STORAGE, State, json, state, text};

const KEYS: [&str; 4] = ["a", "h", "n", "z"];

/// The data directory of a stopped node, opened for modification.
struct Stopped {
    engine: Arc<dyn Engine>,
    log: Log,
    recovered: Recovered,
    _lock: Arc<dyn DataDir>,
}

impl Stopped {
    fn open(data: &Path) -> Self {
        let store = Survivor::open(&Env::production(), data).expect("readable").identity().store;
        let dir = Env::production().data_dirs.open(data).expect("not in use");
        let (log, recovered) =
            Log::open(dir.log().expect("a log"), store, LogOptions::default()).expect("a log");
        Self {
            engine: dir.engine(&RocksOptions::default()).expect("an engine"),
            log,
            recovered,
            _lock: dir,
        }
    }

    fn machine(&self, partition: PartitionId) -> Machine {
        Machine::open(self.engine.clone(), partition).expect("readable").expect("held")
    }

    fn apply(&self, partition: PartitionId, command: &Command<Bytes>) -> Reply {
        self.apply_at(partition, self.machine(partition).applied_index() + 1, command)
    }

    fn apply_at(&self, partition: PartitionId, index: u64, command: &Command<Bytes>) -> Reply {
        let mut machine = self.machine(partition);
        let position = machine.position().expect("a state").to_vec();
        let entry = Entry {
            index,
            position: &position,
            membership: None,
            command: Some(&encoding::encode(command)),
        };
        let reply = machine.apply(&[entry]).expect("applied").replies.remove(0);
        self.engine.flush().expect("flushed");
        reply
    }

    /// Finds the merge command (`Absorb`) in the left partition's log, and returns its `Seal`,
    /// which identifies the entry that froze the right partition. A stored log entry ends with its
    /// command.
    fn seal_in_log(&self, left: PartitionId) -> Seal {
        let unapplied = self.machine(left).applied_index() + 1
            ..self.recovered.groups[&left].last_index.expect("entries") + 1;
        let entries = self.log.reader().read(left, unapplied, 1 << 20).expect("readable");
        let reshape = |bytes: &[u8]| match encoding::decode::<Command<&[u8]>>(bytes) {
            Ok(Command::Reshape(reshape)) => Some(*reshape),
            _ => None,
        };
        match entries
            .iter()
            .flat_map(|(_, entry)| (0..entry.len()).map(|at| &entry[at..]))
            .find_map(reshape)
        {
            Some(Reshape::Absorb { seal, .. }) => seal,
            _ => panic!("the log of {left} has no merge"),
        }
    }

    fn write(&mut self, record: Record) {
        self.log.write(&[record]).and_then(|()| self.log.sync()).expect("written");
    }

    /// Resets the node's commit indexes to what its engine has applied.
    fn forget_commits(&mut self) {
        for group in Machine::list(self.engine.as_ref()).expect("listed") {
            let committed =
                self.machine(group).position().map(Bytes::copy_from_slice).expect("a state");
            self.write(Record::Committed { group, committed });
        }
    }
}

/// Starts a cluster with one user partition. With a single node, the partition is also flushed to
/// the engine.
async fn start(nodes: u64) -> (Cluster, Client) {
    let mut cluster = Cluster::start(nodes, Cuts::Even(1)).await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    put_all(&client, "first").await;
    if nodes == 1 {
        cluster.node(1).stop().await;
        cluster.start_all();
        cluster.all_ready().await;
    }
    (cluster, client)
}

/// In each partition, overwrites one key and adds a new key. Returns all rows.
async fn put_all(client: &Client, value: &'static str) -> State {
    for key in KEYS {
        client
            .write(WriteBatch::new().put(key, value).put(format!("{key}/{value}"), value))
            .await
            .expect("write");
    }
    state(client, ReadLevel::Linearizable).await
}

/// A new cluster of one node, in this process.
struct New {
    said: Value,
    rows: State,
    cuts: Vec<String>,
    folder: tempfile::TempDir,
}

impl New {
    /// Runs `kontiki` with `args`, followed by the path of a new data directory.
    async fn by(args: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let said =
            json(program::run([&["-o", "json"], args, &[&text(folder.path())]].concat()).await);
        let node = kontiki::Node::builder(folder.path()).start().await.expect("it starts");
        let client = node.client().with_timeout(DEADLINE);
        let rows = state(&client, ReadLevel::Linearizable).await;
        let map = client.refresh_map().await.expect("a map");
        let start = |held: &Descriptor| {
            String::from_utf8_lossy(&held.range.start[key::NAMESPACE_PREFIX_BYTES..]).into_owned()
        };
        let halves = client.split_at("zz").await.expect("it splits").partitions;
        assert!(
            halves.iter().any(|half| map.partitions.iter().all(|held| held.id < half.id)),
            "a new id: {halves:?}"
        );
        node.stop().await;
        Self { said, rows, cuts: map.partitions[2..].iter().map(start).collect(), folder }
    }

    async fn recovered(cluster: &Cluster, nodes: &[usize]) -> Self {
        let dirs: Vec<String> =
            nodes.iter().map(|node| text(cluster.nodes()[node - 1].data())).collect();
        let from = dirs.iter().flat_map(|dir| ["--from", dir]);
        Self::by(
            &["recover", "--force"].into_iter().chain(from).chain(["--to"]).collect::<Vec<_>>(),
        )
        .await
    }

    /// Returns the given fields of the report that `recover` printed for a partition.
    fn of(&self, partition: PartitionId, fields: &[&str]) -> Value {
        let all = self.said["partitions"].as_array().expect("partitions");
        let said = all
            .iter()
            .find(|said| said["partition"] == partition.0)
            .unwrap_or_else(|| panic!("no {partition}: {all:?}"));
        fields.iter().map(|field| said.pointer(field).expect(field).clone()).collect()
    }
}

/// Splits at `at`, and returns the new partition.
async fn split(client: &Client, at: &'static str) -> Descriptor {
    client
        .split_at(at)
        .await
        .expect("split")
        .partitions
        .into_iter()
        .max_by_key(|half| half.id)
        .expect("two halves")
}

#[tokio::test(flavor = "multi_thread")]
async fn incremental_backups_chain_across_splits_and_merges() {
    let (cluster, client) = start(1).await;
    let dirs = ["full", "split", "merged"].map(|name| text(&cluster.folder().join(name)));
    let backup = async |args: &[&str]| {
        program::run_at(&cluster.addrs(), &[&["-o", "json", "backup", "--to"], args].concat()).await
    };
    json(backup(&[&dirs[0]]).await);
    client.delete("n/first").await.expect("delete");
    for at in ["g", "m"] {
        split(&client, at).await;
    }
    let after_splits = put_all(&client, "second").await;
    let made = json(backup(&[&dirs[1], "--base", &dirs[0]]).await);
    assert_eq!((&made["rows"], &made["removed"]), (&json!(8), &json!(1)), "{made}");
    client.delete("h").await.expect("delete");
    client.merge_at("g").await.expect("merge");
    client.put("h/third", "third").await.expect("put");
    client
        .change_partition_settings(SettingsChange::default().split_load(SplitLimit::Off))
        .await
        .expect("changed");
    let made = json(backup(&[&dirs[2], "--base", &dirs[1]]).await);
    assert_eq!((&made["rows"], &made["removed"]), (&json!(1), &json!(1)), "{made}");

    let new = New::by(&["restore", "--from", &dirs[1], "--data"]).await;
    assert_eq!((new.rows, new.cuts), (after_splits, vec!["g".to_owned(), "m".to_owned()]));
    let new = New::by(&["restore", "--from", &dirs[2], "--data"]).await;
    assert_eq!(
        (new.rows, new.cuts),
        (state(&client, ReadLevel::Linearizable).await, vec!["m".to_owned()])
    );

    // A backup does not record which split keys a user requested, so merging stays off unless the
    // restore command lists all split keys.
    let chosen = New::by(&["restore", "--from", &dirs[2], "--boundaries", "k", "--data"]).await;
    // `New::by` has requested the split at `zz`.
    let [k, zz] = ["k", "zz"].map(|cut| key::internal(NamespaceId::DEFAULT, cut.as_bytes()));
    for (folder, expected) in [
        (&new.folder, (Some(false), vec![zz.clone()])),
        (&chosen.folder, (Some(true), vec![k, zz])),
    ] {
        let kept = Survivor::open(&Env::production(), folder.path())
            .and_then(|new| new.replay(PartitionId::SYSTEM)?.partitioning());
        let kept = kept.expect("readable");
        assert_eq!(
            (kept.settings.map(|settings| settings.merge), Vec::from_iter(kept.cuts)),
            expected
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_and_recoveries_keep_the_numbers_of_replicas_and_the_split_limits() {
    let (mut cluster, client) = start(1).await;
    client
        .create_namespace("cache", kontiki::namespace::QuotaChange::default())
        .await
        .expect("created");
    client.set_replicas(5).await.expect("set");
    client.set_namespace_replicas("cache", Some(1)).await.expect("set");
    client
        .change_partition_settings(SettingsChange::default().split_load(SplitLimit::Off))
        .await
        .expect("changed");
    let backup = text(&cluster.folder().join("backup"));
    program::run_at(&cluster.addrs(), &["backup", "--to", &backup]).await.expect_ok();
    cluster.node(1).stop().await;

    let data = text(cluster.node(1).data());
    for (command, expected) in [
        (vec!["restore", "--from", &backup, "--data"], 5),
        (vec!["restore", "--replicas", "7", "--from", &backup, "--data"], 7),
        (vec!["recover", "--force", "--from", &data, "--to"], 5),
    ] {
        let to = text(&cluster.folder().join(format!("{}-{expected}", command[0])));
        program::run(command.iter().copied().chain([to.as_str()])).await.expect_ok();
        let node = kontiki::Node::builder(&to).start().await.expect("it opens");
        let client = node.client().with_timeout(DEADLINE);
        let cache = client.namespace("cache").await.expect("it is there").namespace_id();
        let factors = client.replication().await.expect("read");
        assert_eq!((factors.cluster, factors.of_namespace(cache)), (expected, 1), "{command:?}");
        assert_eq!(
            client.partition_settings().await.expect("read").split_load,
            SplitLimit::Off,
            "{command:?}"
        );
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn children_that_the_engine_has_lost_are_born_again_with_their_logs_locks_and_decisions() {
    let (mut cluster, client) = start(1).await;
    let change = SettingsChange::default().split_size(SplitLimit::At(1 << 30)).merge(true);
    let settings = client.change_partition_settings(change).await.expect("changed");
    let child = split(&client, "m").await;
    let mut expected = put_all(&client, "second").await;
    abandoned::prepare(&client, "c", "x", "undecided").await.expect("prepared");
    for (anchor, other) in [("b", "y"), ("k", "p")] {
        abandoned::commit(&client, anchor, other, "committed").await.expect("committed");
        expected.extend([anchor, other].map(|key| (key.into(), "committed".into())));
    }
    for at in ["g", "t"] {
        split(&client, at).await;
    }
    for key in KEYS {
        client.put(key, "last").await.expect("put");
        expected.insert(key.into(), "last".into());
    }
    cluster.kill_all().await;
    let stopped = Stopped::open(cluster.node(1).data());
    let held = Machine::list(stopped.engine.as_ref()).expect("listed");
    assert!(
        held.len() == 2 && stopped.recovered.groups.contains_key(&child.id),
        "only the log has the children: {held:?}"
    );
    drop(stopped);

    let new = New::recovered(&cluster, &[1]).await;
    assert_eq!((&new.rows, &new.cuts), (&expected, &["g", "m", "t"].map(str::to_owned).to_vec()));
    assert_eq!(new.of(child.id, &["/applied/index", "/majority_seen"]), json!([0, true]));
    let kept = Survivor::open(&Env::production(), new.folder.path())
        .and_then(|new| new.replay(PartitionId::SYSTEM)?.partitioning());
    let kept = kept.expect("readable");
    let cuts = ["g", "m", "t", "zz"].map(|cut| key::internal(NamespaceId::DEFAULT, cut.as_bytes()));
    assert_eq!((kept.settings, kept.cuts), (Some(settings), cuts.into()));

    Stopped::open(cluster.node(1).data()).forget_commits();
    assert_eq!(
        New::recovered(&cluster, &[1]).await.rows,
        expected,
        "with the splits at the end of the log"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_merge_is_replayed_unless_the_right_partition_has_gone_on() {
    let (mut cluster, client) = start(1).await;
    split(&client, "m").await;
    let before = put_all(&client, "second").await;
    cluster.node(1).stop().await;
    let data = cluster.node(1).data().to_owned();
    let flushed = cluster.folder().join("flushed");
    let copied = tokio::process::Command::new("cp")
        .arg("-a")
        .arg(data.join("data"))
        .arg(&flushed)
        .status()
        .await;
    assert!(copied.expect("cp runs").success());
    cluster.start_all();
    let merged = client.merge_at("m").await.expect("merge");
    let left = merged.partitions[0].id;
    let right = merged.gone.expect("it is gone");
    let after = put_all(&client, "third").await;
    cluster.kill_all().await;
    assert_eq!(New::recovered(&cluster, &[1]).await.rows, after);

    // Recreate the engine as if it had been flushed after the right partition was frozen (sealed),
    // but before the merge.
    std::fs::remove_dir_all(data.join("data"))
        .and_then(|()| std::fs::rename(&flushed, data.join("data")))
        .expect("put back");
    let mut stopped = Stopped::open(&data);
    let seal = stopped.seal_in_log(left);
    let epoch = stopped.machine(right).descriptor().epoch;
    let sealing = Command::Reshape(Box::new(Reshape::Seal { epoch, into: seal.into }));
    assert_eq!(stopped.apply_at(right, seal.index, &sealing), Reply::Sealed(seal));
    stopped.write(Record::Forget { group: right });
    drop(stopped);
    for _ in ["as committed", "at the end of the log"] {
        let new = New::recovered(&cluster, &[1]).await;
        assert_eq!((&new.rows, new.cuts.len()), (&after, 0));
        Stopped::open(&data).forget_commits();
    }

    // Simulate that another leader of the left partition has overwritten the merge's log entry,
    // without this node's knowledge.
    let stopped = Stopped::open(&data);
    stopped.apply(right, &Command::Reshape(Box::new(Reshape::Unseal { seal })));
    let ops =
        vec![Op::Put { key: key::internal(NamespaceId::DEFAULT, b"z"), value: "unsealed".into() }];
    let write = Write {
        epoch: stopped.machine(right).descriptor().epoch,
        request: None,
        conditions: vec![],
        ops,
    };
    stopped.apply(right, &Command::Writes { stamp_ms: 0, writes: vec![write] });
    drop(stopped);
    let mut expected = before;
    expected.insert("z".into(), "unsealed".into());
    assert_eq!(New::recovered(&cluster, &[1]).await.rows, expected);

    // The merge has not reached this node at all.
    let mut stopped = Stopped::open(&data);
    let sealed = stopped.apply(right, &sealing);
    assert!(matches!(sealed, Reply::Sealed(_)), "{sealed:?}");
    stopped
        .write(Record::Truncate { group: left, from: stopped.machine(left).applied_index() + 1 });
    drop(stopped);
    assert_eq!(
        New::recovered(&cluster, &[1]).await.rows,
        expected,
        "a sealed replica gives its rows"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parent_that_lags_gives_only_the_keys_that_nothing_newer_holds() {
    let (mut cluster, client) = start(3).await;
    let before = state(&client, ReadLevel::Linearizable).await;
    caught_up(&client, 3, DEADLINE).await.expect("it has all");
    cluster.node(3).kill().await;
    let child = split(&client, "m").await;
    let after = put_all(&client, "second").await;
    caught_up(&client, 1, DEADLINE).await.expect("it has all");
    cluster.node(1).stop().await;
    cluster.node(2).kill().await;
    let source = ["/taken_from", "/taken_from_partition", "/majority_seen"];

    let new = New::recovered(&cluster, &[3, 1]).await;
    assert_eq!((&new.rows, new.of(child.id, &source)), (&after, json!([1, child.id.0, true])));

    // Simulate that n1 skipped the split by installing a snapshot, and is waiting for a snapshot of
    // the new partition.
    let mut stopped = Stopped::open(cluster.node(1).data());
    Machine::destroy(stopped.engine.as_ref(), child.id).expect("removed");
    stopped.write(Record::Forget { group: child.id });
    Machine::create(stopped.engine.clone(), child.clone(), ReplicaId(9)).expect("created");
    stopped.engine.flush().expect("flushed");
    drop(stopped);
    let in_child = |user: &Bytes| child.range.contains(&key::internal(NamespaceId::DEFAULT, user));
    let mut expected: State = after.into_iter().filter(|(key, _)| !in_child(key)).collect();
    expected.extend(before.into_iter().filter(|(key, _)| in_child(key)));
    let new = New::recovered(&cluster, &[3, 1]).await;
    assert_eq!(
        (&new.rows, new.of(child.id, &source), &new.cuts),
        (&expected, json!([3, 2, false]), &vec!["m".to_owned()])
    );

    let first = text(cluster.node(1).data());
    let third = text(cluster.node(3).data());
    let to = text(&cluster.folder().join("new"));
    let said = program::run(["recover", "--from", &first, "--to", &to]).await;
    said.expect_failure(
        STORAGE,
        &[&format!("no readable replica is left of {}", child.id), "--accept-loss"],
    );
    let lines = program::run(["recover", "--from", &first, "--from", &third, "--to", &to])
        .await
        .expect_ok();
    let line = lines.lines().find(|line| line.starts_with(&child.id.to_string())).expect("a line");
    assert!(line.contains("n2 knew after entry") && line.ends_with("of p2"), "{lines}");
}

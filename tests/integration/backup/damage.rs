//! Tests the way out for nodes with damaged data: `recover` saves what is readable, and lists every
//! key that may be wrong.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use kontiki::admin::offline::Survivor;
use kontiki::admin::{KeyRange, NamespaceId, PartitionId};
use kontiki::env::Env;
use kontiki::error::Fault;
use kontiki::{Bytes, Client, ErrorKind, Lifetime, WriteBatch};
use kontiki_storage::engine::{Batch, Engine as _, RocksEngine, RocksOptions};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::program;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::Value;

use super::{STORAGE, State, json, text};

const KEYS: usize = 400;
/// A block of 8 KiB holds at most this many rows.
const BLOCK_ROWS_MAX: usize = 9;
const TIMED: &str = "with-ttl";

fn key(number: usize) -> Bytes {
    format!("k{number:04}").into()
}

/// A single node, and the rows that it has acknowledged.
struct Store {
    cluster: Cluster,
    rows: State,
    random: SmallRng,
}

impl Store {
    /// Starts a node, and writes all keys.
    async fn start() -> Self {
        let cluster = Cluster::start(1, Cuts::Even(1)).await;
        let mut store = Self { cluster, rows: State::new(), random: SmallRng::seed_from_u64(1) };
        store.put(0..KEYS).await;
        store
    }

    async fn client(&self) -> Client {
        self.cluster.client().await.with_timeout(DEADLINE)
    }

    /// Writes new values that do not compress, in several log entries.
    async fn put(&mut self, numbers: impl Iterator<Item = usize>) {
        let client = self.client().await;
        for chunk in numbers.collect::<Vec<_>>().chunks(20) {
            let mut batch = WriteBatch::new();
            for number in chunk {
                let mut value = vec![0; 1000];
                self.random.fill_bytes(&mut value);
                batch = batch.put(key(*number), value.clone());
                self.rows.insert(key(*number), value.into());
            }
            client.write(batch).await.expect("writes");
        }
    }

    /// Stops the node, which flushes a table, and starts it again after `meanwhile`.
    async fn restart(&mut self, meanwhile: impl FnOnce(&Path)) {
        self.cluster.node(1).stop().await;
        meanwhile(self.cluster.node(1).data());
        self.cluster.start_all();
        self.cluster.all_ready().await;
    }

    /// Recovers a damaged copy of the stopped node's directory, and checks that every wrong key is
    /// listed. Returns the number of wrong keys, and the listed ranges.
    async fn recover(&self, case: &str, damage: fn(&Path)) -> (usize, Vec<Value>) {
        let from = self.cluster.folder().join(case);
        let to = from.with_extension("new");
        let copied =
            Command::new("cp").arg("-a").arg(self.cluster.nodes()[0].data()).arg(&from).status();
        assert!(copied.expect("cp runs").success());
        damage(&from);

        let said = json(
            program::run([
                "-o",
                "json",
                "recover",
                "--accept-loss",
                "--from",
                &text(&from),
                "--to",
                &text(&to),
            ])
            .await,
        );
        let listed = said["damaged"].as_array().expect("a list").clone();
        let found = rows(&to);
        if self.rows.contains_key(TIMED.as_bytes())
            && let Some((_, lifetime)) = found.get(TIMED.as_bytes())
        {
            assert!(lifetime.is_some(), "{case}: a TTL is lost");
        }

        let is_wrong = |key: &Bytes| found.get(key).map(|(value, _)| value) != self.rows.get(key);
        let wrong: Vec<Bytes> = (0..KEYS).map(key).chain([TIMED.into()]).filter(is_wrong).collect();
        for key in &wrong {
            assert!(
                listed.iter().any(|range| contains(range, key)),
                "{case}: {key:?} is wrong and not listed in {said}"
            );
        }
        for range in &listed {
            assert_eq!(
                range["rows_kept"],
                found.keys().filter(|key| contains(range, key)).count(),
                "{case}: {range}"
            );
        }
        (wrong.len(), listed)
    }
}

fn contains(range: &Value, key: &[u8]) -> bool {
    let bound = |name: &str| range[name].as_str().map(str::as_bytes);
    bound("first").is_none_or(|first| first <= key) && bound("last").is_none_or(|last| key <= last)
}

/// Reads the rows of a stopped node.
fn rows(dir: &Path) -> BTreeMap<Bytes, (Bytes, Option<Lifetime>)> {
    let survivor = Survivor::open(&Env::production(), dir).expect("opens");
    let partitions = survivor
        .partitions()
        .expect("lists")
        .into_iter()
        .filter(|partition| *partition != PartitionId::SYSTEM);
    let rows = partitions.flat_map(|partition| {
        survivor
            .replay(partition)
            .expect("replays")
            .rows_of_all(&KeyRange::namespace(NamespaceId::DEFAULT))
    });
    rows.map(|row| row.expect("reads"))
        .map(|(_, key, value, lifetime)| (key, (value, lifetime)))
        .collect()
}

/// Returns the files of a folder that hold many rows, oldest first.
fn large_files(dir: &Path, folder: &str, extension: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(dir.join(folder))
        .expect("readable")
        .map(|entry| entry.expect("readable").path());
    let is_large = |file: &PathBuf| fs::metadata(file).expect("exists").len() > 50_000;
    let mut files: Vec<_> = files
        .filter(|file| file.extension().is_some_and(|own| own == extension))
        .filter(is_large)
        .collect();
    files.sort();
    files
}

fn table(dir: &Path, number: usize) -> PathBuf {
    large_files(dir, "data", "sst").remove(number)
}

/// Merges the tables of a stopped node. That empties level 0, so the next few flushes start no
/// compaction.
fn compact(dir: &Path) {
    let engine = RocksEngine::open(&dir.join("data"), RocksOptions::default()).expect("opens");
    engine.compact(&[], &[]).expect("compacts");
}

fn flip_at(file: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(file).expect("opens");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("reads");
    file.write_all_at(&[byte[0] ^ 1], offset).expect("writes");
}

/// Flips a bit at each of these thousandths of a file.
fn flip(file: &Path, places: &[u64]) {
    let last = fs::metadata(file).expect("exists").len() - 1;
    places.iter().for_each(|place| flip_at(file, last * place / 1000));
}

/// Flips a bit in the log entry that has last written a key.
fn flip_in_log(dir: &Path, number: usize) {
    let segment = large_files(dir, "log", "segment").pop().expect("a segment");
    let mut written = vec![0; 1 << 20];
    File::open(&segment).and_then(|file| file.read_exact_at(&mut written, 0)).expect("reads");

    let key = key(number);
    let offset = written
        .windows(key.len())
        .rposition(|window| window == key)
        .expect("the key is in the log");
    flip_at(&segment, offset as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_saves_what_is_readable_and_lists_every_key_that_may_be_wrong() {
    // An old table has all keys, a newer one overwrites and deletes some, and the last writes are
    // only in the log.
    let mut store = Store::start().await;
    store.restart(compact).await;
    store.put((0..KEYS).step_by(2)).await;
    let deleted = (0..KEYS).step_by(7).map(key);
    store.rows.retain(|key, _| !deleted.clone().any(|gone| gone == key));
    let client = store.client().await;
    client.write(deleted.fold(WriteBatch::new(), WriteBatch::delete)).await.expect("deletes");
    client
        .write(WriteBatch::new().put_for(Duration::from_secs(3600), TIMED, "v"))
        .await
        .expect("writes");
    store.rows.insert(TIMED.into(), "v".into());
    store.restart(|_| ()).await;
    store.put(300..360).await;
    store.cluster.kill_all().await;

    // Each case has the least and the most keys that it makes wrong.
    type Case = (&'static str, fn(&Path), [usize; 2]);
    let cases: [Case; 9] = [
        ("identity", |dir| fs::write(dir.join("IDENTITY"), "").expect("empties"), [0, 0]),
        ("footer", |dir| flip(&table(dir, 1), &[1000]), [0, 0]),
        ("newer-blocks", |dir| flip(&table(dir, 1), &[250, 500]), [10, 3 * BLOCK_ROWS_MAX]),
        ("replica-records", |dir| flip(&table(dir, 1), &[0]), [0, 2 * BLOCK_ROWS_MAX]),
        ("system-rows", |dir| flip(&table(dir, 0), &[0]), [0, BLOCK_ROWS_MAX]),
        ("missing-table", |dir| fs::remove_file(table(dir, 0)).expect("removes"), [0, KEYS / 2]),
        ("applied-entry", |dir| flip_in_log(dir, 101), [0, 0]),
        ("unapplied-entry", |dir| flip_in_log(dir, 301), [20, 20]),
        ("no-log", |dir| fs::remove_dir_all(dir.join("log")).expect("removes"), [60, 60]),
    ];
    let recovered = join_all(cases.map(|(case, damage, _)| store.recover(case, damage))).await;
    for ((case, _, [least, most]), (wrong, listed)) in cases.into_iter().zip(recovered) {
        assert!((least..=most).contains(&wrong), "{case}: {wrong} keys are wrong");
        assert!(most > 0 || listed.is_empty(), "{case}: nothing is lost, but {listed:?} is listed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_node_keeps_serving_and_names_a_remedy_that_works() {
    let mut store = Store::start().await;
    store.restart(|dir| flip(&table(dir, 0), &[500])).await;
    let addrs = store.cluster.addrs();
    let [exported, backup, new] =
        ["rows", "backup", "new"].map(|name| text(&store.cluster.folder().join(name)));

    // The range delete is the first to meet the damage.
    let hasty = store.client().await.with_timeout(Duration::from_secs(1));
    let delete = async || {
        hasty
            .write(WriteBatch::new().delete_range("k", "l"))
            .await
            .expect_err("the range cannot be read")
    };
    let mut refused = delete().await;
    // The client retries until its deadline. If that passes during an attempt, the outcome is
    // unknown, and no reason is given.
    for _ in 0..3 {
        if refused.kind() == ErrorKind::Ambiguous {
            refused = delete().await;
        }
    }
    assert!(
        refused.kind() == ErrorKind::Unavailable
            && refused.message().contains(Fault::DAMAGE_ADVICE),
        "{refused}"
    );
    let points =
        (KEYS / 2 - 20..KEYS / 2 + 20).map(key).fold(WriteBatch::new(), WriteBatch::delete);
    hasty.write(points).await.expect_err("some of the keys cannot be read");
    store.client().await.delete(key(0)).await.expect("the partition still serves");

    let export = ["--timeout", "1s", "export", &exported];
    let back_up = ["--timeout", "1s", "backup", "--to", &backup];
    for said in
        join_all([program::run_at(&addrs, &export), program::run_at(&addrs, &back_up)]).await
    {
        assert!(said.code != Some(0) && said.err.contains(Fault::DAMAGE_ADVICE), "{said:?}");
    }

    store.cluster.node(1).stop().await;
    let old = text(store.cluster.node(1).data());
    let printed = Fault::DAMAGE_ADVICE
        .split('`')
        .nth(1)
        .expect("a command")
        .replace("DATA_DIR", &old)
        .replace("NEW_DIR", &new);
    let command = || printed.split(' ').skip(1);
    program::run(command()).await.expect_failure(STORAGE, &["FIRST KEY", "\"k0", "--accept-loss"]);
    let said = program::run(command().chain(["--accept-loss"])).await.expect_ok();
    assert!(said.contains("FIRST KEY") && said.contains("what was damaged"), "{said}");
    assert!((KEYS - 1 - BLOCK_ROWS_MAX..KEYS - 1).contains(&rows(Path::new(&new)).len()));
}

/// Changes the end of a value in a stopped node's engine, with valid checksums, as bad memory
/// would.
fn falsify(dir: &Path, old: &str, new: &str) {
    let engine = RocksEngine::open(&dir.join("data"), RocksOptions::default()).expect("opens");
    let view = engine.view();
    let mut cursor = view.cursor(&[], &[]).expect("a cursor");
    cursor.seek(&[]).expect("seeks");
    while cursor.valid() && !cursor.value().ends_with(old.as_bytes()) {
        cursor.next().expect("reads");
    }
    assert!(cursor.valid(), "no record ends with {old}");

    let mut batch = Batch::new();
    let kept = cursor.value().len() - old.len();
    batch.put(cursor.key(), &[&cursor.value()[..kept], new.as_bytes()].concat());
    engine.write(&batch).expect("writes");
    engine.flush().expect("flushes");
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_does_not_pass_off_a_replica_that_has_failed_a_check_as_sound() {
    let mut cluster = Cluster::prepare(3, Cuts::Even(1));
    cluster.each_with("--check-period", "off");
    cluster.start_all();
    cluster.all_ready().await;
    let addrs = cluster.addrs();
    let check = async || program::run_at(&addrs, &["--timeout", "60s", "check"]).await;
    cluster
        .client()
        .await
        .with_timeout(DEADLINE)
        .put("balance", "amount 100")
        .await
        .expect("writes");
    // A check also waits until every replica has applied the write.
    check().await.expect_ok();

    for (node, wrong) in [(1, "amount 101"), (2, "amount 102")] {
        cluster.node(node).stop().await;
        falsify(cluster.node(node).data(), "amount 100", wrong);
        cluster.node(node).start();
        cluster.all_ready().await;
    }
    let found = check().await;
    assert!(found.code == Some(1) && found.out.contains("no majority agrees"), "{found:?}");
    cluster.kill_all().await;

    let [first, second, third] = [0, 1, 2].map(|at| text(cluster.nodes()[at].data()));
    let to = text(&cluster.folder().join("new"));
    let recover =
        ["recover", "--force", "--from", &first, "--from", &second, "--from", &third, "--to", &to];
    program::run(recover)
        .await
        .expect_failure(STORAGE, &["the replica of p2 on", "has failed a check", "--accept-loss"]);
    let said = program::run(recover.into_iter().chain(["--accept-loss"])).await.expect_ok();
    assert!(said.contains("ANYTHING: it has failed a check"), "{said}");
}

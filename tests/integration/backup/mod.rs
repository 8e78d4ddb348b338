//! Tests backup, restore and recover through the real program. A restore yields what the cluster
//! held at the backup's version despite concurrent writes, damage is detected, and the new cluster
//! refuses clients of the old one.
//!
//! `cut` and `recover` check the result against the history of a cluster under load. `reshapes`
//! adds splits and merges, and `ends` adds expiring keys. `chains` tests backup jobs, and `members`
//! tests starting a restored cluster with its usual options.
//! `restores` checks what a restore overwrites, and what it leaves behind. `schedule` tests
//! scheduled backups. `damage` recovers a single node from damaged files.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: it damages, copies and compares files"
)]

mod chains;
mod cut;
mod damage;
mod expiry;
mod loader;
mod members;
mod proof;
mod recover;
mod reshapes;
mod restores;
mod schedule;
mod sessions;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::admin::ChangesOptions;
use kontiki_client::{Client, ScanOptions};
use kontiki_tests::checks::kept::Rows;
use kontiki_tests::load::Load;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE, Server};
use kontiki_tests::program::{self, Said};
use kontiki_tests::small_disk::SmallDisk;
use kontiki_types::{Bytes, ErrorKind, PartitionMap, ReadLevel, Role, Version};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::{Instant, sleep};

/// The exit code for storage errors.
const STORAGE: i32 = 5;
/// The polling interval.
const ASK_EVERY: Duration = Duration::from_millis(20);

type State = BTreeMap<Bytes, Bytes>;

async fn state(client: &Client, level: ReadLevel) -> State {
    client
        .scan(ScanOptions::all().level(level))
        .map_ok(|row| (row.key, row.value))
        .try_collect()
        .await
        .expect("scan")
}

fn json(said: Said) -> serde_json::Value {
    let out = said.expect_ok();
    serde_json::from_str(out.lines().last().unwrap_or_default())
        .unwrap_or_else(|error| panic!("{error}: {out}"))
}

fn version(made: &serde_json::Value) -> Version {
    Version(made["version"].as_str().expect("a version").parse().expect("a number"))
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Puts `rows` rows across all partitions, and returns them.
async fn fill(client: &Client, rows: u64) -> Rows {
    let rows: Rows = (0..rows)
        .map(|at| (format!("{:02x}/fill/{at:05}", at % 251), format!("{at} {}", "x".repeat(2000))))
        .collect();
    let puts = rows.iter().map(|(key, value)| client.put(key.clone(), value.clone()));
    futures::stream::iter(puts.map(Ok))
        .try_for_each_concurrent(64, |put| async { put.await.map(drop) })
        .await
        .expect("puts");
    rows
}

/// Writes `seq/0`, `seq/1` and so on, each after the previous one is acknowledged, and also changes
/// other keys, until `stop` is set.
async fn write_on(client: Client, stop: Arc<AtomicBool>, written: Arc<AtomicU64>) {
    for at in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        client.put(format!("seq/{at:08}"), format!("{at}")).await.expect("put");
        client
            .put(format!("{:02x}/key/{:04}", at % 251, at % 800), format!("new {at}"))
            .await
            .expect("put");
        if at % 7 == 0 {
            client.delete(format!("{:02x}/key/{:04}", at % 251, at % 400)).await.expect("delete");
        }
        written.store(at + 1, Ordering::Relaxed);
    }
}

async fn until_written(written: &AtomicU64, at_least: u64) {
    let until = Instant::now() + DEADLINE;
    while written.load(Ordering::Relaxed) < at_least {
        assert!(Instant::now() < until, "fewer than {at_least} writes in {DEADLINE:?}");
        sleep(Duration::from_millis(2)).await;
    }
}

/// Starts a single server at an old node's address `listen`, on a data directory that `kontiki` has
/// rebuilt.
async fn serve(folder: &Path, listen: &str) -> Server {
    let mut server = Server::alone(folder);
    server.set("--listen", listen);
    server.start();
    if let Err(why) = server.ready().await {
        panic!("{why}");
    }
    server
}

/// Flips a bit in each of `samples` bytes of a file in turn, and checks that verification detects
/// it.
async fn damage_is_found(file: &Path, dir: &Path, samples: usize) {
    let good = fs::read(file).expect("readable");
    for sample in 0..samples {
        let at = good.len() * sample / samples;
        let mut bad = good.clone();
        bad[at] ^= 1 << (sample % 8);
        fs::write(file, &bad).expect("writable");
        let said = program::run(["backup", "verify", &text(dir)]).await;
        assert_eq!(said.code, Some(STORAGE), "byte {at} of {}: {}", file.display(), said.err);
    }
    fs::write(file, &good[..good.len() - 1]).expect("writable");
    program::run(["backup", "verify", &text(dir)]).await.expect_failure(STORAGE, &["damaged"]);
    fs::write(file, &good).expect("writable");
}

/// Kills a backup once it has finished a part file, and runs it again. It must start over.
async fn interrupted(cluster: &Cluster, to: &Path) -> serde_json::Value {
    let addrs = cluster.addrs();
    let args = [
        "--endpoints",
        &addrs.join(","),
        "-o",
        "json",
        "backup",
        "--part-bytes",
        "1",
        "--to",
        &text(to),
    ]
    .map(str::to_owned);
    let mut first = program::command(&args)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("starts");
    let until = Instant::now() + DEADLINE;
    while !to.join("parts/000001").exists() {
        assert!(Instant::now() < until, "no part was written in {DEADLINE:?}");
        sleep(Duration::from_millis(1)).await;
    }
    first.kill().await.expect("killed");
    assert!(
        !to.join("MANIFEST").exists(),
        "it ended before it could be interrupted: give it more rows"
    );
    program::run(["backup", "verify", &text(to)]).await.expect_failure(STORAGE, &["interrupted"]);
    json(program::run(&args).await)
}

/// Runs a workload against a restored or recovered cluster while two more nodes join and the
/// original node is killed, and checks its history.
async fn goes_on(cluster: &mut Cluster, held: &Rows) {
    let load = Load::start_beside(cluster).await;
    for id in [2, 3] {
        let server = Server::joining(cluster.folder(), id, &cluster.addrs());
        cluster.add(server).await;
    }
    let until = Instant::now() + DEADLINE;
    let is_redundant = |map: &PartitionMap| {
        map.partitions.iter().all(|held| {
            held.replicas.len() == 3 && held.replicas.iter().all(|one| one.role == Role::Voter)
        })
    };
    while !load.client.refresh_map().await.is_ok_and(|map| is_redundant(&map)) {
        assert!(Instant::now() < until, "no three replicas of each partition after {DEADLINE:?}");
        sleep(ASK_EVERY).await;
    }
    load.knows(3).await;
    cluster.node(1).kill().await;
    load.serves().await;
    load.end_beside(held).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_under_load_is_of_one_version_and_restores_into_another_cluster() {
    let mut cluster = Cluster::start(3, Cuts::Even(4)).await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    let fill = (0..4000u64)
        .map(|at| client.put(format!("{:02x}/key/{at:04}", at % 251), "x".repeat(2000)));
    futures::stream::iter(fill.map(Ok))
        .try_for_each_concurrent(64, |put| async { put.await.map(drop) })
        .await
        .expect("puts");
    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let writing = tokio::spawn(write_on(client.clone(), stop.clone(), written.clone()));
    until_written(&written, 20).await;

    let folder = cluster.folder().join("backups");
    let full = folder.join("full");
    let next = folder.join("next");
    let made = interrupted(&cluster, &full).await;
    let first = version(&made);
    assert!(made["parts"].as_u64().expect("parts") > 3, "{made}");
    until_written(&written, written.load(Ordering::Relaxed) + 20).await;
    let addrs = cluster.addrs();
    let made = json(
        program::run_at(
            &addrs,
            &["-o", "json", "backup", "--to", &text(&next), "--base", &text(&full)],
        )
        .await,
    );
    let second = version(&made);
    assert!(
        second > first
            && made["removed"].as_u64().expect("removed") > 0
            && made["rows"].as_u64() < Some(4000),
        "{made}"
    );
    stop.store(true, Ordering::Relaxed);
    writing.await.expect("no panic");
    let expected = state(&client, ReadLevel::Snapshot(second)).await;
    let sequence = expected.keys().filter(|key| key.starts_with(b"seq/")).count();
    assert!(
        expected.contains_key(format!("seq/{:08}", sequence - 1).as_bytes()),
        "one version: no gap in what one writer wrote"
    );

    // These commands must be refused.
    let refused = |args: &[&str]| {
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        let addrs = addrs.clone();
        async move {
            program::run_at(&addrs, &args.iter().map(String::as_str).collect::<Vec<_>>()).await
        }
    };
    refused(&["backup", "--to", &text(&full)])
        .await
        .expect_failure(STORAGE, &["holds a complete backup"]);
    refused(&["backup", "--to", &text(cluster.folder())])
        .await
        .expect_failure(STORAGE, &["is not empty"]);
    refused(&["backup", "verify", &text(cluster.folder())])
        .await
        .expect_failure(STORAGE, &["is not a backup"]);
    refused(&["restore", "--from", &text(&next), "--data", &text(&folder)])
        .await
        .expect_failure(STORAGE, &["is not empty"]);
    program::run(["backup", "verify", &text(&next)]).await.expect_ok();
    for (file, dir) in [("MANIFEST", &next), ("parts/000001", &next), ("parts/000001", &full)] {
        damage_is_found(&dir.join(file), &next, 6).await;
    }
    let moved = folder.join("moved");
    fs::rename(&full, &moved).expect("moves");
    program::run(["backup", "verify", &text(&next)])
        .await
        .expect_failure(STORAGE, &["say where it is with --base"]);

    // Restore into a cluster with a different number of partitions and a different history.
    let home = folder.join("new");
    let data = home.join("node-1");
    let restore = [
        "-o",
        "json",
        "restore",
        "--from",
        &text(&next),
        "--base",
        &text(&moved),
        "--data",
        &text(&data),
        "--partitions",
        "7",
    ];
    let restored = json(program::run(restore).await);
    assert_eq!(restored["rows"].as_u64(), Some(expected.len() as u64));
    let token = client.token();
    let old = cluster.node(1).addr().to_owned();
    for id in 1..=3 {
        cluster.node(id).kill().await;
    }
    let mut server = serve(&home, &old).await;
    let new = Client::connect([&old]).await.expect("it answers").with_timeout(DEADLINE);
    assert_eq!(state(&new, ReadLevel::Linearizable).await, expected);
    assert_eq!(new.map().partitions.len(), 8, "7 and the system's");
    let row = new.get("seq/00000000").await.expect("get").expect("there");
    assert!(row.version > second, "{} follows {second}", row.version);
    let error = new
        .get_with("seq/00000000", ReadLevel::Snapshot(Version(second.0 - 1)))
        .await
        .expect_err("not restored");
    assert_eq!(error.kind(), ErrorKind::Version, "{error}");

    let error = client.get("seq/00000000").await.expect_err("a client of the old cluster");
    assert_eq!(error.kind(), ErrorKind::HistoryChanged, "{error}");
    let error = new
        .get_with("seq/00000000", ReadLevel::AtLeast(token))
        .await
        .expect_err("a token of the old cluster");
    assert_eq!(error.kind(), ErrorKind::HistoryChanged, "{error}");
    assert_eq!(new.cluster().map(|id| id.to_string()).as_deref(), restored["cluster"].as_str());
    program::run_at(
        &[old],
        &["backup", "--to", &text(&folder.join("third")), "--base", &text(&next)],
    )
    .await
    .expect_failure(STORAGE, &["is a backup of the cluster"]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_costs_a_backup_and_a_restore_nothing_but_a_second_attempt() {
    let (Some(disk), Some(other)) = (SmallDisk::mount(4), SmallDisk::mount(6)) else { return };
    let cluster = Cluster::start(1, Cuts::Even(2)).await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    let fill = (0..2500u64).map(|at| {
        // Table files are compressed, so only random values fill the disk.
        let mut value = vec![0_u8; 4000];
        SmallRng::seed_from_u64(at).fill_bytes(&mut value);
        client.put(format!("{:02x}/{at:04}", at % 251), value)
    });
    futures::stream::iter(fill.map(Ok))
        .try_for_each_concurrent(64, |put| async { put.await.map(drop) })
        .await
        .expect("puts");
    let expected = state(&client, ReadLevel::Linearizable).await;
    let dir = disk.path().join("backup");
    let addrs = cluster.addrs();
    let to = text(&dir);
    let backup = text(&dir);
    let backup = ["backup", "--part-bytes", "1000000", "--to", &backup];
    let said = program::run_at(&addrs, &backup).await;
    said.expect_failure(STORAGE, &["No space left", "free space on that disk"]);
    assert!(!dir.exists(), "a failed backup frees its space");
    disk.resize(64);
    program::run_at(&addrs, &backup).await.expect_ok();
    program::run(["backup", "verify", &to]).await.expect_ok();

    // Whichever part of the new node runs out of space first, the command must fail promptly
    // instead of waiting for the node.
    let data = text(&other.path().join("new"));
    let restore = ["-o", "json", "restore", "--from", &to, "--data", &data];
    let since = Instant::now();
    let said = program::run(restore).await;
    said.expect_failure(STORAGE, &["No space left", "free space", "the same command starts over"]);
    assert!(since.elapsed() < DEADLINE / 2, "it said so after {:?}", since.elapsed());
    other.resize(400);
    let restored = json(program::run(restore).await);
    assert_eq!(restored["rows"].as_u64(), Some(expected.len() as u64));
}

/// Computes zlib's CRC-32 bit by bit, independently of the code that wrote the file.
fn crc32(bytes: &[u8]) -> u32 {
    let bit = |crc: u32, _| if crc & 1 == 1 { (crc >> 1) ^ 0xedb8_8320 } else { crc >> 1 };
    !bytes.iter().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), bit))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_base_that_is_older_than_what_the_cluster_keeps_is_refused() {
    let mut cluster = Cluster::prepare(1, Cuts::Even(2));
    cluster.each_with("--retention", "5s");
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    client.put("key", "value").await.expect("put");

    let full = cluster.folder().join("full");
    let next = cluster.folder().join("next");
    let addrs = cluster.addrs();
    let made = json(program::run_at(&addrs, &["-o", "json", "backup", "--to", &text(&full)]).await);

    // Make the backup look two hours old.
    let now = version(&made);
    let then = Version::from_ms(now.ms() - 2 * 3_600_000);
    let manifest = fs::read_to_string(full.join("MANIFEST")).expect("readable");
    let (body, _) = manifest.split_at(manifest.rfind("crc32 ").expect("a checksum"));
    let body = body.replace(&now.to_string(), &then.to_string());
    fs::write(full.join("MANIFEST"), format!("{body}crc32 {:08x}\n", crc32(body.as_bytes())))
        .expect("writable");

    // A new cluster starts to garbage-collect old versions one retention period after its first
    // write.
    let until = Instant::now() + DEADLINE;
    while client.changes(ChangesOptions::after(then)).try_collect::<Vec<_>>().await.is_ok() {
        assert!(Instant::now() < until, "{then} is still kept");
        sleep(Duration::from_millis(20)).await;
    }

    let said =
        program::run_at(&addrs, &["backup", "--to", &text(&next), "--base", &text(&full)]).await;
    said.expect_failure(
        2,
        &["is older than the oldest one kept", "begin a full backup in a new directory"],
    );
    assert!(!next.exists(), "a backup that cannot be completed leaves nothing");
}

//! Tests disks that are temporarily full.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use kontiki::admin::Severity;
use kontiki::{Bytes, Client, ErrorKind, WriteBatch};
use kontiki_launcher::{ensure, eventually};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE, Server, figure};
use kontiki_tests::program;
use kontiki_tests::small_disk::SmallDisk;
use tokio::time::{Instant, sleep};

use super::{Alone, VALUES_MAX, value};

/// The free space left on a full disk.
const ROOM_MIB: u64 = 8;
const ROOMY_MIB: u32 = 2048;

/// Shrinks a disk until almost no free space is left.
fn fill(disk: &SmallDisk) {
    let (total, free) = disk.mib();
    disk.resize(u32::try_from(total - free + ROOM_MIB).expect("small"));
}

/// Moves a folder to another disk.
fn move_to(disk: &SmallDisk, folder: &Path) {
    let copied = Command::new("cp").arg("-a").arg(folder.join(".")).arg(disk.path()).status();
    assert!(copied.expect("cp runs").success());
    fs::remove_dir_all(folder).expect("it can be removed");
    symlink(disk.path(), folder).expect("a link");
}

/// The RocksDB table files are on their own disk, which fills up, while the Raft log has room.
#[tokio::test(flavor = "multi_thread")]
async fn a_data_disk() {
    let Some(disk) = SmallDisk::mount(ROOMY_MIB) else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let mut server = Server::alone(folder.path());
    server.start();
    server.ready().await.unwrap_or_else(|why| panic!("{why}"));
    server.stop().await;
    move_to(&disk, &server.data().join("data"));
    let mut alone = Alone::start(folder, server).await;
    fill(&disk);
    alone.write_until_refused().await;
    alone.says_so().await;
    disk.resize(ROOMY_MIB);
    alone.goes_on().await;
}

/// The RocksDB table files and the Raft log share a disk, which fills up.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_for_everything() {
    let Some(disk) = SmallDisk::mount(ROOMY_MIB) else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let mut server = Server::alone(folder.path());
    server.set("--data", &disk.path().join("node-1").to_string_lossy());
    let mut alone = Alone::start(folder, server).await;
    fill(&disk);
    alone.write_until_refused().await;
    // Deletes may use the reserve, so they can fill the disk completely.
    for round in 0.. {
        let keys = value(round);
        let deletes = keys.chunks(8192).fold(WriteBatch::new(), |batch, key| batch.delete(key));
        if alone.client.write(deletes).await.is_err() {
            break;
        }
        assert!(round < VALUES_MAX, "the disk does not fill up");
    }
    alone.says_so().await;
    disk.resize(ROOMY_MIB);
    alone.goes_on().await;
}

/// Writes with several callers until each is refused for a full disk, and returns the MiB that were
/// accepted.
async fn write_until_full(client: &Client, prefix: &str) -> u64 {
    let writer = async |caller: u64| {
        let mut written = 0;
        let value = Bytes::from(value(caller));
        loop {
            let Err(error) =
                client.put(format!("{prefix}/{caller}/{written}"), value.clone()).await
            else {
                written += value.len() as u64;
                continue;
            };
            assert!(
                error.to_string().contains("is full") && error.to_string().contains("--retention"),
                "{error}"
            );
            return written;
        }
    };
    join_all((0..4).map(writer)).await.into_iter().sum::<u64>() >> 20
}

async fn disk_problems(client: &Client) -> Vec<(String, Severity)> {
    let problems = client.problems().await.expect("listed").into_iter();
    problems
        .filter(|problem| problem.code.starts_with("disk-"))
        .map(|problem| (problem.code, problem.severity))
        .collect()
}

/// Fills a volume with the store's own data, and follows the remedy that the error names.
async fn fill_and_drain(mib: u32) {
    let Some(disk) = SmallDisk::mount(mib) else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let mut server = Server::alone(folder.path());
    server.set("--data", &disk.path().join("node-1").to_string_lossy());
    let Alone { mut server, client, _folder: folder, .. } = Alone::start(folder, server).await;
    let client = client.with_timeout(DEADLINE);
    client.put("keep", "me").await.expect("put");
    // Trimming the log and compactions give back some room, so go on until the disk stays full.
    let mut accepted = 0;
    let mut last_accepted = Instant::now();
    while last_accepted.elapsed() < Duration::from_secs(3) {
        match write_until_full(&client, &format!("junk/{accepted}")).await {
            0 => sleep(Duration::from_millis(200)).await,
            more => {
                accepted += more;
                last_accepted = Instant::now();
            }
        }
    }
    assert!(accepted * 3 > u64::from(mib), "only {accepted} of {mib} MiB can be used");
    assert!(!disk_problems(&client).await.is_empty());
    let backup = folder.path().join("backup");
    program::run_at(&[server.addr().to_owned()], &["backup", "--to", &backup.to_string_lossy()])
        .await
        .expect_ok();
    client.delete_range("junk/", "junk0").await.expect("deletes are accepted");

    server.kill().await;
    server.add("--retention", "1s");
    server.start();
    eventually("the space is back", || async {
        ensure(disk.mib().1 * 10 > u64::from(mib) * 7, format!("{:?}", disk.mib()))
    })
    .await;
    eventually("puts are accepted", || client.put("after", value(0))).await;
    assert_eq!(client.get("keep").await.expect("get").expect("it is kept").value, "me");
    assert_eq!(disk_problems(&client).await, []);
    assert!(!server.log_tail(10_000).contains("No space left"), "{}", server.log_tail(50));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn a_store_that_has_filled_200_mb_is_backed_up_and_emptied() {
    fill_and_drain(200).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs 2 GB of memory: make drill NAME=full-disk"]
async fn a_store_that_has_filled_2_gb_is_backed_up_and_emptied() {
    fill_and_drain(2000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_full_node_of_three_stops_nothing_and_two_stop_only_growth() {
    let Some(disks) = (0..2).map(|_| SmallDisk::mount(200)).collect::<Option<Vec<_>>>() else {
        return;
    };
    let mut cluster = Cluster::prepare(3, Cuts::Even(1));
    for (id, disk) in (1..).zip(&disks) {
        cluster.node(id).set("--data", &disk.path().join("node").to_string_lossy());
    }
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    let comes_to_list = async |expected: &[Severity]| {
        let expected: Vec<_> =
            expected.iter().map(|severity| ("disk-full".to_owned(), *severity)).collect();
        eventually("the full disks are listed", || async {
            let listed = disk_problems(&client).await;
            ensure(listed == expected, format!("{listed:?}"))
        })
        .await;
    };
    let occupy = |disk: &SmallDisk| {
        fs::write(disk.path().join("other"), vec![0; (disk.mib().1 as usize - 30) << 20])
            .expect("written")
    };
    let doctor = async || program::run_at(&cluster.addrs(), &["doctor"]).await;
    eventually("doctor is content", || async {
        ensure(doctor().await.code == Some(0), "it lists a problem")
    })
    .await;

    occupy(&disks[0]);
    comes_to_list(&[Severity::Warning]).await;
    client.put("a", "1").await.expect("a majority has room");
    eventually("doctor warns", || async {
        ensure(doctor().await.code == Some(1), "it has another exit code")
    })
    .await;

    occupy(&disks[1]);
    comes_to_list(&[Severity::Critical; 2]).await;
    let is_refused = async || {
        client.put("b", "2").await.is_err_and(|error| error.kind() == ErrorKind::QuotaExceeded)
    };
    eventually("puts are refused", || async { ensure(is_refused().await, "one was accepted") })
        .await;
    assert!(client.get("a").await.expect("reads go on").is_some());
    client.delete("a").await.expect("deletes go on");
    program::run_at(&cluster.addrs(), &["status"]).await.expect_failure(3, &["critical disk-full"]);
    let said = doctor().await;
    assert!(said.code == Some(3) && said.out.contains("repair.md#a-disk-is-full"), "{said:?}");

    fs::remove_file(disks[0].path().join("other")).expect("removed");
    eventually("puts are accepted", || client.put("b", "2")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_gives_way_when_little_of_a_large_disk_is_left() {
    const LEFT_MIB: u32 = 60;
    let Some(disk) = SmallDisk::mount(20 * 1024) else { return };
    let mut cluster = Cluster::prepare(1, Cuts::Even(1));
    cluster.node(1).set("--data", &disk.path().join("node").to_string_lossy());
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    disk.resize(LEFT_MIB);

    // A node with gigabytes to spare measures its disk only once a second, and these writes take
    // less.
    eventually("the node has measured its disk", || async {
        let (_, metrics) = cluster.nodes()[0].http_get("/metrics").await.expect("it lives");
        let bytes = figure(&metrics, "kontiki_disk_size_bytes");
        ensure(bytes == u64::from(LEFT_MIB) << 20, format!("it reports {bytes} bytes"))
    })
    .await;

    // The values compress to almost nothing, so only the log can fill the disk. A burst may be
    // refused until it is trimmed.
    let value = Bytes::from(vec![0; 1 << 20]);
    for _ in 0..LEFT_MIB {
        eventually("the put is accepted", || client.put("key", value.clone())).await;
    }
    eventually("most of the disk is free", || async {
        ensure(disk.mib().1 > 30, format!("{:?}", disk.mib()))
    })
    .await;
}

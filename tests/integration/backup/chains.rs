//! Tests backup jobs: a backup that is reported as complete can be restored, and a failed run does not block the next.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use kontiki_client::{Client, ScanOptions};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::program::{self, Said};
use kontiki_types::{ErrorKind, ReadLevel, Version};
use tokio::time::{Instant, sleep, sleep_until};

use super::{ASK_EVERY, STORAGE, fill, json, version};

/// Starts a single node that holds one key.
pub(crate) async fn start(retention: &'static str) -> (Cluster, Client) {
    let mut cluster = Cluster::prepare(1, Cuts::Even(1));
    cluster.each_with("--retention", retention);
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    client.put("a", "1").await.expect("put");
    (cluster, client)
}

/// Runs a command in the cluster's folder.
pub(crate) async fn run(cluster: &Cluster, line: &str) -> Said {
    let mut command = program::command(line.split(' '));
    command.current_dir(cluster.folder()).env("KONTIKI_ENDPOINTS", cluster.addrs().join(",")).env("KONTIKI_OUTPUT", "json");
    program::end(command).await
}

/// Waits until a version is garbage-collected.
async fn until_too_old(client: &Client, version: Version) {
    let until = Instant::now() + DEADLINE;
    let read = async || {
        futures::TryStreamExt::try_collect::<Vec<_>>(client.scan(ScanOptions::all().level(ReadLevel::Snapshot(version)))).await
    };
    while !read().await.is_err_and(|error| error.kind() == ErrorKind::Version) {
        assert!(Instant::now() < until, "{version} is still kept");
        client.put("clock", "moves").await.expect("put");
        sleep(ASK_EVERY * 10).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increment_follows_an_idle_base_over_a_restart_and_a_split() {
    let (mut cluster, client) = start("30s").await;
    let last_write = client.put("a", "2").await.expect("put");
    // The cluster must be idle for longer than its retention period, and only a real wait achieves that.
    sleep_until(Instant::now() + Duration::from_secs(31)).await;
    let full = version(&json(run(&cluster, "backup --to full").await));
    assert!(full.ms() > last_write.ms() + 30_000, "the version of a backup is of the time at which it is made");
    client.put("z", "3").await.expect("put");
    client.split_at("m").await.expect("split");
    cluster.node(1).stop().await;
    cluster.node(1).start();
    until_too_old(&client, last_write).await;
    json(run(&cluster, "backup --to next --base full").await);
    assert!(json(run(&cluster, "restore --from next --data restored").await)["rows"].as_u64() >= Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increment_on_a_pruned_or_damaged_chain_is_refused() {
    let (cluster, _client) = start("1h").await;
    let at = |name: &str| cluster.folder().join(name);
    json(run(&cluster, "backup --to 0").await);
    json(run(&cluster, "backup --to 1 --base 0").await);
    let refused = async |words: &str| {
        run(&cluster, "backup --to 2 --base 1").await.expect_failure(STORAGE, &[words, "make a full one"]);
        assert!(!at("2").exists());
    };
    let part = at("0/parts/000001");
    let good = fs::read(&part).expect("readable");
    let mut bad = good.clone();
    bad[good.len() - 17] ^= 1;
    fs::write(&part, bad).expect("writable");
    refused("is damaged").await;
    fs::remove_file(&part).expect("removed");
    refused("is missing").await;
    fs::write(&part, good).expect("writable");
    fs::rename(at("0"), at("archive")).expect("moved");
    refused("which is not in").await;
    json(run(&cluster, "backup --to 2 --base 1 --skip-chain-check").await);
    assert_eq!(json(run(&cluster, "restore --from 2 --base archive --data restored").await)["rows"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_that_is_made_through_symbolic_links_is_restored_after_it_has_moved() {
    let (cluster, client) = start("1h").await;
    let at = |name: &str| cluster.folder().join(name);
    fs::create_dir(at("volume")).expect("made");
    symlink("volume", at("backups")).expect("linked");
    json(run(&cluster, "backup --to backups/0").await);
    for number in 1..=2 {
        symlink(format!("volume/{}", number - 1), at("latest")).expect("linked");
        client.put(format!("a{number}"), "1").await.expect("put");
        json(run(&cluster, &format!("backup --to backups/{number} --base latest")).await);
        fs::remove_file(at("latest")).expect("removed");
    }
    fs::rename(at("volume"), at("copy")).expect("moved");
    assert_eq!(json(run(&cluster, "restore --from copy/2 --data restored").await)["rows"], 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_root_of_a_volume_takes_a_backup() {
    let (cluster, _client) = start("1h").await;
    fs::create_dir_all(cluster.folder().join("volume/lost+found")).expect("made");
    json(run(&cluster, "backup --to volume").await);
    assert_eq!(json(run(&cluster, "restore --from volume --data restored").await)["rows"], 1);
}

/// Leaves an interrupted backup in `to`, with at least one finished part file. Returns the backup's version.
async fn interrupt(cluster: &Cluster, to: &str, base: &str) -> Version {
    // A folder at the path of the second part file makes the command fail after the first.
    let obstacle = cluster.folder().join(to).join("parts/000002.new");
    fs::create_dir_all(&obstacle).expect("made");
    run(cluster, format!("backup --part-bytes 1 --to {to} {base}").trim()).await.expect_failure(STORAGE, &["000002.new"]);
    fs::remove_dir(&obstacle).expect("removed");
    let progress = fs::read_to_string(cluster.folder().join(to).join("PROGRESS")).expect("it can resume");
    let json = progress.rsplit_once("crc32 ").expect("a checksum").0;
    version(&serde_json::from_str::<serde_json::Value>(json).expect("JSON")["manifest"])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_cannot_resume_starts_over() {
    let (mut cluster, client) = start("1h").await;
    json(run(&cluster, "backup --to base").await);
    fill(&client, 1200).await;
    let starts_over = async |cluster: &Cluster, to: &str, why: &str| {
        let said = run(cluster, &format!("backup --to {to}")).await;
        assert!(said.err.contains(why) && said.err.contains("starting over"), "{}", said.err);
        assert!(json(said)["rows"].as_u64() > Some(1200));
        json(run(cluster, &format!("backup verify {to}")).await);
    };
    interrupt(&cluster, "was-incremental", "--base base").await;
    starts_over(&cluster, "was-incremental", "another cluster or base").await;

    interrupt(&cluster, "lost-a-part", "").await;
    fs::remove_file(cluster.folder().join("lost-a-part/parts/000001")).expect("removed");
    starts_over(&cluster, "lost-a-part", "is missing").await;

    // The finished part holds a row that the reverted cluster never had.
    cluster.node(1).stop().await;
    let data = cluster.node(1).data().to_owned();
    let copy = cluster.folder().join("copy");
    assert!(std::process::Command::new("cp").arg("-a").args([&data, &copy]).status().expect("it runs").success());
    cluster.node(1).start();
    client.put("0", "undone").await.expect("put");
    interrupt(&cluster, "reverted", "").await;
    cluster.node(1).stop().await;
    fs::remove_dir_all(&data).and_then(|()| fs::rename(&copy, &data)).expect("reverted");
    cluster.node(1).start();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    client.put("later", "1").await.expect("put");
    starts_over(&cluster, "reverted", "another history").await;

    let begun = interrupt(&cluster, "too-old", "").await;
    cluster.node(1).stop().await;
    cluster.node(1).set("--retention", "10s");
    cluster.node(1).start();
    until_too_old(&client, begun).await;
    starts_over(&cluster, "too-old", "older than the oldest one kept").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_starts_over_for_a_replaced_namespace_and_leaves_out_a_deleted_one() {
    let (cluster, client) = start("1h").await;
    for line in ["namespace create orders", "-n orders put o 1", "-n orders backup --to orders", "backup --to base"] {
        run(&cluster, line).await.expect_ok();
    }
    // The backups are interrupted in the namespace `default`, before they reach the namespace `orders`.
    fill(&client, 1200).await;
    interrupt(&cluster, "full", "").await;
    interrupt(&cluster, "next", "--base base").await;
    run(&cluster, "restore --from orders --into orders --replace").await.expect_ok();
    for (line, rows) in [("backup --to full", 1202), ("backup --to next --base base", 1201)] {
        let said = run(&cluster, line).await;
        assert!(said.err.contains("orders (ns2) was replaced") && said.err.contains("starting over"), "{}", said.err);
        let made = json(said);
        assert_eq!(made["namespaces"], serde_json::json!(["default", "orders"]));
        assert_eq!(made["rows"], rows);
    }

    interrupt(&cluster, "last", "").await;
    run(&cluster, "namespace delete orders").await.expect_ok();
    let said = run(&cluster, "backup --to last").await;
    assert!(said.err.contains("was deleted meanwhile") && !said.err.contains("starting over"), "{}", said.err);
    assert_eq!(json(said)["namespaces"], serde_json::json!(["default"]));
}

#[tokio::test]
async fn no_command_takes_a_url_for_a_path() {
    let cluster = Cluster::prepare(1, Cuts::Even(1));
    for line in [
        "backup --to URL",
        "backup --to new --base URL",
        "backup verify URL",
        "restore --from URL --data new",
        "restore --from old --data URL",
        "recover --from old --to URL",
        "recover --from URL --to new",
        "export URL",
        "import URL",
        "import rows --state URL",
        "put k --value-file URL",
        "server --data URL",
        "server --config URL",
        "get k --secret-file URL",
        "get k --tls-ca URL",
        "cert node n --dir URL",
        "etcd import --from ETCD --from-ca URL",
    ] {
        let line = line.replace("URL", "s3://bucket/monday").replace("ETCD", &cluster.addrs()[0]);
        run(&cluster, &line).await.expect_failure(2, &["only local paths are supported"]);
    }

    assert_eq!(fs::read_dir(cluster.folder()).expect("listed").count(), 0);
}

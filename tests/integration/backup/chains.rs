//! Tests backup jobs: a backup that is reported as complete can be restored, and a failed run does
//! not block the next.

use std::fs;
use std::os::unix::fs::symlink;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use kontiki_backup::{Backup, Summary};
use kontiki_client::{Client, ScanOptions};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::program::{self, Said};
use kontiki_types::{ErrorKind, ReadLevel, Version};
use tokio::sync::oneshot;
use tokio::task::block_in_place;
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
    command
        .current_dir(cluster.folder())
        .env("KONTIKI_ENDPOINTS", cluster.addrs().join(","))
        .env("KONTIKI_OUTPUT", "json");
    program::end(command).await
}

/// Waits until a version is garbage-collected.
async fn until_too_old(client: &Client, version: Version) {
    let until = Instant::now() + DEADLINE;
    let read = async || {
        futures::TryStreamExt::try_collect::<Vec<_>>(
            client.scan(ScanOptions::all().level(ReadLevel::Snapshot(version))),
        )
        .await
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
    // The cluster must be idle for longer than its retention period, and only a real wait achieves
    // that.
    sleep_until(Instant::now() + Duration::from_secs(31)).await;
    let full = version(&json(run(&cluster, "backup --to full").await));
    assert!(
        full.ms() > last_write.ms() + 30_000,
        "the version of a backup is of the time at which it is made"
    );
    client.put("z", "3").await.expect("put");
    client.split_at("m").await.expect("split");
    cluster.node(1).stop().await;
    cluster.node(1).start();
    until_too_old(&client, last_write).await;
    json(run(&cluster, "backup --to next --base full").await);
    assert!(
        json(run(&cluster, "restore --from next --data restored").await)["rows"].as_u64()
            >= Some(2)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increment_on_a_pruned_or_damaged_chain_is_refused() {
    let (cluster, _client) = start("1h").await;
    let at = |name: &str| cluster.folder().join(name);
    json(run(&cluster, "backup --to 0").await);
    json(run(&cluster, "backup --to 1 --base 0").await);
    let refused = async |words: &str| {
        run(&cluster, "backup --to 2 --base 1")
            .await
            .expect_failure(STORAGE, &[words, "make a full one"]);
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
    assert_eq!(
        json(run(&cluster, "restore --from 2 --base archive --data restored").await)["rows"],
        1
    );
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

/// Runs a backup that pauses after its first page while a command runs. Returns its summary and its
/// notes.
async fn backup_around(cluster: &Cluster, backup: Backup, line: &str) -> (Summary, String) {
    let (paused, is_paused) = oneshot::channel();
    let (go_on, may_go_on) = oneshot::channel();
    let pause = Mutex::new(Some((paused, may_go_on)));
    let on_progress = move |_| {
        let first = pause.lock().expect("not poisoned").take();
        if let Some((paused, may_go_on)) = first {
            paused.send(()).expect("the test waits");
            block_in_place(|| may_go_on.blocking_recv()).expect("the test goes on");
        }
    };
    let (notes, noted) = mpsc::channel();
    let on_note = move |note: &str| drop(notes.send(note.to_owned()));
    let running = tokio::spawn(backup.on_progress(on_progress).on_note(on_note).run());

    is_paused.await.expect("it reads a page");
    run(cluster, line).await.expect_ok();
    go_on.send(()).expect("the backup waits");
    (running.await.expect("no panic").expect("made"), noted.try_iter().collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_starts_over_for_a_replaced_namespace_and_leaves_out_a_deleted_one() {
    let (cluster, client) = start("1h").await;
    for line in [
        "namespace create orders",
        "-n orders put o 1",
        "-n orders backup --to orders",
        "backup --to base",
    ] {
        run(&cluster, line).await.expect_ok();
    }
    // The backups pause in the namespace `default`, before they reach the namespace `orders`.
    fill(&client, 1200).await;
    let to = |name: &str| Backup::new(&client, cluster.folder().join(name));
    for (backup, rows) in
        [(to("full"), 1202), (to("next").base(cluster.folder().join("base")), 1201)]
    {
        let (made, notes) =
            backup_around(&cluster, backup, "restore --from orders --into orders --replace").await;
        assert!(notes.contains("was replaced") && notes.contains("starting over"), "{notes}");
        assert_eq!(made.namespaces, ["default", "orders"]);
        assert_eq!(made.rows, rows);
    }

    let (made, notes) = backup_around(&cluster, to("last"), "namespace delete orders").await;
    assert!(notes.contains("was deleted meanwhile") && !notes.contains("starting over"), "{notes}");
    assert_eq!(made.namespaces, ["default"]);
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

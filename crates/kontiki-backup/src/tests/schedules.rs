//! Tests a schedule on a running node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions};
use kontiki_types::ErrorKind;
use tokio::time::timeout;

use super::bucket::{Bucket, Fate};
use super::{is_whole, node, remove, until};
use crate::backup::contents::ELECTIONS;
use crate::{Backup, Schedule, Scheduler, Summary, list};

const EVERY: Duration = Duration::from_millis(100);

/// Writes a key, and waits for the backup that includes it.
async fn next(client: &Client, scheduler: &Scheduler) -> Summary {
    let version = client.put("next", "1").await.expect("put");
    timeout(Duration::from_secs(60), scheduler.backed_up(version))
        .await
        .expect("in time")
        .expect("it runs")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_outlasts_failures_rereads_no_chain_and_replaces_a_damaged_chain() {
    let (_folder, node) = node().await;
    let bucket = Bucket::default();
    let refusals = Arc::new(AtomicUsize::new(0));
    let client = node.client();
    let counted = Arc::clone(&refusals);
    // A leader resigns after three failures, so the fourth failure happens in its next term.
    let (root, requests) = bucket.client(move |_, request| {
        let is_part = request.starts_with("put ") && request.contains("/parts/");
        if is_part && counted.fetch_add(1, SeqCst) < 4 { Fate::Fails } else { Fate::Succeeds }
    });
    let scheduler = Schedule::new(&client, root).every(EVERY).keep(1).start().expect("valid");
    let mut newest = next(&client, &scheduler).await;
    // The first backup is read again for its proof.
    until(async || list(&newest.location).await.expect("its chain")[0].is_proven).await;
    let full = list(&newest.location).await.expect("its chain").remove(0).location;
    let first_part = format!("get {}/parts/000001", full.path.display());
    for _ in 0..3 {
        newest = next(&client, &scheduler).await;
    }
    assert!(refusals.load(SeqCst) > 4 && newest.base.is_some(), "{newest}");
    assert_eq!(
        requests.log().iter().filter(|request| **request == first_part).count(),
        4,
        "its length and its bytes, twice"
    );

    remove(full.join("parts/000001")).await;
    // The backup that was under way may still be an increment. The next is a full one, after which
    // the old chain is removed.
    for _ in 0..3 {
        newest = next(&client, &scheduler).await;
    }
    scheduler.stop().await;
    assert!(is_whole(&newest.location).await && !is_whole(&full).await);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_election_is_hidden_from_users_and_from_backups() {
    let (folder, node) = node().await;
    let client = node.client();
    let at = |name: &str| folder.path().join(name);
    let scheduler = Schedule::new(&client, at("scheduled"))
        .every(EVERY)
        .metrics_of(&node)
        .start()
        .expect("valid");
    assert_eq!(next(&client, &scheduler).await.namespaces, ["default"]);
    let keys: Vec<_> =
        client.scan(ScanOptions::all()).map_ok(|row| row.key).try_collect().await.expect("scan");
    assert_eq!(keys, ["first", "next"]);
    assert!(node.metrics().contains("kontiki_backup_interval_seconds 0.1\n"));
    scheduler.stop().await;

    // If the namespace for elections holds other keys too, it belongs to a user.
    client.namespace(ELECTIONS).await.expect("there").put("mine", "1").await.expect("put");
    assert_eq!(
        Backup::new(&client, at("manual")).run().await.expect("made").namespaces,
        ["default", ELECTIONS]
    );
    for bad in [
        Schedule::new(&client, at("x")).keep(0),
        Schedule::new(&client, at("x")).every(Duration::ZERO),
    ] {
        assert_eq!(bad.start().expect_err("invalid").kind(), ErrorKind::Config);
    }
    node.stop().await;
}

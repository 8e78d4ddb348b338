//! Full and incremental backups of a cluster under load are consistent snapshots of the history
//! that its clients observed. Clients then keep working with the restored cluster while it grows to
//! three nodes.

use kontiki_checker::history::Operation;
use kontiki_tests::callers::History;
use kontiki_tests::checks::kept::{Cut, Rows, counts, cut};
use kontiki_tests::load::{Load, cuts, none, rows};
use kontiki_tests::processes::{Cluster, DEADLINE, Server};
use kontiki_tests::program;

use super::{fill, goes_on, interrupted, json, text, version};

/// The number of extra rows, which make a backup take long enough to be interrupted.
const FILL: u64 = 3000;
/// The minimum number of writes on each side of a backup's version. The test awaits more, since
/// those in flight may be on either.
const ENOUGH: usize = 100;

/// Returns a backup's version, and the time interval in which its commands ran.
fn made(said: &serde_json::Value, began_us: u64, history: &History) -> Cut {
    Cut { version: version(said).0, began_us, ended_us: history.now_us() }
}

/// Checks the restored rows against the clients' history.
fn check(operations: &[Operation], rows: &Rows, made: &Cut) {
    let mut violations = cut(operations, rows, made);
    let is_in = |write: &Operation| write.version().is_some_and(|version| version <= made.version);
    violations.extend(counts(operations, rows, made.version));
    none(&violations);
    // The check proves little unless there are many writes both before and after the backup's
    // version.
    let (before, after): (Vec<_>, Vec<_>) = operations
        .iter()
        .filter(|operation| operation.is_acknowledged_write())
        .partition(|write| is_in(write));
    println!(
        "version {}: {} acknowledged writes are in it, {} are not",
        made.version,
        before.len(),
        after.len()
    );
    assert!(before.len() > ENOUGH && after.len() > ENOUGH);
}

/// Restores a single-node cluster from this directory, and returns it with all its rows.
async fn restored(from: &str) -> (Cluster, Rows) {
    let mut cluster = Cluster::of(|folder| vec![Server::alone_with(folder, &cuts())]);
    let data = text(cluster.nodes()[0].data());
    program::run(["restore", "--from", from, "--data", &data]).await.expect_ok();
    cluster.start_all();
    cluster.all_ready().await;
    let rows = rows(&cluster.client().await.with_timeout(DEADLINE)).await;
    (cluster, rows)
}

/// Checks that `rows` contains the filler rows `fill`, and returns the remaining rows.
fn without(fill: &Rows, mut rows: Rows) -> Rows {
    for (key, value) in fill {
        assert_eq!(rows.remove(key).as_ref(), Some(value), "{key}");
    }
    rows
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn what_a_backup_restores_is_one_cut_of_what_the_clients_saw() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let filled = fill(&cluster.client().await.with_timeout(DEADLINE), FILL).await;
    let load = Load::start(&cluster).await;
    load.writes(2 * ENOUGH as u64).await;

    let full = cluster.folder().join("full");
    let next = cluster.folder().join("next");
    let began_us = load.history().now_us();
    let said = interrupted(&cluster, &full).await;
    let first = made(&said, began_us, load.history());
    load.writes(2 * ENOUGH as u64).await;
    let began_us = load.history().now_us();
    let backup = ["-o", "json", "backup", "--to", &text(&next), "--base", &text(&full)];
    let said = json(program::run_at(&cluster.addrs(), &backup).await);
    let second = made(&said, began_us, load.history());
    assert!(said["rows"].as_u64() < Some(FILL), "only what has changed: {said}");
    load.writes(2 * ENOUGH as u64).await;
    let operations = load.end_beside(&filled).await;
    cluster.kill_all().await;

    for (dir, made) in [(&full, first), (&next, second)] {
        program::run(["backup", "verify", &text(dir)]).await.expect_ok();
        let (mut cluster, rows) = restored(&text(dir)).await;
        check(&operations, &without(&filled, rows.clone()), &made);
        if made.version == second.version {
            goes_on(&mut cluster, &rows).await;
        }
    }
}

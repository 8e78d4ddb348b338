//! Clusters of a release whose level is below the floor. They are upgraded with all nodes stopped,
//! and a rolling upgrade is refused without harm. The current client does not work with their
//! servers, so the release's own command line writes the rows.

use std::path::Path;
use std::time::Duration;

use kontiki_tests::checks::kept::Rows;
use kontiki_tests::processes::{Cluster, DEADLINE, Server};
use kontiki_tests::progress::level_risen;
use kontiki_tests::{load, program};
use kontiki_types::Level;
use tokio::time::{Instant, sleep};

use super::upgrade::{STORAGE, released_cluster};
use super::{left, released};

async fn run(program: &Path, cluster: &Cluster, args: &[&str]) -> program::Said {
    let endpoints = cluster.addrs().join(",");
    program::end(program::command_of(program, ["--endpoints", &endpoints].iter().chain(args))).await
}

/// Starts three nodes of the released program, and writes rows to all partitions.
async fn filled_cluster() -> (Cluster, Rows) {
    let cluster = released_cluster().await;
    let level =
        level_risen(&cluster.client().await, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
    assert!(level < Level::OLDEST, "the released program is at level {level}");

    let rows: Rows = (0..3000)
        .map(|at| (format!("{}/{at:04}", ["a", "b", "c"][at % 3]), at.to_string()))
        .collect();
    let lines: Vec<_> = rows
        .iter()
        .map(|(key, value)| serde_json::json!({ "key": key, "value": value }).to_string())
        .collect();
    let file = cluster.folder().join("rows.jsonl");
    std::fs::write(&file, lines.join("\n") + "\n").expect("written");
    run(&released(), &cluster, &["import", &file.to_string_lossy()]).await.expect_ok();
    (cluster, rows)
}

fn start_upgraded(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids {
        cluster.node(*id).run_by(&program::kontiki());
        cluster.node(*id).start();
    }
}

async fn serves(cluster: &Cluster, rows: &Rows) {
    let client = cluster.client().await.with_timeout(DEADLINE);
    assert_eq!(&load::rows(&client).await, rows);
    assert_eq!(level_risen(&client, DEADLINE).await, Ok(Level::NEWEST));
    run(&program::kontiki(), cluster, &["put", "b/timed", "v", "--ttl", "1h"]).await.expect_ok();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs an older program: make drill NAME=floor"]
async fn a_stopped_cluster_serves_all_its_rows() {
    let (mut cluster, rows) = filled_cluster().await;
    for id in 1..=3 {
        cluster.node(id).stop().await;
    }

    start_upgraded(&mut cluster, &[1, 2, 3]);
    cluster.all_ready().await;
    serves(&cluster, &rows).await;
    left::check(&cluster.client().await.with_timeout(DEADLINE), 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs an older program: make drill NAME=floor"]
async fn a_killed_cluster_serves_all_its_rows_once_its_dead_member_is_removed() {
    let (mut cluster, rows) = filled_cluster().await;
    cluster.kill_all().await;

    let new = program::kontiki();
    start_upgraded(&mut cluster, &[1, 2]);
    let until = Instant::now() + DEADLINE;
    while !run(&new, &cluster, &["--timeout", "2s", "get", "a/0000"])
        .await
        .err
        .contains("start or remove those that are down")
    {
        assert!(Instant::now() < until, "no call names the remedy");
    }
    run(&new, &cluster, &["status"]).await.expect_failure(3, &["n3 does not answer"]);

    // The removal is refused until the other two have opened all their replicas.
    loop {
        let said = run(&new, &cluster, &["node", "remove", "3"]).await;
        if said.code == Some(0) {
            break;
        }
        assert!(Instant::now() < until, "{}", said.err);
        sleep(Duration::from_millis(100)).await;
    }
    serves(&cluster, &rows).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs an older program: make drill NAME=floor"]
async fn a_node_beside_older_members_stops_and_its_directory_opens_in_the_old_program() {
    let (mut cluster, rows) = filled_cluster().await;
    let remedy = "stop all nodes and start them with this version";
    let (_, said) = Server::joining(cluster.folder(), 4, &cluster.addrs()).refuses().await;
    assert!(said.contains(remedy), "{said}");

    let node = cluster.node(3);
    node.stop().await;
    node.run_by(&program::kontiki());
    let (code, said) = node.refuses().await;
    assert!(code == Some(STORAGE) && said.contains(remedy), "{code:?}: {said}");

    node.run_by(&released());
    node.start();
    node.ready().await.unwrap_or_else(|why| panic!("{why}"));

    // The majority now needs the node that was refused.
    cluster.node(1).stop().await;
    run(&released(), &cluster, &["put", "a/0000", &rows["a/0000"]]).await.expect_ok();
    assert_eq!(
        run(&released(), &cluster, &["export"]).await.expect_ok().lines().count(),
        rows.len()
    );
}

//! Upgrades a cluster of 32 partitions under load, and merges its partitions with the command that `kontiki partitions`
//! recommends. No call fails. The released program must be at a cluster level from 6 to 12.
//!
//! The planner observes each partition for ten minutes before it merges any, so this test is not a part of `make upgrade`.
//! `make drill NAME=merge-down` runs it.

use std::time::Duration;

use kontiki_client::Client;
use kontiki_tests::load::{self, Load};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::program;
use kontiki_tests::progress::level_risen;
use kontiki_types::{Level, NamespaceId, key};
use tokio::time::{Instant, sleep};

use super::released;
use super::upgrade::{change, nothing_failed};

/// The ten minutes for which the planner observes a partition before merging it, plus time for the leaders to settle first.
const OBSERVED_WITHIN: Duration = Duration::from_secs(15 * 60);
const MERGED_WITHIN: Duration = Duration::from_secs(5 * 60);
const ADVICE: &str = "kontiki partition settings --merge on";

async fn until(what: &str, within: Duration, is_done: impl AsyncFn() -> bool) {
    let began = Instant::now();
    while !is_done().await {
        assert!(began.elapsed() < within, "not within {within:?}: {what}");
        sleep(Duration::from_millis(500)).await;
    }
    println!("after {:?}: {what}", began.elapsed());
}

async fn user_partitions(client: &Client) -> usize {
    client.refresh_map().await.expect("a map").partitions.len() - 1
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs the released program, and waits ten minutes"]
async fn thirty_two_partitions_are_upgraded_and_merge_down_without_a_failed_call() {
    let within = ["a/", "b/", "c/"].into_iter().flat_map(|prefix| "aceikloqsu".chars().map(move |at| format!("{prefix}{at}")));
    let mut cuts: Vec<_> = within.chain(["c".to_owned()]).collect();
    cuts.sort();
    let mut cluster = Cluster::prepare(3, Cuts::At(cuts));
    for id in 1..=3 {
        cluster.node(id).run_by(&released());
    }
    cluster.start_all();
    cluster.all_ready().await;
    let load = Load::start(&cluster).await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    let old_level = level_risen(&client, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
    assert!((Level::SPLITS..Level::FEW_PARTITIONS).contains(&old_level), "the released program is at level {old_level}");
    client.split_at("c").await.expect("the split key is requested");

    for id in 1..=3 {
        change(&mut cluster, &load.client, id, &program::kontiki()).await;
    }
    let addrs = cluster.addrs();
    until("the command is advised", DEADLINE, async || program::run_at(&addrs, &["partitions"]).await.err.contains(ADVICE)).await;
    nothing_failed(&load.end().await);

    // No load runs during this wait, because ten minutes of history would take long to check.
    let is_observed = async || {
        let reports = client.replica_reports().await.expect("reported");
        reports.iter().filter_map(|report| report.figures.as_ref()?.peak_load_us).count() == 33
    };
    until("all partitions have been observed", OBSERVED_WITHIN, is_observed).await;
    let rows = load::rows(&client).await;
    let load = Load::start_beside(&cluster).await;
    assert_eq!(user_partitions(&client).await, 32, "a released cluster keeps its setting");

    program::run_at(&addrs, &ADVICE.split(' ').skip(1).collect::<Vec<_>>()).await.expect_ok();
    until("two partitions are left", MERGED_WITHIN, async || user_partitions(&client).await == 2).await;
    assert_eq!(client.map().partitions[2].range.start, key::internal(NamespaceId::DEFAULT, b"c"));
    nothing_failed(&load.end_beside(&rows).await);
    let said = program::run_at(&addrs, &["partitions"]).await;
    assert!(!said.err.contains(ADVICE) && said.expect_ok().contains(" manual "));
}

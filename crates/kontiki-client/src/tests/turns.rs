//! The fake cluster grants no turns, like a leader of the previous release.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::sleep;

use super::fake::Cluster;
use super::*;

/// Raises a number, after working for a while.
async fn raise(client: &Client, work: Duration, runs: &AtomicU32) -> Result<(), Error> {
    client
        .transact(async |tx| {
            runs.fetch_add(1, Relaxed);
            let old = tx.get("count").await?.map_or(0, |row| row.value[0]);
            sleep(work).await;
            tx.put("count", vec![old.wrapping_add(1)]);
            Ok(())
        })
        .await
}

#[tokio::test(start_paused = true)]
async fn the_transactions_of_a_client_take_turns_if_the_leader_grants_none() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    let runs = AtomicU32::new(0);

    let caller = async |_| {
        for _ in 0..10 {
            raise(&client, Duration::from_millis(20), &runs).await?;
        }
        Ok::<_, Error>(())
    };
    try_join_all((0..16).map(&caller)).await.expect("all commit");

    assert_eq!(cluster.value("count"), Some(vec![160].into()));
    assert!(runs.load(Relaxed) <= 200, "{runs:?} runs");
}

#[tokio::test(start_paused = true)]
async fn a_slow_transaction_commits_beside_a_quick_one_if_the_leader_grants_no_turns() {
    let client = Cluster::new(&[]).client(options());
    let runs = AtomicU32::new(0);

    let quick = async { while raise(&client, Duration::ZERO, &runs).await.is_ok() {} };
    tokio::select! {
        biased;
        slow = raise(&client, Duration::from_millis(200), &runs) => slow.expect("it commits"),
        () = quick => panic!("a quick transaction has failed"),
    }
}

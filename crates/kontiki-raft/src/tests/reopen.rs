//! Tests transient disk faults. Stopped replicas recover by themselves, and no acknowledged write
//! is lost.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_types::{ReadLevel, ReplicaId};
use tokio::time::timeout;

use crate::testing::cluster::{
    Cluster, PARTITION, WAIT, descriptor_on, eventually, get, put, seen,
};
use crate::{Group, LogRetention};

/// Starts a single voter, so that all recovered data must come from its own disk.
async fn alone() -> (Cluster, Group) {
    let cluster = Cluster::start_with(1, LogRetention::default()).await;
    let leader = cluster.leader().await;
    (cluster, leader)
}

/// Waits until the replica has been reopened.
async fn reopened(cluster: &Cluster) -> Group {
    eventually("it is open again", async || !cluster.groups(0).reopen_stopped().await.is_empty())
        .await;
    let group = cluster.group(0);
    group.elect().await.expect("runs");
    cluster.leader().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_takes_no_writes_any_more_is_reopened() {
    let (cluster, leader) = alone().await;
    leader.write(put("flushed", "1", None)).await.expect("writes");
    cluster.groups(0).flush().await.expect("flushes");
    let last = leader.write(put("in memory", "2", None)).await.expect("writes").version;
    let node = &cluster.nodes[0];
    let old = leader.reader().clone();
    assert!(node.engine.unflushed() > 0, "there is something to lose");

    node.stuck.store(true, Ordering::SeqCst);
    leader.write(put("refused", "3", None)).await.expect_err("the engine takes nothing");
    eventually("it says so", async || leader.status().fault.is_some()).await;
    let again = reopened(&cluster).await;
    for (key, value) in [("flushed", "1"), ("in memory", "2")] {
        assert_eq!(
            get(&again, &seen(last), key).await.expect("reads"),
            Some(value.into()),
            "{key}"
        );
    }
    again.write(put("later", "4", None)).await.expect("it takes writes");
    assert!(again.status().fault.is_none());
    // The old reader has seen versions that the engine lacks until the log is replayed.
    let read = kontiki_types::Read::Clock;
    assert!(
        old.read(&read, None)
            .expect_err("it is closed")
            .to_string()
            .contains("is being opened again")
    );
}

/// The engine must be reopened even without writes. A replica that applies nothing does not notice
/// that the engine cannot flush, and its log would never be trimmed again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_is_reopened_before_a_write_meets_its_fault() {
    let (cluster, leader) = alone().await;
    leader.write(put("k", "v", None)).await.expect("writes");
    cluster.nodes[0].stuck.store(true, Ordering::SeqCst);
    cluster.groups(0).flush().await.expect_err("the engine takes nothing");
    assert!(leader.status().fault.is_none(), "the replica has not met it");
    let again = reopened(&cluster).await;
    assert_eq!(get(&again, &ReadLevel::Linearizable, "k").await.expect("reads"), Some("v".into()));
    cluster.groups(0).flush().await.expect("flushes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_could_not_read_its_log_is_reopened() {
    let mut cluster = Cluster::start().await;
    let lagging = cluster.group(2).replica();
    cluster.stop(2).await;
    // Write more than the log cache holds, so that the leader must read from disk for the lagging
    // replica.
    let value = "v".repeat(512 * 1024);
    for _ in 0..12 {
        cluster.write("k", &value).await;
    }
    cluster.nodes[..2].iter().for_each(|node| node.log_unreadable.store(true, Ordering::SeqCst));
    cluster.open(2).await;
    let has_stopped = |at| cluster.group(at).status().fault.is_some();
    eventually("the leader has stopped", async || (0..2).any(has_stopped)).await;
    cluster.nodes[..2].iter().for_each(|node| node.log_unreadable.store(false, Ordering::SeqCst));
    eventually("it is open again", async || {
        for at in 0..2 {
            cluster.groups(at).reopen_stopped().await;
        }
        !(0..2).any(has_stopped)
    })
    .await;
    cluster.caught_up(lagging).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_engine_goes_on_to_serve_reads() {
    let (cluster, leader) = alone().await;
    leader.write(put("k", "v", None)).await.expect("writes");
    cluster.nodes[0].damaged.store(true, Ordering::SeqCst);
    cluster.groups(0).flush().await.expect_err("the engine takes nothing");
    assert!(cluster.groups(0).reopen_stopped().await.is_empty());
    assert_eq!(get(&leader, &ReadLevel::Linearizable, "k").await.expect("reads"), Some("v".into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_without_room_ends_no_replica_before_there_is_some() {
    let (cluster, leader) = alone().await;
    cluster.nodes[0].log_full.store(true, Ordering::SeqCst);
    let value = "v".repeat(100_000);
    let mut written = 0;
    while leader.write(put(&format!("k{written}"), &value, None)).await.is_ok() {
        written += 1;
        assert!(written < 1000, "the log always finds room");
    }
    eventually("it says so", async || leader.status().fault.is_some()).await;
    assert!(cluster.groups(0).reopen_stopped().await.is_empty(), "there is no room");

    cluster.nodes[0].log_full.store(false, Ordering::SeqCst);
    let again = reopened(&cluster).await;
    let last = format!("k{}", written - 1);
    assert_eq!(
        get(&again, &ReadLevel::Linearizable, &last).await.expect("reads"),
        Some(value.into())
    );
    again.write(put("later", "4", None)).await.expect("it takes writes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_replica_does_not_find_the_log_of_one_that_was_removed_while_the_log_failed() {
    let (mut cluster, old) = alone().await;
    cluster.nodes[0].log_full.store(true, Ordering::SeqCst);
    eventually("the log is full", async || {
        old.write(put("k", &"v".repeat(100_000), None)).await.is_err()
    })
    .await;
    cluster
        .groups(0)
        .destroy(PARTITION, old.replica())
        .await
        .expect_err("the log cannot forget it");
    let during = cluster.groups(0).create_empty(descriptor_on(1), ReplicaId(2)).await.map(drop);
    drop(old);
    cluster.crash(0).await;
    cluster.nodes[0].log_full.store(false, Ordering::SeqCst);
    cluster.open(0).await;
    let new = cluster
        .groups(0)
        .create_empty(descriptor_on(1), ReplicaId(2))
        .await
        .expect("there is room");
    assert_eq!(
        (new.status().last_next, new.status().term),
        (0, 0),
        "while the log failed: {during:?}"
    );
    assert!(during.is_err());
}

/// The runtime has one thread, so a task that blocks it stalls everything else, including the test.
#[tokio::test]
async fn writers_that_are_held_back_hold_nothing_else_up() {
    let (cluster, leader) = alone().await;
    let node = &cluster.nodes[0];
    node.held_back.store(true, Ordering::SeqCst);
    let writing = tokio::spawn({
        let leader = leader.clone();
        async move { leader.write(put("k", "v", None)).await }
    });
    let waits = eventually("it waits", async || node.waiting.load(Ordering::SeqCst) == 1);
    timeout(WAIT, waits).await.expect("the runtime goes on meanwhile");
    assert_eq!(
        get(&leader, &ReadLevel::AtLeast(kontiki_types::Token::default()), "k")
            .await
            .expect("reads"),
        None
    );
    node.held_back.store(false, Ordering::SeqCst);
    let written = timeout(Duration::from_secs(10), writing)
        .await
        .expect("in time")
        .expect("ends")
        .expect("written")
        .version;
    assert_eq!(get(&leader, &seen(written), "k").await.expect("reads"), Some("v".into()));
}

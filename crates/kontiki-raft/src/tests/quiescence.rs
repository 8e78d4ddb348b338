//! Tests that groups without writes quiesce, and that callers do not notice.

use futures::future::join_all;
use kontiki_types::{Read, ReadLevel};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Duration, Instant, timeout};

use crate::node::heartbeat_wire::HEARTBEAT_REPEAT;
use crate::testing::cluster::{Cluster, PARTITION, eventually, get, put};
use crate::{Group, LogRetention};

/// The staleness bound for fresh follower reads: a few heartbeats.
const YOUNG_MS: u64 = 2000;

async fn all_rest(cluster: &Cluster) -> Group {
    let leader = cluster.leader().await;
    eventually("all rest", async || cluster.running().all(|group| group.is_resting())).await;
    leader
}

/// Writes to a quiescent group, and checks that this takes hardly longer than any other write.
async fn first_write(leader: &Group) {
    let begun = Instant::now();
    leader.write(put("k", "w", None)).await.expect("the first write is taken");
    assert!(begun.elapsed() < Duration::from_millis(500), "{:?}", begun.elapsed());
}

fn term(group: &Group) -> u64 {
    group.status().term
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_group_rests_and_answers_as_ever() {
    let cluster = Cluster::start().await;
    cluster.write("k", "v").await;
    let leader = all_rest(&cluster).await;
    let before = term(&leader);

    // Read for longer than any election would take. The reads must not wake any replica.
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(3) {
        assert_eq!(
            get(&leader, &ReadLevel::Linearizable, "k").await.expect("reads"),
            Some("v".into())
        );
        for group in cluster.running() {
            let young = ReadLevel::BoundedStale { age_ms_max: YOUNG_MS };
            assert_eq!(get(&group, &young, "k").await.expect("young enough"), Some("v".into()));
            assert!(group.is_resting(), "{} was woken", group.node());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    for rested_ms in [0, 800, 1600] {
        all_rest(&cluster).await;
        tokio::time::sleep(Duration::from_millis(rested_ms)).await;
        first_write(&leader).await;
    }

    assert_eq!(term(&leader), before, "there was no election meanwhile");
    all_rest(&cluster).await;
    assert!(leader.membership().answers.len() == 3, "all count as present while they rest");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unchanged_list_of_idle_groups_is_only_named() {
    let cluster = Cluster::start().await;
    cluster.wires.keep();
    cluster.write("k", "v").await;
    let last_repeat =
        || cluster.wires.kept().into_iter().rfind(|(_, message)| message.kind == HEARTBEAT_REPEAT);
    eventually("a list is named", async || last_repeat().is_some()).await;
    let (to, repeat) = last_repeat().expect("just seen");

    cluster.write("k", "w").await;
    let receiver =
        cluster.groups.iter().flatten().find(|groups| groups.node() == to).expect("it runs");
    eventually("the former list is refused", async || {
        receiver.receive(repeat.clone()).await.is_err()
    })
    .await;
    all_rest(&cluster).await;
}

/// A Raft core publishes its metrics each time it runs, so unchanged metrics show that nothing has
/// woken it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cores_of_a_resting_group_do_not_run() {
    let cluster = Cluster::start().await;
    cluster.write("k", "v").await;
    // This is longer than any election timeout.
    let quiet = Duration::from_millis(1500);
    let stays_quiet = async |group: Group| {
        let mut metrics = group.raft().metrics();
        drop(metrics.borrow_and_update());
        timeout(quiet, metrics.changed()).await.is_err()
    };
    eventually("no core runs", async || {
        all_rest(&cluster).await;
        join_all(cluster.running().map(&stays_quiet)).await.into_iter().all(|is_quiet| is_quiet)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_dies_while_all_rest_is_replaced() {
    let mut cluster = Cluster::start().await;
    cluster.write("k", "v").await;
    for _ in 0..2 {
        let leader = all_rest(&cluster).await;
        let at = cluster.place_of(&leader);
        drop(leader);
        cluster.crash(at).await;
        let begun = Instant::now();
        let next = cluster.leader().await;
        assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
        assert_eq!(
            get(&next, &ReadLevel::Linearizable, "k").await.expect("reads"),
            Some("v".into())
        );
        cluster.open(at).await;
        assert!(cluster.groups(at).get(PARTITION).is_some());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_was_away_disturbs_no_resting_replica() {
    let mut cluster = Cluster::start().await;
    cluster.write("k", "v").await;
    let leader = all_rest(&cluster).await;
    let before = term(&leader);
    let away = (cluster.place_of(&leader) + 1) % 3;

    // Isolate the node twice, each time for longer than any election takes. Then restart it.
    let node = cluster.nodes[away].id;
    for writes in [true, false] {
        cluster.wires.cut(node, true);
        eventually("the leader wakes", async || !leader.is_resting()).await;
        let rest_without = async || {
            cluster.running().filter(|group| group.node() != node).all(|group| group.is_resting())
        };
        eventually("the others rest without it", rest_without).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(rest_without().await, "there is no election while the leader lives");
        if writes {
            leader.write(put("k", "w", None)).await.expect("a majority is there");
        }
        cluster.wires.cut(node, false);
        all_rest(&cluster).await;
    }

    cluster.crash(away).await;
    cluster.open(away).await;
    let now = all_rest(&cluster).await;
    assert_eq!((now.node(), term(&now)), (leader.node(), before));
    assert!(now.read(&ReadLevel::Linearizable, &Read::Clock, Duration::from_secs(1)).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_replica_rests_and_wakes_at_once() {
    let cluster = Cluster::start_with(1, LogRetention::default()).await;
    for _ in 0..2 {
        first_write(&all_rest(&cluster).await).await;
    }
}

/// There are five voters, and one is down. The leader reaches only one follower, which reaches all
/// the others. The leader must not keep these three followers, a majority, from electing a new
/// leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_reaches_a_minority_gives_way() {
    let mut cluster = Cluster::start_with(5, LogRetention::default()).await;
    cluster.write("k", "v").await;
    let old = cluster.leader().await;
    let at = cluster.place_of(&old);
    cluster.crash((at + 1) % 5).await;
    for unreached in [2, 3] {
        cluster.wires.part(old.node(), cluster.nodes[(at + unreached) % 5].id);
    }
    let new = cluster.leader().await;
    assert_ne!(new.node(), old.node());
    new.write(put("k", "w", None)).await.expect("three of five are there");
}

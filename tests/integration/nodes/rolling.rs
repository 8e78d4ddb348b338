//! Tests what a rolling update relies on: readiness, `node can-stop`, and holding back the cluster
//! level.

use std::time::Duration;

use kontiki_client::Client;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE, Server};
use kontiki_tests::program;
use kontiki_types::{Level, NodeId, NodeState, PartitionMap};
use tokio::time::{Instant, sleep};

use super::{ASK_EVERY, metric, until};

/// Starts three nodes with enough data that copying a replica takes some seconds, and waits until
/// all are registered.
async fn cluster_with_data() -> (Cluster, Client) {
    let mut cluster = Cluster::prepare(3, Cuts::Even(1));
    cluster.each_with("--snapshot-rate", "1MiB");
    cluster.start_all();
    cluster.all_ready().await;
    let client = Client::connect(cluster.addrs()).await.expect("connects").with_timeout(DEADLINE);
    for key in ["a", "b", "c"] {
        client.put(key, vec![b'v'; 1_000_000]).await.expect("written");
    }
    until("all are registered", &cluster, &client, |map| {
        map.nodes.iter().all(|info| info.store.is_some())
    })
    .await;
    (cluster, client)
}

/// Returns one node's copy of the partition map.
async fn map_of(server: &Server) -> PartitionMap {
    PartitionMap::clone(&Client::connect([server.addr()]).await.expect("connects").map())
}

#[tokio::test(flavor = "multi_thread")]
async fn disks_can_be_replaced_one_after_the_other_by_readiness_alone() {
    let (mut cluster, client) = cluster_with_data().await;
    for (id, successor) in [(3, NodeId(4)), (2, NodeId(5))] {
        assert!(cluster.node(id).stop().await.success());
        std::fs::remove_dir_all(cluster.node(id).data()).expect("wiped");
        cluster.node(id).start();
        cluster.node(id).ready().await.unwrap_or_else(|why| panic!("{why}"));
        let map = map_of(cluster.node(id)).await;
        let votes = map.partitions.iter().all(|descriptor| {
            descriptor.replica_on(successor).is_some_and(|replica| replica.votes())
        });
        assert!(votes, "{successor} is ready without its replicas: {map:?}");
        until("the old number is gone", &cluster, &client, |map| {
            map.node(NodeId(id)).is_some_and(|info| info.state == NodeState::Gone)
        })
        .await;
    }
    assert_eq!(client.get("c").await.expect("read").expect("there").value.len(), 1_000_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_id_of_a_replaced_disk_gives_no_permission_to_stop_the_server() {
    let mut cluster = Cluster::start(3, Cuts::Even(1)).await;
    let client = Client::connect(cluster.addrs()).await.expect("connects").with_timeout(DEADLINE);
    until("all are registered", &cluster, &client, |map| {
        map.nodes.iter().all(|info| info.store.is_some())
    })
    .await;
    assert!(cluster.node(3).stop().await.success());
    std::fs::remove_dir_all(cluster.node(3).data()).expect("wiped");
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    until("the old id is gone", &cluster, &client, |map| {
        map.node(NodeId(3)).is_some_and(|info| info.state == NodeState::Gone)
    })
    .await;

    let addrs = cluster.addrs();
    let node = async |args: &[&str]| program::run_at(&addrs, &[&["node"], args].concat()).await;
    // Once this succeeds, every partition has a majority that includes n4.
    node(&["can-stop", "2", "--wait"]).await.expect_ok();
    node(&["can-stop", "3"]).await.expect_failure(2, &["n3 is", "is now n4"]);
    node(&["can-stop", "1", "3", "--wait"]).await.expect_failure(2, &["n3 is", "is now n4"]);
    node(&["decommission", "3", "--wait"]).await.expect_failure(2, &["n3 is", "is now n4"]);
    let removed = node(&["remove", "3"]).await;
    assert!(
        removed.code == Some(0) && removed.err.contains("is now n4, which remains a member"),
        "{}",
        removed.err
    );
    node(&["can-stop", "4", "--wait"]).await.expect_ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_is_ready_only_when_it_has_caught_up() {
    let (mut cluster, client) = cluster_with_data().await;
    cluster.node(3).kill().await;
    let mut newest = None;
    for _ in 0..40 {
        newest = Some(client.put("missed", vec![b'v'; 1_000_000]).await.expect("written"));
    }
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    let statuses = kontiki_tests::progress::statuses(&client).await.expect("asked");
    assert!(
        statuses[&3].partitions.iter().map(|replica| replica.clock).max() >= newest,
        "{:?}",
        statuses[&3]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_node_is_ready_without_a_vote_and_the_third_waits_for_its_replicas() {
    let mut cluster = Cluster::of(|folder| vec![Server::alone_with(folder, &Cuts::Even(1))]);
    cluster.start_all();
    cluster.all_ready().await;
    for (id, replicas) in [(2, 0), (3, 2)] {
        cluster.add(Server::joining(cluster.folder(), id, &cluster.addrs())).await;
        let map = map_of(cluster.node(id)).await;
        let voting = map
            .partitions
            .iter()
            .filter_map(|descriptor| descriptor.replica_on(NodeId(id)))
            .filter(|replica| replica.votes());
        assert_eq!(voting.count(), replicas, "n{id}: {map:?}");
    }
    // A fourth node becomes ready whether or not rebalancing gives it a replica.
    cluster.add(Server::joining(cluster.folder(), 4, &cluster.addrs())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn can_stop_follows_the_majority_and_readiness_does_not() {
    let (mut cluster, _) = cluster_with_data().await;
    let addrs = cluster.addrs();
    let can_stop = async |args: &[&str]| {
        program::run_at(&addrs, &[&["node", "can-stop"], args].concat()).await
    };
    assert!(can_stop(&["2", "--wait"]).await.expect_ok().contains("n2 can be stopped"));
    can_stop(&["1", "2"])
        .await
        .expect_failure(1, &["n1 and n2 cannot be stopped", "would keep 1 of its 3 voters"]);
    can_stop(&["9"]).await.expect_failure(2, &["there is no node n9"]);

    cluster.node(3).kill().await;
    can_stop(&["3", "--wait"]).await.expect_ok();
    can_stop(&["2"]).await.expect_failure(1, &["n2 cannot be stopped", "n3 does not answer"]);
    cluster.node(2).kill().await;
    can_stop(&["3"]).await.expect_failure(1, &["n3 cannot be stopped"]);
    // Keep checking for several election timeouts, during which the last node loses the leader of
    // every partition.
    let end = Instant::now() + Duration::from_secs(4);
    while Instant::now() < end {
        assert_eq!(
            cluster.node(1).http_get("/readyz").await.expect("it answers"),
            (200, "ok\n".to_owned())
        );
        assert_eq!(metric(cluster.node(1), "kontiki_ready").await, 1);
        sleep(ASK_EVERY).await;
    }

    cluster.node(2).start();
    cluster.node(3).start();
    can_stop(&["1", "--wait"]).await.expect_ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn level_max_holds_the_cluster_level_until_it_is_taken_away() {
    let held = Level::OLDEST;
    let mut cluster = Cluster::of(|folder| vec![Server::alone(folder)]);
    cluster.node(1).set_env("KONTIKI_LEVEL_MAX", &held.to_string());
    cluster.start_all();
    cluster.all_ready().await;
    let client = Client::connect(cluster.addrs()).await.expect("connects");
    until("the level is the one that is held", &cluster, &client, |map| map.level == held).await;
    assert_eq!(
        kontiki_tests::progress::statuses(&client).await.expect("asked")[&1].known_level,
        held
    );

    assert!(cluster.node(1).stop().await.success());
    cluster.node(1).remove_env("KONTIKI_LEVEL_MAX");
    cluster.node(1).start();
    until("the level rises", &cluster, &client, |map| map.level == Level::NEWEST).await;

    // A version that adds no level has none to go back to.
    if held == Level::NEWEST {
        return;
    }
    assert!(cluster.node(1).stop().await.success());
    cluster.node(1).add("--level-max", &held.to_string());
    let (code, said) = cluster.node(1).refuses().await;
    assert!(
        code == Some(5)
            && said.contains(&format!("--level-max is {held}; a level never decreases")),
        "{code:?}: {said}"
    );
}

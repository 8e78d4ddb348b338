//! Tests nodes that must not join, and data directories on which a node must not start. Clients of
//! the other nodes notice only the loss of a node.

use kontiki_launcher::{ensure, eventually};
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{Cluster, DEADLINE, Server};
use kontiki_tests::program;
use kontiki_tests::progress::caught_up;
use kontiki_types::{NodeState, PartitionMap};

use super::{Load, cuts, junk, until};

#[tokio::test(flavor = "multi_thread")]
async fn who_does_not_fit_is_told_why() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let client = cluster.client().await;
    until("all are registered", &cluster, &client, |map| {
        map.nodes.iter().all(|info| info.store.is_some())
    })
    .await;
    let load = Load::start(&cluster).await;
    junk::is_refused(&cluster, &client).await;

    let mut other =
        Server::joining(cluster.folder(), 4, &cluster.addrs()).with("--cluster-name", "other");
    let (code, said) = other.refuses().await;
    assert!(
        code == Some(2) && said.contains("this is cluster `kontiki`, not `other`"),
        "{code:?}: {said}"
    );

    // Advertise the address of a live node.
    let taken = cluster.nodes()[1].addr().to_owned();
    let mut twin =
        Server::joining(cluster.folder(), 5, &cluster.addrs()).with("--advertise", &taken);
    let (code, said) = twin.refuses().await;
    assert!(
        code == Some(2) && said.contains("n2 is running at") && said.contains("address of its own"),
        "{code:?}: {said}"
    );
    let map = client.refresh_map().await.expect("a map");
    assert_eq!(map.nodes.len(), 3, "no node has joined");

    // A directory from another cluster is refused. Otherwise the node would silently keep running
    // in that cluster.
    let elsewhere = cluster.folder().join("elsewhere");
    std::fs::create_dir(&elsewhere).expect("made");
    let mut stray = Server::alone(&elsewhere);
    stray.start();
    stray.ready().await.unwrap_or_else(|why| panic!("{why}"));
    assert!(stray.stop().await.success());
    let mut moved = Server::joining(cluster.folder(), 6, &cluster.addrs());
    moved.set("--data", &stray.data().to_string_lossy());
    let (code, said) = moved.refuses().await;
    assert!(
        code == Some(5)
            && said.contains("is of the cluster")
            && said.contains("give an empty directory"),
        "{code:?}: {said}"
    );

    // Copy the node's data directory, and use that copy after the node has restarted on the
    // original.
    let copy = cluster.folder().join("copy");
    assert!(cluster.node(3).stop().await.success());
    copy_all(cluster.node(3).data(), &copy);
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    let starts =
        |map: &kontiki_types::PartitionMap| map.node(3.into()).map(|info| info.incarnation.starts);
    until("the start after the copy is registered", &cluster, &client, |map| {
        starts(map) == Some(2)
    })
    .await;
    cluster.node(3).kill().await;
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    until("and another one", &cluster, &client, |map| starts(map) == Some(3)).await;
    cluster.node(3).kill().await;
    cluster.node(3).set("--data", &copy.to_string_lossy());
    // The copy's start count is two behind the one that the cluster has recorded. Starting the copy
    // repeatedly must not let its count catch up.
    for attempt in 1..=4 {
        cluster.node(3).start();
        cluster.node(3).says_often("the start count is reset", attempt).await;
        cluster.node(3).kill().await;
    }
    load.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_that_is_put_in_the_place_of_a_running_nodes_directory_is_noticed() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let client = cluster.client().await;
    let load = Load::start(&cluster).await;
    let data = cluster.node(3).data().to_owned();
    let copy = cluster.folder().join("copy");
    assert!(cluster.node(3).stop().await.success());
    copy_all(&data, &copy);
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    let last = ("c/key".to_owned(), "acknowledged after the copy".to_owned());
    client.put(last.0.clone(), last.1.clone()).await.expect("put");
    std::fs::rename(&data, cluster.folder().join("aside")).expect("moved");
    std::fs::rename(&copy, &data).expect("put in its place");
    assert_eq!(cluster.node(3).ended().await.code(), Some(5), "a failure of its storage");
    let said = cluster.node(3).log_text();
    // The node may have checked its data directory between the two renames, when the directory did
    // not exist.
    assert!(
        said.contains("was replaced by an older copy of itself")
            || said.contains("was deleted or moved"),
        "{said}"
    );
    load.end_beside(&[last].into()).await;
}

/// The cluster detects an old copy of a data directory by its start count. This copy begins with
/// the same count as the original, and falls behind only because the original's count also rises
/// while it runs.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn a_copy_that_was_taken_while_the_node_ran_is_refused_too() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let client = cluster.client().await;
    until("all are registered", &cluster, &client, |map| {
        map.nodes.iter().all(|info| info.store.is_some())
    })
    .await;
    let starts = |map: &PartitionMap| map.node(3.into()).map_or(0, |info| info.incarnation.starts);
    let copy = cluster.folder().join("copy");
    // Pause the node, as a disk snapshot would. Files copied at different times would be refused as
    // damaged.
    cluster.node(3).frozen(|node| copy_all(node.data(), &copy));
    let copied = starts(&client.refresh_map().await.expect("a map"));
    // All writes of this load are acknowledged after the data directory was copied.
    let load = Load::start_light(&cluster).await;
    until("the original was counted on", &cluster, &client, |map| starts(map) > copied).await;
    cluster.node(3).kill().await;
    cluster.node(3).set("--data", &copy.to_string_lossy());
    cluster.node(3).start();
    cluster.node(3).says("is an older copy of itself", "an older copy of its data directory").await;
    load.end().await;
}

fn addr_of(map: &PartitionMap, node: u64) -> Option<&str> {
    map.node(node.into()).map(|info| info.addr.as_str())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_may_move_to_another_address_but_not_to_that_of_another_node() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let client = cluster.client().await;
    until("all are registered", &cluster, &client, |map| {
        map.nodes.iter().all(|info| info.store.is_some())
    })
    .await;
    let load = Load::start(&cluster).await;
    let own = cluster.nodes()[2].addr().to_owned();
    let taken = cluster.nodes()[1].addr().to_owned();

    // A node that is mistakenly started with the address of node 2 reports the error, and the map
    // keeps its old address.
    assert!(cluster.node(3).stop().await.success());
    cluster.node(3).add("--advertise", &taken);
    cluster.node(3).start();
    cluster.node(3).says(&format!("{taken} is the address of n2"), "panicked").await;
    // The refusal can be logged before the start has ended.
    let node = &cluster.nodes()[2];
    eventually("the probe names the remedy", || async {
        let (code, body) = node.http_get("/readyz").await.expect("it answers");
        assert_eq!(code, 503, "{body}");
        ensure(body.contains("give n3 an address of its own"), body)
    })
    .await;
    load.serves().await;
    let map = client.refresh_map().await.expect("a map");
    assert_eq!((addr_of(&map, 2), addr_of(&map, 3)), (Some(taken.as_str()), Some(own.as_str())));
    assert!(cluster.node(3).stop().await.success());
    cluster.node(3).remove("--advertise");

    // When the node moves to a new address, the other nodes learn it and reach the node there. Then
    // it moves back.
    let new = free_addr();
    cluster.node(3).set("--listen", &new);
    cluster.node(3).add("--advertise", &new);
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    until("its new address is in the map", &cluster, &client, |map| addr_of(map, 3) == Some(&new))
        .await;
    load.serves().await;
    caught_up(&client, 3, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
    assert!(cluster.node(3).stop().await.success());
    cluster.node(3).set("--listen", &own);
    cluster.node(3).remove("--advertise");
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    until("its old address is in the map", &cluster, &client, |map| addr_of(map, 3) == Some(&own))
        .await;
    caught_up(&client, 3, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
    load.end().await;
}

/// An empty directory under an existing node id may be a disk that is not mounted. The node is not
/// removed as long as a partition needs its data.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_a_partition_needs_is_not_taken_for_lost() {
    let mut cluster = Cluster::prepare(3, cuts());
    cluster.each_with("--replicas", "1");
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await;
    until("all are registered", &cluster, &client, |map| {
        map.nodes.iter().all(|info| info.store.is_some())
    })
    .await;

    let load = Load::start(&cluster).await;
    let only = ("c/key".to_owned(), "nowhere else".to_owned());
    client.put(only.0.clone(), only.1.clone()).await.expect("put");
    cluster.node(3).kill().await;
    let addrs = [cluster.addrs()[0].clone()];
    program::run_at(&addrs, &["node", "remove", "3"])
        .await
        .expect_failure(2, &["n3 cannot be removed", "the only replica of"]);

    let data = cluster.node(3).data().to_owned();
    let aside = cluster.folder().join("not-mounted");
    std::fs::rename(&data, &aside).expect("moved");
    cluster.node(3).start();
    cluster
        .node(3)
        .says("would take the place of n3, but n3 cannot be removed", "has joined")
        .await;

    let map = client.refresh_map().await.expect("the system partition is elsewhere");
    assert_eq!(
        map.node(3.into()).map(|info| info.state),
        Some(NodeState::Active),
        "it is not given up"
    );
    cluster.node(3).kill().await;

    // Simulate mounting the disk again.
    std::fs::remove_dir_all(&data).expect("the attempt has left nothing of use");
    std::fs::rename(&aside, &data).expect("moved");
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    load.end_beside(&[only].into()).await;
}

fn copy_all(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).expect("made");
    for entry in std::fs::read_dir(from).expect("listed") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_all(&entry.path(), &target)
        } else {
            std::fs::copy(entry.path(), target).expect("copied");
        }
    }
}

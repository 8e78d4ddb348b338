//! Removing a node is permanent, so the other nodes' replicas are checked first. The cases are two
//! concurrent removals, a stopped replica on a node that responds, and a node that reports a fault.

use std::path::Path;

use futures::future::try_join_all;
use kontiki_server::env::Env;
use kontiki_server::{LogOptions, Node, NodeBuilder};
use kontiki_storage::engine::{Batch, Engine};
use kontiki_storage::schema::Key;
use kontiki_types::{Error, ErrorKind, NodeId, PartitionId};

use crate::disks::Simulated;
use crate::{PATIENCE, all_ready, eventually, stop, three_options};

/// Returns the options of three members with balancing disabled.
fn still_options(root: &Path) -> Vec<NodeBuilder> {
    let log = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
    three_options(root).into_iter().map(|options| options.balance(false).log(log.clone())).collect()
}

/// Starts the nodes, the third on simulated disks, and waits until each one's store is registered.
async fn start(options: &[NodeBuilder], third: &Simulated) -> Vec<Node> {
    let starts = options.iter().zip([Env::production(), Env::production(), third.env()]);
    let nodes = try_join_all(starts.map(|(options, env)| options.clone().start_in(env)))
        .await
        .expect("all start");
    all_ready(&nodes).await;
    eventually("all are registered", async || {
        nodes[0].client().refresh_map().await.is_ok_and(|map| {
            map.nodes.len() == 3 && map.nodes.iter().all(|info| info.store.is_some())
        })
    })
    .await;
    nodes
}

#[track_caller]
fn refused(given_up: Result<(), Error>, words: &[&str]) {
    let error = given_up.expect_err("it must not be given up");
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    for word in words {
        assert!(error.to_string().contains(word), "`{word}` is missing in: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_that_are_given_up_at_once_do_not_take_the_majority_together() {
    let root = tempfile::tempdir().expect("a folder");
    let nodes = start(&still_options(root.path()), &Simulated::new()).await;
    let client = nodes[0].client().with_timeout(PATIENCE);
    // Either removal alone would be allowed, because two of three nodes would remain.
    let (one, other) =
        tokio::join!(client.remove_node(NodeId(2), true), client.remove_node(NodeId(3), true));
    assert!(one.is_ok() || other.is_ok(), "one of them can go: {one:?}, {other:?}");
    refused(one.and(other), &["cannot be removed", "no majority"]);
    client.put("the/two that are left", "go on").await.expect("put");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_has_stopped_on_a_node_that_answers_is_no_part_of_a_majority() {
    let root = tempfile::tempdir().expect("a folder");
    let options = still_options(root.path());
    let disks = Simulated::new();
    let mut nodes = start(&options, &disks).await;
    let broken = PartitionId(3);
    nodes.pop().expect("node 3").stop().await;
    let mut batch = Batch::new();
    batch.put(&Key::<&[u8]>::Replica { partition: broken }.encode(), b"not a replica");
    disks.engine.write(&batch).expect("written");
    nodes.push(
        options[2].clone().start_in(disks.env()).await.expect("its other replicas can be opened"),
    );
    eventually("it says that one replica has stopped", async || {
        nodes[2]
            .status()
            .partitions
            .iter()
            .any(|partition| partition.id == broken && partition.fault.is_some())
    })
    .await;
    nodes.remove(1).stop().await;
    let client = nodes[0].client().with_timeout(PATIENCE);
    let given_up = client.remove_node(NodeId(2), false).await;
    refused(given_up, &["n2 cannot be removed", "1 of the 3 voting replicas of p3 work"]);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_says_that_it_is_not_well_is_given_up_only_if_that_is_meant() {
    let root = tempfile::tempdir().expect("a folder");
    let disks = Simulated::new();
    let nodes = start(&still_options(root.path()), &disks).await;
    let client = nodes[0].client().with_timeout(PATIENCE);
    disks.log.fail_next_sync();
    for at in 0..8_u8 {
        client.put(vec![at * 32, 1], "to all partitions").await.expect("two of three are enough");
    }
    eventually("node 3 says that it is broken", async || nodes[2].fault().is_some()).await;
    refused(client.remove_node(NodeId(3), false).await, &["n3 answers", "--force"]);
    client.remove_node(NodeId(3), true).await.expect("that is meant");
    stop(nodes).await;
}

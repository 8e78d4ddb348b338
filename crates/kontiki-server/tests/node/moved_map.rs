//! The system partition has moved to nodes that were not in the founding members' options.

use std::time::Duration;

use futures::future::join_all;
use kontiki_server::Node;
use kontiki_types::{NodeId, PartitionId, ReplicaId};
use tokio::time::timeout;

use crate::{PATIENCE, eventually, free_addrs, start_when_free, stop, three_options};

fn holds_map(node: &Node) -> bool {
    node.status().partitions.iter().any(|partition| partition.id == PartitionId::SYSTEM)
}

#[tokio::test(flavor = "multi_thread")]
async fn first_members_find_it_after_a_restart_and_let_no_empty_disk_begin_from_scratch() {
    let folder = tempfile::tempdir().expect("a folder");
    let first: Vec<_> =
        three_options(folder.path()).into_iter().map(|options| options.balance(false)).collect();
    let later = Node::builder(folder.path().join("later"))
        .listen(free_addrs(1).remove(0))
        .join([first[0].options().listen.clone()])
        .balance(false);
    let nodes = join_all(first.iter().map(start_when_free)).await;
    let holder = start_when_free(&later).await;
    let client = nodes[0].client();
    eventually("the move begins", async || {
        let add = vec![NodeId(4)];
        let remove = (1..=3).map(ReplicaId).collect();
        holds_map(&holder)
            || client.change_replicas(PartitionId::SYSTEM, 0, add, remove).await.is_ok()
    })
    .await;
    eventually("it has moved", async || !nodes.iter().any(holds_map)).await;
    eventually("they have noted where", async || {
        first.iter().all(|options| options.options().data_dir.join("MEMBERS").exists())
    })
    .await;
    stop(nodes.into_iter().chain([holder])).await;

    std::fs::remove_dir_all(&first[2].options().data_dir).expect("wipes");
    let nodes = join_all(first.iter().map(start_when_free)).await;
    // The node polls the others twenty times in this period.
    let votes =
        timeout(Duration::from_secs(1), eventually("it votes", async || holds_map(&nodes[2])))
            .await;
    assert!(votes.is_err(), "an empty disk has opened the system partition");

    let holder = start_when_free(&later).await;
    nodes[0].ready(PATIENCE).await.expect("it finds the map");
    stop(nodes.into_iter().chain([holder])).await;
}

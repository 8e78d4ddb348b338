//! A member is known by its data directory, at whichever address it answers.

use futures::future::join_all;
use kontiki_server::{Node, NodeBuilder};

use crate::{
    PATIENCE, eventually, free_addrs, start_registered, start_when_free, stop, three_options,
};

/// Returns the options of a member that is told only its own address.
fn at(member: &NodeBuilder, addr: &str) -> NodeBuilder {
    member.clone().listen(addr).advertise(addr).members(Vec::<(u64, String)>::new())
}

/// Waits until every node is ready, and writes through each.
async fn all_serve(nodes: &[Node]) {
    for node in nodes {
        let client = node.client().with_timeout(PATIENCE);
        eventually("its address is recorded", async || {
            let map = client.refresh_map().await;
            map.is_ok_and(|map| {
                map.node(node.id()).is_some_and(|listed| listed.addr == node.addr())
            })
        })
        .await;
        node.ready(PATIENCE).await.expect("ready");
        client.put("key", node.addr().to_owned()).await.expect("put");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_may_take_each_others_addresses() {
    let root = tempfile::tempdir().expect("a folder");
    let options = three_options(root.path());
    stop(start_registered(&options).await).await;

    let rotated: Vec<_> = (0..3)
        .map(|index| at(&options[index], &options[(index + 1) % 3].options().listen))
        .collect();
    let nodes = join_all(rotated.iter().map(start_when_free)).await;
    all_serve(&nodes).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_moved_completes_a_majority_beside_a_stranger_at_its_former_address() {
    let root = tempfile::tempdir().expect("a folder");
    let options = three_options(root.path());
    let mut nodes = start_registered(&options).await;
    // The member that moves misses a write, so it cannot be elected, and the other must find it.
    stop(nodes.pop()).await;
    nodes[0].client().with_timeout(PATIENCE).put("key", "missed").await.expect("put");
    stop(nodes).await;

    let stranger =
        Node::builder(root.path().join("stranger")).listen(options[2].options().listen.clone());
    let stranger = start_when_free(&stranger).await;
    stranger.ready(PATIENCE).await.expect("it has a cluster of its own");
    let moved = at(&options[2], &free_addrs(1)[0]).join([stranger.addr().to_owned()]);
    let nodes = join_all([&options[0], &moved].map(start_when_free)).await;
    all_serve(&nodes).await;
    stop(nodes.into_iter().chain([stranger])).await;
}

//! A cluster grows from one node to three and then five, under load.

use kontiki_tests::processes::{Cluster, DEADLINE, Server};

use super::{Load, cuts, holders, is_redundant, until, until_spread, until_tidy};

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn one_node_grows_to_three_and_to_five_while_clients_write() {
    let mut cluster =
        Cluster::of(|folder| vec![Server::alone_with(folder, &cuts()).with("--replicas", "5")]);
    cluster.each_with("--spread-leaders", "true");
    cluster.start_all();
    cluster.all_ready().await;

    let load = Load::start(&cluster).await;
    for (id, replicas) in [(2, 1), (3, 3), (4, 3), (5, 5)] {
        let from_us = load.history().now_us();

        // A node can join through any member, even one that has just joined.
        let known = cluster.addrs().split_off(cluster.addrs().len() - 1);
        let server = Server::joining(cluster.folder(), id, &known).with("--spread-leaders", "true");
        cluster.add(server).await;
        until(&format!("{replicas} replicas on {id} nodes"), &cluster, &load.client, |map| {
            map.nodes.len() == id as usize && is_redundant(map, replicas)
        })
        .await;

        // If every node is a voter in every partition, any node can lead any partition, so the
        // leaders must become balanced.
        if replicas == id as usize {
            until_spread(&cluster, &load.client).await;
        }
        load.serves().await;
        load.went_on(&format!("{id} nodes, {replicas} replicas"), from_us);
    }
    until("every node holds something", &cluster, &load.client, |map| holders(map).len() == 5)
        .await;

    // The first node can be killed, because its data is replicated.
    let from_us = load.history().now_us();
    cluster.node(1).kill().await;
    load.serves().await;
    load.recovered("the first node killed", from_us);

    // Give the first node the address of another member.
    let known = cluster.node(2).addr().to_owned();
    cluster.node(1).remove("--node-id");
    cluster.node(1).add("--join", &known);
    cluster.node(1).start();
    cluster.node(1).ready().await.unwrap_or_else(|why| panic!("{why}"));
    kontiki_tests::progress::caught_up(&load.client, 1, DEADLINE)
        .await
        .unwrap_or_else(|why| panic!("{why}"));
    until_tidy(&cluster, &load.client).await;

    // The `--join` option keeps the first node from creating a second cluster when its disk is
    // lost.
    cluster.node(1).kill().await;
    std::fs::remove_dir_all(cluster.node(1).data()).expect("wiped");
    cluster.node(1).start();
    cluster.node(1).ready().await.unwrap_or_else(|why| panic!("{why}"));
    until("five replicas again", &cluster, &load.client, |map| {
        is_redundant(map, 5) && holders(map) == [2, 3, 4, 5, 6].into()
    })
    .await;
    load.end().await;
}

//! A whole cluster restarts with every node at a new address, as may happen after a power cut or
//! `docker compose up`.

use kontiki_client::Client;
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::Cluster;

use super::{cuts, until};

/// Stops all nodes, and restarts them at new addresses. Each learns the others' new addresses from
/// the command-line option `option`.
async fn move_all(cluster: &mut Cluster, option: &str) -> Vec<String> {
    for id in 1..=3 {
        assert!(cluster.node(id).stop().await.success());
    }
    let addrs: Vec<String> = (0..3).map(|_| free_addr()).collect();
    for id in 1..=3_u64 {
        let node = cluster.node(id);
        node.set("--listen", &addrs[id as usize - 1]);
        if option == "--members" {
            let list: Vec<String> =
                (1..).zip(&addrs).map(|(id, addr)| format!("{id}={addr}")).collect();
            node.set("--members", &list.join(","));
        } else {
            node.remove("--members");
            node.remove("--node-id");
            node.add("--advertise", &addrs[id as usize - 1]);
            let others: Vec<_> = (1..)
                .zip(&addrs)
                .filter(|(other, _)| *other != id)
                .map(|(_, addr)| addr.clone())
                .collect();
            node.add("--join", &others.join(","));
        }
        node.start();
    }
    cluster.all_ready().await;
    addrs
}

#[tokio::test(flavor = "multi_thread")]
async fn every_address_may_change_at_once_if_each_node_is_told_where_the_others_are() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let mut addrs = cluster.addrs();
    cluster.client().await.put("a", "0").await.expect("written");
    for (option, value) in [("--members", "1"), ("--join", "2")] {
        addrs = move_all(&mut cluster, option).await;
        let client = Client::connect(addrs.clone()).await.expect("a node answers");
        assert!(client.get("a").await.expect("read").is_some(), "{option}");
        client.put("a", value).await.expect("written");
        until("all are known where they are", &cluster, &client, |map| {
            map.nodes.iter().all(|info| addrs.contains(&info.addr)) && map.nodes.len() == 3
        })
        .await;
    }
    // The nodes remember the new addresses.
    for id in 1..=3 {
        assert!(cluster.node(id).stop().await.success());
        cluster.node(id).remove("--join");
    }
    cluster.start_all();
    cluster.all_ready().await;
    let client = Client::connect(addrs).await.expect("a node answers");
    assert_eq!(client.get("a").await.expect("read").expect("there").value, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_address_leads_into_no_other_cluster() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let mut other = Cluster::start(3, cuts()).await;
    cluster.client().await.put("whose", "ours").await.expect("written");
    other.client().await.put("whose", "theirs").await.expect("written");
    assert!(cluster.node(3).stop().await.success());
    let theirs = other.addrs();
    let list = format!("1={},2={},3={}", theirs[0], theirs[1], cluster.node(3).addr());
    cluster.node(3).set("--members", &list);
    cluster.node(3).start();
    cluster.all_ready().await;
    cluster.node(3).says_often("foreign-node", 1).await;
    other.all_ready().await;
    for (of, value) in [(&cluster, "ours"), (&other, "theirs")] {
        let row = of.client().await.get("whose").await.expect("read").expect("there");
        assert_eq!(row.value, value);
    }
}

//! Simulates changes of the replication factors, and the readmission of former members.

use std::time::Duration;

use kontiki::admin::{
    KeyRange, NamespaceChange, NamespaceId, NodeState, PartitionMap, QuotaChange,
};
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, ErrorKind, NodeId};
use kontiki_tests::progress::level_risen;
use tokio::time::sleep;

const ASK_EVERY: Duration = Duration::from_millis(200);
const PATIENCE: Duration = Duration::from_secs(60);

async fn connect(cluster: &Cluster) -> Outcome<Client> {
    let client = cluster.client().await?.with_timeout(PATIENCE);
    level_risen(&client, PATIENCE).await?;
    Ok(client)
}

/// Waits until the map satisfies `holds` and no replica is changing. It writes meanwhile, and no
/// write may fail.
async fn until(client: &Client, holds: impl Fn(&PartitionMap) -> bool) -> Outcome {
    loop {
        client.put("meanwhile", "written").await?;
        let map = client.refresh_map().await?;
        if holds(&map) && map.partitions.iter().all(|one| !one.is_changing()) {
            return Ok(());
        }
        sleep(ASK_EVERY).await;
    }
}

/// Returns the number of replicas of each partition, in key order.
fn counts(map: &PartitionMap) -> Vec<usize> {
    map.partitions.iter().map(|one| one.replicas.len()).collect()
}

fn count_of(map: &PartitionMap, namespace: NamespaceId) -> usize {
    map.lookup(&KeyRange::namespace(namespace).start).map_or(0, |one| one.replicas.len())
}

#[test]
fn the_cluster_goes_from_three_to_one_to_five_replicas_and_keeps_the_factor_over_a_restart() {
    Cluster::builder().nodes(5).seed(1).run(|cluster| async move {
        let client = connect(&cluster).await?;
        client.put("k", "v").await?;
        for replicas in [1, 3, 5] {
            client.set_replicas(replicas).await?;
            until(&client, |map| counts(map) == [replicas as usize; 2]).await?;
        }
        let refused =
            client.decommission(NodeId(5)).await.expect_err("five replicas need five nodes");
        assert!(refused.to_string().contains("kontiki replicas set"), "{refused}");

        cluster.blackout().await;
        cluster.restart_all().await;
        cluster.ready().await?;
        assert_eq!(client.replication().await?.cluster, 5, "the options still say 3");
        client.set_replicas(3).await?;
        client.decommission(NodeId(5)).await?;
        until(&client, |map| counts(map) == [3; 2] && map.nodes[4].state == NodeState::Gone)
            .await?;
        assert_eq!(client.get("k").await?.ok_or("it is there")?.value, "v");
        Ok(())
    });
}

#[test]
fn a_lower_factor_keeps_the_replicas_that_work() {
    let builder = Cluster::builder()
        .nodes(5)
        .seed(2)
        .configure(|node| node.replicas(5).dead_after(Duration::from_secs(5)));
    builder.run(|cluster| async move {
        let client = connect(&cluster).await?;
        cluster.crash(NodeId(1)).await?;
        cluster.crash(NodeId(3)).await?;
        client.set_replicas(3).await?;
        let is_on_the_living = |map: &PartitionMap| {
            map.partitions
                .iter()
                .all(|one| [2, 4, 5].into_iter().all(|node| one.replica_on(NodeId(node)).is_some()))
        };
        until(&client, |map| counts(map) == [3; 2]).await?;
        assert!(is_on_the_living(&client.map()), "{:?}", client.map());
        Ok(())
    });
}

#[test]
fn a_namespace_has_its_own_factor_until_it_inherits_or_is_removed() {
    Cluster::builder().nodes(5).seed(3).run(|cluster| async move {
        let client = connect(&cluster).await?;
        let orders = client.create_namespace("orders", QuotaChange::default()).await?;
        orders.put("k", "v").await?;
        client.set_namespace_replicas("orders", Some(5)).await?;
        // In key order, the four partitions hold the system keys, `default`, `orders`, and any
        // future namespaces.
        until(&client, |map| counts(map) == [5, 3, 5, 3]).await?;
        orders.split_at("m").await?;
        until(&client, |map| counts(map) == [5, 3, 5, 5, 3]).await?;
        assert_eq!(orders.get("k").await?.ok_or("it is there")?.value, "v");

        let successor =
            client.create_namespace("next", QuotaChange::default()).await?.namespace_id();
        client
            .change_namespace(NamespaceChange::Replace {
                name: "orders".into(),
                with: "next".into(),
            })
            .await?;
        until(&client, |map| count_of(map, successor) == 5 && counts(map).last() == Some(&3))
            .await?;
        let replaced = format!("replaced-{}", orders.namespace_id());
        let refused =
            client.set_namespace_replicas(&replaced, Some(1)).await.expect_err("it is deleted");
        assert_eq!(refused.kind(), ErrorKind::NoNamespace, "{refused}");
        client.change_namespace(NamespaceChange::Delete { name: replaced, now: true }).await?;
        assert_eq!(Vec::from_iter(client.replication().await?.namespaces), [(successor, 5)]);

        client.set_namespace_replicas("orders", None).await?;
        until(&client, |map| counts(map).iter().all(|count| *count == 3)).await
    });
}

#[test]
fn a_pinned_namespace_has_its_own_factor() {
    Cluster::builder().seed(4).run(|cluster| async move {
        let client = connect(&cluster).await?;
        let pinned = client.pin_namespace("etcd").await?;
        client.set_namespace_replicas("etcd", Some(1)).await?;
        until(&client, |map| counts(map) == [3, 3, 1, 3]).await?;
        assert!(pinned.is_pinned().await?);
        // A node that has no replica of the pinned namespace must still become ready.
        for node in cluster.nodes() {
            cluster.restart(node).await?;
            cluster.ready().await?;
        }
        Ok(())
    });
}

#[test]
fn a_readmitted_node_returns_wherever_a_power_cut_interrupts_it() {
    for (seed, after_ms) in [0, 5, 20, 60].into_iter().enumerate() {
        Cluster::builder().seed(seed as u64).run(move |cluster| async move {
            let client = connect(&cluster).await?;
            let third = NodeId(3);
            client.put("k", "v").await?;
            let addr = client.refresh_map().await?.node(third).ok_or("a member")?.addr.clone();
            client.remove_node(third, true).await?;
            let says = async |words: &str| cluster.situation().await.contains(words);
            while !says("was removed").await && !says("was decommissioned").await {
                sleep(ASK_EVERY).await;
            }
            sleep(Duration::from_secs(3)).await;
            assert!(!says("was readmitted").await);

            client.readmit(&addr).await?;
            while !says("was readmitted").await {
                sleep(ASK_EVERY).await;
            }
            cluster.restart(third).await?;
            sleep(Duration::from_millis(after_ms)).await;
            cluster.power_cut(third).await?;
            cluster.restart(third).await?;
            until(&client, |map| {
                map.partitions.iter().all(|one| one.replica_on(NodeId(4)).is_some())
            })
            .await?;
            assert_eq!(
                (client.map().nodes.len(), client.readmitted_addresses().await?.len()),
                (4, 0)
            );
            Ok(())
        });
    }
}

#[test]
fn removing_a_node_again_withdraws_its_readmission() {
    Cluster::builder().seed(6).run(|cluster| async move {
        let client = connect(&cluster).await?;
        let third = NodeId(3);
        let addr = client.refresh_map().await?.node(third).ok_or("a member")?.addr.clone();
        cluster.crash(third).await?;
        client.remove_node(third, true).await?;
        client.readmit(&addr).await?;
        assert_eq!(client.readmitted_addresses().await?, [addr]);
        client.remove_node(third, false).await?;
        assert!(client.readmitted_addresses().await?.is_empty());
        Ok(())
    });
}

#[test]
fn a_lost_namespace_of_one_replica_is_given_up_as_the_refusal_says() {
    Cluster::builder().seed(7).run(|cluster| async move {
        let client = connect(&cluster).await?;
        client.put("k", "v").await?;
        let cache = client.create_namespace("cache", QuotaChange::default()).await?;
        cache.put("k", "v").await?;
        client.set_namespace_replicas("cache", Some(1)).await?;
        until(&client, |map| count_of(map, cache.namespace_id()) == 1).await?;
        let lost = client
            .map()
            .lookup(&KeyRange::namespace(cache.namespace_id()).start)
            .ok_or("a partition")?
            .replicas[0]
            .node;
        cluster.wipe(lost).await?;
        let refused =
            client.remove_node(lost, true).await.expect_err("the namespace would be lost");
        assert!(
            refused.to_string().ends_with("keys there: `kontiki namespace delete cache --now`"),
            "{refused}"
        );

        client
            .change_namespace(NamespaceChange::Delete { name: "cache".into(), now: true })
            .await?;
        cluster.restart(lost).await?;
        let is_gone =
            |map: &PartitionMap| map.node(lost).is_some_and(|node| node.state == NodeState::Gone);
        until(&client, |map| is_gone(map) && counts(map).iter().all(|count| *count == 3)).await?;
        cluster.ready().await?;
        let cache = client.create_namespace("cache", QuotaChange::default()).await?;
        assert_eq!((cache.get("k").await?, client.get("k").await?.is_some()), (None, true));
        cluster.converged().await?;
        Ok(())
    });
}

//! Simulates cluster creation with initial members that start late, are interrupted, or have lost
//! their disks. No second cluster may be created where one exists.

use std::time::Duration;

use kontiki::admin::ClusterId;
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, ErrorKind, Level, NodeId, WatchOptions};
use tokio::time::sleep;

/// Longer than any timeout of a new member.
const PATIENCE: Duration = Duration::from_secs(25);

/// Wipes every disk, so that the next start creates a new cluster.
async fn wipe_all(cluster: &Cluster) -> Outcome {
    for node in cluster.nodes() {
        cluster.wipe(node).await?;
    }
    Ok(())
}

async fn until_registered(client: &Client) -> Outcome {
    while client.refresh_map().await?.nodes.iter().any(|node| node.store.is_none()) {
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Returns whether a node holds a replica. Without one it cannot vote.
fn may_vote(cluster: &Cluster, node: NodeId) -> Outcome<bool> {
    Ok(cluster.status(node)?.is_some_and(|status| !status.partitions.is_empty()))
}

#[test]
fn first_members_may_come_late_in_any_order_and_all_are_awaited() {
    for (seed, order) in [[1, 2, 3], [3, 2, 1], [2, 3, 1]].into_iter().enumerate() {
        Cluster::builder().seed(seed as u64).run(move |cluster| async move {
            wipe_all(&cluster).await?;
            cluster.restart(order[0]).await?;
            sleep(Duration::from_secs(3)).await;
            cluster.restart(order[1]).await?;
            sleep(PATIENCE).await;
            assert!(
                !may_vote(&cluster, NodeId(order[0]))? && !may_vote(&cluster, NodeId(order[1]))?
            );
            let waited = cluster
                .on(order[0], |node| async move { node.ready(Duration::from_millis(1)).await })
                .await?;
            let why = waited.expect_err("a member is missing").to_string();
            assert!(
                why.contains(&format!("start {} with", cluster.addresses()[order[2] as usize - 1])),
                "{why}"
            );
            cluster.restart(order[2]).await?;
            cluster.ready().await?;
            cluster.client().await?.put("k", "w").await?;
            cluster.converged().await?;
            Ok(())
        });
    }
}

#[test]
fn a_creation_that_is_interrupted_goes_on() {
    for seed in 0..20_u64 {
        Cluster::builder().seed(seed).run(move |cluster| async move {
            wipe_all(&cluster).await?;
            cluster.restart_all().await;
            sleep(Duration::from_millis(seed * 37)).await;
            let node = NodeId(seed % 3 + 1);
            cluster.power_cut(node).await?;
            cluster.restart(node).await?;
            cluster.ready().await?;
            cluster.client().await?.put("k", "v").await?;
            Ok(())
        });
    }
}

#[test]
fn a_first_member_with_an_empty_disk_that_can_ask_nobody_never_votes_and_joins_as_a_new_one() {
    Cluster::builder().seed(1).run(|cluster| async move {
        let client = cluster.client().await?;
        client.put("k", "v").await?;
        until_registered(&client).await?;
        let wiped = NodeId(1);
        cluster.wipe(wiped).await?;
        cluster.isolate(wiped).await?;
        cluster.restart(wiped).await?;
        sleep(PATIENCE).await;
        assert!(!may_vote(&cluster, wiped)?, "{}", cluster.situation().await);
        cluster.heal().await;
        while !cluster.situation().await.contains("start this node again") {
            assert!(!may_vote(&cluster, wiped)?, "{}", cluster.situation().await);
            sleep(Duration::from_millis(100)).await;
        }
        cluster.restart(wiped).await?;
        cluster.ready().await?;
        let status = cluster.status(wiped)?.ok_or("it runs")?;
        assert_eq!(status.node.id, NodeId(4));
        Ok(())
    });
}

#[test]
fn two_first_members_with_empty_disks_do_not_begin_from_scratch_beside_the_third() {
    Cluster::builder().seed(2).run(|cluster| async move {
        let client = cluster.client().await?;
        client.put("k", "v").await?;
        until_registered(&client).await?;
        for node in [1, 2] {
            cluster.wipe(node).await?;
        }
        cluster.crash(3).await?;
        for node in [1, 2] {
            cluster.restart(node).await?;
        }
        // As after a power failure, the nodes do not all start at once.
        sleep(PATIENCE).await;
        cluster.restart(3).await?;
        sleep(PATIENCE).await;
        for node in [1, 2] {
            assert!(!may_vote(&cluster, NodeId(node))?, "{}", cluster.situation().await);
        }
        // The remaining data is kept for `kontiki recover`.
        assert!(may_vote(&cluster, NodeId(3))?, "{}", cluster.situation().await);
        Ok(())
    });
}

/// Returns the cluster id, on which all nodes must agree.
fn cluster_id(cluster: &Cluster) -> Outcome<ClusterId> {
    let mut ids = Vec::new();
    for node in cluster.nodes() {
        ids.push(cluster.status(node)?.ok_or("it runs")?.cluster);
    }
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    Ok(ids[0])
}

#[test]
fn a_cluster_that_is_wiped_and_created_again_refuses_what_its_predecessor_gave_out() {
    // Of five members, two have no vote in the system partition.
    for nodes in [1, 3, 5] {
        Cluster::builder().seed(nodes).nodes(nodes).run(move |cluster| async move {
            let mut ids = vec![cluster_id(&cluster)?];
            for _ in 0..2 {
                let former = cluster.client().await?;
                former.put("old", "1").await?;
                let mut watch = former.watch(WatchOptions::prefix("").rows_first());
                let mark = watch.next().await.ok_or("an update")??.mark;
                wipe_all(&cluster).await?;
                for node in 1..=nodes {
                    cluster.restart(node).await?;
                }
                cluster.ready().await?;
                let id = cluster_id(&cluster)?;
                assert!(!ids.contains(&id), "{id} is among {ids:?}");
                ids.push(id);

                let ended = loop {
                    if let Err(error) = watch.next().await.ok_or("an update")? {
                        break error;
                    }
                };
                assert_eq!(ended.kind(), ErrorKind::HistoryChanged, "{ended}");
                assert_eq!(
                    former.put("old", "2").await.expect_err("refused").kind(),
                    ErrorKind::HistoryChanged
                );
                let new = cluster.client().await?;
                let resumed = new
                    .watch(WatchOptions::prefix("").after(mark))
                    .next()
                    .await
                    .ok_or("an update")?;
                assert_eq!(resumed.expect_err("refused").kind(), ErrorKind::HistoryChanged);
                assert_eq!(
                    new.merge_token(&former.token()).expect_err("refused").kind(),
                    ErrorKind::HistoryChanged
                );
                for node in cluster.nodes() {
                    let written = cluster
                        .on(node, |node| async move { node.client().put("new", "1").await })
                        .await?;
                    assert_eq!(written.map(|_| ()).map_err(|error| error.to_string()), Ok(()));
                }
            }
            cluster.blackout().await;
            cluster.restart_all().await;
            cluster.ready().await?;
            assert_eq!(Some(&cluster_id(&cluster)?), ids.last(), "a restart keeps the id");
            Ok(())
        });
    }
}

#[test]
fn a_cluster_begins_at_the_newest_level_that_all_its_first_members_know() {
    for (nodes, held, expected) in
        [(3, 0, Level::NEWEST), (3, 1, Level::OLDEST), (5, 5, Level::OLDEST)]
    {
        // The builder creates the nodes' options in order but sets their ids afterwards, so
        // identify the node by counting the calls of this closure.
        let made = std::cell::Cell::new(0);
        let limit = move |node: kontiki::NodeBuilder| {
            made.set(made.get() + 1);
            if made.get() == held { node.level_max(Level::OLDEST) } else { node }
        };
        Cluster::builder().seed(held).nodes(nodes).configure(limit).run(
            move |cluster| async move {
                wipe_all(&cluster).await?;
                cluster.restart_all().await;
                let first = loop {
                    match cluster.status(2)?.map(|status| status.cluster_level) {
                        Some(level) if level > Level::FIRST => break level,
                        _ => sleep(Duration::from_millis(1)).await,
                    }
                };
                assert_eq!(first, expected);
                cluster.ready().await?;
                Ok(())
            },
        );
    }
}

#[test]
fn a_member_that_returns_with_the_disk_of_the_former_cluster_stays_out_of_the_new_one() {
    Cluster::builder().seed(3).run(|cluster| async move {
        let client = cluster.client().await?;
        client.put("old", "v").await?;
        until_registered(&client).await?;

        let former = cluster_id(&cluster)?;
        cluster.crash(3).await?;
        let disks = cluster.host(3)?.disks();
        wipe_all(&cluster).await?;
        cluster.restart_all().await;
        cluster.ready().await?;

        cluster.crash(3).await?;
        cluster.host(3)?.replace_disks(Some(&disks));
        cluster.restart(3).await?;
        sleep(PATIENCE).await;

        let returned = cluster.status(3)?.ok_or("it runs")?;
        assert!(
            returned.cluster == former && !returned.ready && returned.fault.is_none(),
            "{returned:?}"
        );
        // Node 3 keeps its data for `kontiki recover`.
        assert!(may_vote(&cluster, NodeId(3))?, "{}", cluster.situation().await);

        for node in [1, 2] {
            let old =
                cluster.on(node, |node| async move { node.client().get("old").await }).await??;
            assert_eq!(old, None, "{}", cluster.situation().await);
        }
        Ok(())
    });
}

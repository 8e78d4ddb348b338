//! Tests splits and merges with nodes that are unreachable, down or restarted, in simulated
//! clusters.

use std::cell::Cell;
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kontiki::admin::{NamespaceId, SettingsChange, SplitLimit};
use kontiki::testing::{Cluster, Hang, Outcome};
use kontiki::{Client, ErrorKind, NodeId, ReadLevel, RequestId, ScanOptions, WriteBatch};
use kontiki_tests::progress;
use kontiki_types::KeyRange;
use tokio::time::{Instant, sleep};

use super::case::refused;

const PATIENCE: Duration = Duration::from_secs(60);

async fn values(client: &Client) -> Outcome<Vec<kontiki::Bytes>> {
    Ok(client.scan(ScanOptions::all()).map_ok(|row| row.value).try_collect().await?)
}

#[test]
fn bounds_settings_and_answers_outlive_a_blackout() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(PATIENCE);
        let change = SettingsChange::default()
            .split_size(SplitLimit::At(1 << 30))
            .split_load(SplitLimit::Off)
            .merge(false);
        let settings = client.change_partition_settings(change).await?;
        let request = Some(RequestId {
            session: client.open_session("z").await?.value,
            sequence: 1,
            acknowledged_below: 0,
        });
        let once = || client.write_with(WriteBatch::new().put("z", "once"), request);
        let first = once().await?.value;
        for (value, partitions) in [("split", 3), ("merged", 2)] {
            let done = if value == "split" {
                client.split_at("m").await?
            } else {
                client.merge_at("m").await?
            };
            client.write(WriteBatch::new().put("a", value).put("z", value)).await?;
            cluster.blackout().await;
            cluster.restart_all().await;
            cluster.ready().await?;
            let new = cluster.client().await?.with_timeout(PATIENCE);
            assert_eq!(once().await?.value, first);
            assert_eq!(values(&new).await?, [value; 2]);
            let map = new.refresh_map().await?;
            assert_eq!(
                (map.partitions.len(), &map.partitions[1..]),
                (partitions, &done.partitions[..])
            );
            assert_eq!(new.partition_settings().await?, settings);
        }
        Ok(())
    });
}

#[test]
fn partitions_on_different_nodes_are_brought_together_and_merged() {
    let cluster =
        Cluster::builder().nodes(5).boundaries(["g", "m"]).configure(|node| node.balance(false));
    cluster.run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(PATIENCE);
        client.write(WriteBatch::new().put("a", "1").put("h", "2").put("z", "3")).await?;
        for at in ["g", "m"] {
            let map = client.refresh_map().await?;
            let (left, right) = (&map.partitions[1], &map.partitions[2]);
            assert!(
                right.replicas.iter().any(|replica| left.replica_on(replica.node).is_none()),
                "they share all nodes"
            );
            assert_eq!(client.merge_at(at).await?.gone, Some(right.id));
            let reports = client.replica_reports().await?;
            let unsealed: Vec<_> = reports
                .iter()
                .filter(|of| of.descriptor.id == right.id && of.seal.is_none())
                .collect();
            assert!(unsealed.is_empty(), "a former replica still answers reads: {unsealed:?}");
        }
        assert_eq!(values(&client).await?, ["1", "2", "3"]);
        // Expect three replicas each of the remaining partition and of the system partition.
        let held = || {
            cluster
                .nodes()
                .into_iter()
                .map(|node| cluster.status(node).unwrap().unwrap().partitions.len())
                .sum::<usize>()
        };
        while held() != 6 {
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    });
}

#[test]
fn a_split_needs_a_majority_and_a_merge_all_replicas() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let whole =
            client.refresh_map().await?.partitions.last().expect("a user partition").range.clone();
        cluster.crash(NodeId(3)).await?;
        assert!(client.with_timeout(PATIENCE).split_at("m").await?.changed);
        refused(client.merge_at("m").await, ErrorKind::Unavailable, "*n3*");
        client.write(WriteBatch::new().put("a", "1").put("z", "1")).await?;
        cluster.restart(NodeId(3)).await?;
        // The last attempt of the failed call may still be running, and may perform the merge
        // before this call does.
        let merged = client.with_timeout(PATIENCE).merge_at("m").await?.partitions;
        assert_eq!(Vec::from_iter(merged.iter().map(|joint| &joint.range)), [&whole]);
        assert_eq!(values(&client).await?, ["1"; 2]);
        Ok(())
    });
}

#[test]
fn a_replica_that_has_missed_the_split_does_not_answer_a_token_of_the_child() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(PATIENCE);
        client.write(WriteBatch::new().put("a", "old").put("z", "old")).await?;
        cluster.converged().await?;

        let read = |key: &'static str, token| {
            cluster.on(NodeId(3), move |node| async move {
                let seen = node
                    .client()
                    .with_timeout(Duration::from_secs(5))
                    .get_with(key, ReadLevel::AtLeast(token))
                    .await;
                seen.map(|seen| seen.value.map(|row| row.value))
            })
        };
        assert_eq!(read("z", client.token()).await??, Some("old".into()));

        cluster.isolate(NodeId(3)).await?;
        client.split_at("m").await?;
        let mut tokens = Vec::new();
        for key in ["a", "z"] {
            let token = client.write_with(WriteBatch::new().put(key, "new"), None).await?.token;
            refused(read(key, token.clone()).await?, ErrorKind::Unavailable, "*");
            tokens.push((key, token));
        }

        cluster.heal().await;
        cluster.converged().await?;
        for (key, token) in tokens {
            assert_eq!(read(key, token).await??, Some("new".into()));
        }
        Ok(())
    });
}

#[test]
fn a_scan_of_an_idle_partition_keeps_its_version_over_a_split_or_a_restart() {
    const RETENTION: Duration = Duration::from_secs(16);

    for (partitions, restarts) in [(1, false), (2, true)] {
        let builder = Cluster::builder().partitions(partitions);
        builder.configure(|node| node.retention(RETENTION)).run(move |cluster| async move {
            let client = cluster.client().await?;
            for key in ["a", "b", "c", "d", "e"] {
                client.put(key, "old").await?;
            }

            sleep(RETENTION * 5 / 4).await;
            let mut scan = client.scan(kontiki::ScanOptions::all().page(1, 1024));
            scan.try_next().await?.ok_or("the first row")?;
            client.put("e", "new").await?;

            if restarts {
                cluster.blackout().await;
                cluster.restart_all().await;
                cluster.ready().await?;
            } else {
                client.split_at("c").await?;
            }

            sleep(RETENTION / 4).await;
            let rest: Vec<_> = scan.map_ok(|row| row.value).try_collect().await?;
            assert_eq!(rest, ["old"; 4]);
            Ok(())
        });
    }
}

#[test]
fn a_namespace_is_pinned_although_another_split_has_cut_off_its_reserved_keys() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(PATIENCE);
        progress::level_risen(&client, PATIENCE).await?;

        // Pinning a namespace to its own partition takes two splits. The second waits until all
        // replicas have applied the first.
        cluster.hang_disk(3, Hang::Sync).await?;
        assert!(client.with_timeout(Duration::from_secs(10)).pin_namespace("first").await.is_err());
        cluster.repair_disk(3).await?;
        let second = client.pin_namespace("second").await?;
        let reserved = NamespaceId(second.namespace_id().0 - 1);
        let keys = KeyRange::namespace(reserved);
        let map = client.refresh_map().await?;
        assert!(
            map.lookup(&keys.start).is_some_and(|own| own.range == keys && !own.is_pinned()),
            "{map:?}"
        );

        let first = client.pin_namespace("first").await?;
        assert!(first.is_pinned().await?);
        assert!(first.namespace_id() > second.namespace_id());
        Ok(())
    });
}

/// An operation that pauses the writes of a partition.
#[derive(Clone, Copy, Debug)]
enum Pausing {
    Merge,
    Split,
    LeadershipTransfer,
}

/// Hangs a node's disk shortly after the operation has begun, and returns how long writes then take
/// to resume.
async fn outage(
    cluster: &Cluster,
    operation: Pausing,
    (node, hang): (u64, Hang),
    after: Duration,
) -> Outcome<Duration> {
    let client = cluster.client().await?.with_timeout(PATIENCE);
    progress::level_risen(&client, PATIENCE).await?;
    client.put("z", "before").await?;
    let leader = cluster.leader_of("z").await?;
    let right = client.refresh_map().await?.partitions[2].id;
    let last_index = || {
        let status = cluster.status(leader).expect("the node exists").expect("it runs");
        status
            .partitions
            .iter()
            .find(|partition| partition.id == right)
            .map(|partition| partition.last_index)
    };
    let before = last_index();

    let operate = async {
        match operation {
            Pausing::Merge => drop(client.merge_at("m").await.expect("the retry merges")),
            Pausing::Split => drop(client.split_at("t").await.expect("the retry splits")),
            // The transfer may be refused.
            Pausing::LeadershipTransfer => {
                drop(client.transfer_leader(right, cluster.others(leader)[0]).await)
            }
        }
    };
    let write = async {
        // Wait for the next log entry, which either freezes the partition for the merge (`Seal`) or
        // splits it.
        while !matches!(operation, Pausing::LeadershipTransfer) && last_index() == before {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(after).await;
        cluster.hang_disk(node, hang).await?;
        let since = cluster.now();
        // Write several times, so that some write hits the pause even if the first one precedes it.
        for _ in 0..5 {
            try_join_all(["n", "z"].map(|key| client.put(key, "during"))).await?;
        }
        let took = cluster.now() - since;
        cluster.repair_disk(node).await?;
        Ok(took)
    };
    tokio::join!(operate, write).1
}

#[test]
fn writes_resume_within_three_seconds_when_a_disk_hangs_during_a_merge_split_or_leadership_transfer()
 {
    for operation in [Pausing::Merge, Pausing::Split, Pausing::LeadershipTransfer] {
        let hangs = (1..=3).flat_map(|node| [(node, Hang::Sync), (node, Hang::Write)]);
        for (hang, after) in
            hangs.flat_map(|hang| [0, 3].map(|ms| (hang, Duration::from_millis(ms))))
        {
            Cluster::builder().boundaries(["m"]).configure(|node| node.balance(false)).run(
                move |cluster| async move {
                    let took = outage(&cluster, operation, hang, after).await?;
                    assert!(
                        took < Duration::from_secs(3),
                        "{operation:?}, {hang:?} after {after:?}: {took:?}"
                    );
                    Ok(())
                },
            );
        }
    }
}

#[test]
fn a_node_reports_the_cluster_level_right_after_a_blackout() {
    Cluster::builder().partitions(2).run(|cluster| async move {
        let level = progress::level_risen(&cluster.client().await?, PATIENCE).await?;
        cluster.blackout().await;
        // Restart only one node. Without a quorum, that node cannot reapply the log entries whose
        // effects its storage engine has lost.
        cluster.restart(1).await?;
        assert_eq!(cluster.client().await?.refresh_map().await?.level, level);
        Ok(())
    });
}

/// Splits 15 times while callers put keys on the given sides of the split key. Returns the latency
/// of the slowest put to each new partition, sorted.
async fn stalls_at_splits(cluster: Cluster, sides: &[&str]) -> Outcome<Vec<Duration>> {
    let client = cluster.client().await?;
    let mut stalls = Vec::new();
    for round in 0..15 {
        let is_over = Cell::new(false);
        let longest = Cell::new(Duration::ZERO);
        let caller = async |side: &&str| {
            while !is_over.get() {
                let since = Instant::now();
                client.put(format!("{round:02}/{side}"), "").await?;
                if *side == "right" {
                    longest.set(longest.get().max(since.elapsed()));
                }
            }
            Outcome::Ok(())
        };

        let split = async {
            let halves = client.split_at(format!("{round:02}/m")).await?.partitions;
            assert!(halves[1].id > halves[0].id, "the child is on the right");
            // The callers continue until the new partition serves.
            client.put(format!("{round:02}/right"), "").await?;
            is_over.set(true);
            Outcome::Ok(())
        };
        tokio::try_join!(try_join_all(sides.iter().map(&caller)), split)?;
        stalls.push(longest.get());
    }

    stalls.sort_unstable();
    Ok(stalls)
}

/// An ordinary put takes about 9 ms on these disks. The first case writes only to the new
/// partition, so no later log entry tells the old partition's followers that the split is
/// committed.
#[test]
fn a_split_holds_up_a_put_to_its_child_for_a_few_commits() {
    for sides in [&["right"][..], &["left", "right", "left", "right"]] {
        let cluster = Cluster::builder()
            .fsync(Duration::from_millis(8))
            .configure(|node| node.balance(false));
        let stalls = cluster.run(move |cluster| stalls_at_splits(cluster, sides));
        let median = stalls[stalls.len() / 2];
        let worst = stalls[stalls.len() - 1];
        assert!(
            median < Duration::from_millis(48) && worst < Duration::from_millis(70),
            "{sides:?}: {stalls:?}"
        );
    }
}

//! Shows that a cluster with default settings makes progress in a steady term while its nodes are
//! far apart.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki_client::WriteBatch;
use kontiki_testing::{Cluster, Outcome};
use kontiki_types::{Error, NodeId, PartitionId};
use tokio::time::{Instant, sleep, timeout};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// One key of each partition. The node at the same position leads it.
const KEYS: [&str; 3] = ["a", "m", "z"];
/// Groups quiesce within this time.
const IDLE: Duration = Duration::from_secs(8);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The round trips in ms from n1 to n2, from n1 to n3, and from n2 to n3.
type RoundTrips = [RangeInclusive<u64>; 3];

const FAR: RoundTrips = [300..=300, 300..=300, 300..=300];

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Moves the nodes of a running cluster apart, and runs a test.
fn run(round_trips: RoundTrips, test: impl AsyncFnOnce(&Cluster) -> Outcome + Send + 'static) {
    let builder = Cluster::builder().boundaries(["h", "t"]).configure(|node| node.balance(false));
    builder.run(async move |cluster| {
        let client = cluster.client().await?;
        for (partition, node) in (2..).zip(NODES) {
            client.transfer_leader(PartitionId(partition), node).await?;
        }
        for node in NODES {
            put(&cluster, node, "a").await?;
        }

        for ((one, other), range) in [(1, 2), (1, 3), (2, 3)].into_iter().zip(round_trips) {
            cluster
                .set_latency(
                    NodeId(one),
                    NodeId(other),
                    ms(range.start() / 2)..=ms(range.end() / 2),
                )
                .await?;
        }
        test(&cluster).await
    });
}

/// Returns how long a put through a node's embedded client takes.
async fn put(cluster: &Cluster, on: NodeId, key: &'static str) -> Result<Duration, Error> {
    let timed = cluster.on(on, async move |node| {
        let since = Instant::now();
        node.client().put(key, "value").await.map(|_| since.elapsed())
    });
    timed.await?
}

fn terms(cluster: &Cluster) -> BTreeMap<(NodeId, PartitionId), u64> {
    let replicas = |node| cluster.status(node).expect("a node").expect("it runs").partitions;
    NODES
        .into_iter()
        .flat_map(|node| {
            replicas(node).into_iter().map(move |replica| ((node, replica.id), replica.term))
        })
        .collect()
}

fn puts_take_one_round_trip(round_trips: RoundTrips) {
    let limit = ms(*round_trips[0].end()) * 12 / 10;
    run(round_trips, async move |cluster| {
        let before = terms(cluster);
        for pause in (0..8).map(|step| ms(170 * step)).chain([IDLE]) {
            sleep(pause).await;
            let took = put(cluster, NODES[0], "a").await?;
            assert!(took <= limit, "{took:?} after a pause of {pause:?}");
        }

        let overlapping = (0..40).map(async |number| {
            sleep(ms(25 * number)).await;
            put(cluster, NODES[0], "a").await
        });
        let took = try_join_all(overlapping).await?;
        assert!(took.iter().all(|took| *took <= limit), "{took:?}");
        assert_eq!(terms(cluster), before);
        Ok(())
    });
}

#[test]
fn a_put_takes_one_round_trip_of_300_ms() {
    puts_take_one_round_trip(FAR);
}

#[test]
fn a_put_takes_the_shorter_of_uneven_round_trips() {
    puts_take_one_round_trip([130..=130, 300..=300, 200..=200]);
}

#[test]
fn a_put_takes_one_jittering_round_trip() {
    puts_take_one_round_trip([100..=300, 100..=300, 100..=300]);
}

#[test]
fn reads_and_transactions_succeed_on_every_node() {
    run(FAR, async |cluster| {
        let before = terms(cluster);
        let calls =
            NODES.map(|node| {
                cluster.on(node, async |node| {
                    let keys = KEYS.map(|key| format!("{key}/{}", node.id()));
                    for key in &keys {
                        node.client()
                            .write(keys.iter().fold(WriteBatch::new(), |batch, key| {
                                batch.put(key.clone(), "all")
                            }))
                            .await?;
                        assert!(node.client().get(key.clone()).await?.is_some());
                        node.client().snapshot_version().await?;
                    }
                    Ok::<_, Error>(())
                })
            });
        try_join_all(calls).await?.into_iter().collect::<Result<(), _>>()?;
        assert_eq!(terms(cluster), before);
        Ok(())
    });
}

/// Lets a caller on each node add to its counters in one write, several times. No call may fail,
/// and each must count once.
fn contend(round_trips: RoundTrips, counters: [&'static [&'static str]; 3], within: Duration) {
    const WRITES: usize = 4;
    run(round_trips, async move |cluster| {
        let callers = NODES.into_iter().zip(counters).map(|(node, keys)| {
            cluster.on(node, async move |node| {
                let client = node.client().with_timeout(within);
                for _ in 0..WRITES {
                    let since = Instant::now();
                    client
                        .write(keys.iter().fold(WriteBatch::new(), |batch, key| batch.add(*key, 1)))
                        .await?;
                    println!("{} took {:?}", node.id(), since.elapsed());
                }
                Ok::<_, Error>(())
            })
        });
        try_join_all(callers).await?.into_iter().collect::<Result<(), _>>()?;

        let client = cluster.client().await?;
        let keys = counters.concat();
        for key in &keys {
            let expected = WRITES * keys.iter().filter(|other| *other == key).count();
            assert_eq!(client.add(*key, 0).await?, expected as i64, "{key}");
        }
        Ok(())
    });
}

#[test]
fn contended_writes_across_three_partitions_commit() {
    contend(FAR, [&["b", "n", "y"]; 3], DEFAULT_TIMEOUT);
}

#[test]
fn contended_writes_with_different_coordinators_commit_with_a_longer_timeout() {
    // Coordinators on different nodes share no queue, so one of them may lose until the others have
    // finished.
    contend(FAR, [&["b", "n", "y"], &["n", "y"], &["c", "y"]], 3 * DEFAULT_TIMEOUT);
}

#[test]
fn contended_writes_commit_over_jittering_links() {
    contend([100..=300, 100..=300, 100..=300], [&["b", "n", "y"]; 3], DEFAULT_TIMEOUT);
}

#[test]
fn a_short_lease_is_kept_from_afar_and_a_ttl_expires_on_time() {
    run(FAR, async |cluster| {
        let held = cluster.on(NODES[1], async |node| {
            let client = node.client();
            let lease = client.lease("a", ms(3000)).await?;
            client.write(WriteBatch::new().put_for(ms(10_000), "z", "expires")).await?;

            let lost = timeout(ms(11_000), lease.in_doubt()).await;
            assert!(lost.is_err(), "{lost:?}");
            client.get("z").await
        });
        assert_eq!(held.await??, None);
        Ok(())
    });
}

#[test]
fn partitions_move_their_leaders_split_and_merge_under_writes() {
    run(FAR, async |cluster| {
        let operating = async {
            let client = cluster.client().await?;
            put(cluster, NODES[2], "m").await?;
            let term = terms(cluster)[&(NODES[0], PartitionId(2))];

            client.transfer_leader(PartitionId(2), NODES[1]).await?;
            assert_eq!(cluster.leader_of("a").await?, NODES[1]);
            assert_eq!(terms(cluster)[&(NODES[0], PartitionId(2))], term + 1);

            assert!(client.split_at("c").await?.changed);
            client.put("d", "value").await?;
            assert!(client.merge_at("c").await?.changed);
            Ok(())
        };
        let writing = async {
            loop {
                put(cluster, NODES[0], "d").await?;
            }
        };
        tokio::select! {
            biased;
            outcome = operating => outcome,
            outcome = writing => outcome,
        }
    });
}

/// Cuts off n1 while the others call it. Their calls must succeed within `limit` of the election.
async fn silence_the_leader(cluster: &Cluster, limit: Duration) -> Outcome {
    cluster.isolate(NODES[0]).await?;
    let silent_at = Instant::now();

    let election =
        async { cluster.next_leader_of("a", NODES[0]).await.map(|_| silent_at.elapsed()) };
    let puts = try_join_all(NODES[1..].iter().map(|node| put(cluster, *node, "a")));
    let (elected_after, took) = tokio::try_join!(election, puts)?;

    assert!(elected_after <= ms(1300) + limit, "elected after {elected_after:?}");
    assert!(
        took.iter().all(|took| *took <= elected_after + limit),
        "{took:?}, elected after {elected_after:?}"
    );
    Ok(())
}

#[test]
fn calls_in_flight_follow_the_election_after_a_silent_leader() {
    run([2..=2, 2..=2, 2..=2], async |cluster| silence_the_leader(cluster, ms(200)).await);
}

#[test]
fn distant_followers_replace_a_silent_leader() {
    run(FAR, async |cluster| {
        put(cluster, NODES[2], "m").await?;
        silence_the_leader(cluster, ms(6 * 300)).await
    });
}

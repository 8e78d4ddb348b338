//! Shows that leaders gather, spread under load, stay where an operator puts them, and fail over as
//! fast as spread ones.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki_server::env::Periods;
use kontiki_testing::{Builder, Cluster, Outcome};
use kontiki_types::{NodeId, PartitionId};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
/// One key of each user partition.
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn gathering() -> Builder {
    Cluster::builder().boundaries(KEYS.into_iter().skip(1)).spread_leaders(false)
}

async fn leaders(cluster: &Cluster) -> Outcome<Vec<NodeId>> {
    Ok(try_join_all(KEYS.map(|key| cluster.leader_of(key))).await?)
}

async fn until_led_by(cluster: &Cluster, nodes: usize) -> Outcome {
    let since = cluster.now();
    while BTreeSet::from_iter(leaders(cluster).await?).len() != nodes {
        assert!(cluster.now() < since + 20 * SECOND, "the leaders are not on {nodes} nodes");
        sleep(SECOND / 4).await;
    }
    Ok(())
}

/// Checks that no partition has an election for some time.
async fn nothing_moves(cluster: &Cluster, time: Duration) -> Outcome {
    let terms = || -> Outcome<Vec<u64>> {
        Ok(cluster.status(2)?.ok_or("n2 is down")?.partitions.iter().map(|of| of.term).collect())
    };
    let before = terms()?;
    sleep(time).await;
    assert_eq!(terms()?, before);
    Ok(())
}

#[test]
fn leaders_start_together_and_gather_again_after_a_crash() {
    gathering().run(|cluster| async move {
        assert_eq!(leaders(&cluster).await?, [NodeId(1); 6]);
        nothing_moves(&cluster, 4 * SECOND).await?;

        cluster.crash(1).await?;
        until_led_by(&cluster, 1).await?;
        cluster.restart(1).await?;
        nothing_moves(&cluster, 6 * SECOND).await?;

        cluster.client().await?.split_at("x").await?;
        assert_eq!(cluster.leader_of("x").await?, cluster.leader_of("f").await?);
        Ok(())
    });
}

#[test]
fn leaders_spread_while_their_node_would_be_busy() {
    let small = gathering().machines(|host| {
        host.set_millicores(10);
        host.measure_over(Periods { tick: SECOND / 5, window: 2 * SECOND, peak: 4 * SECOND });
    });
    small.run(|cluster| async move {
        let client = cluster.client().await?;
        let load = async {
            for key in KEYS.into_iter().cycle() {
                client.put(key, "").await?;
                sleep(SECOND / 100).await;
            }
            Outcome::Ok(())
        };

        let spread = async {
            until_led_by(&cluster, 3).await?;
            sleep(4 * SECOND).await;
            nothing_moves(&cluster, 8 * SECOND).await
        };
        tokio::select! {
            biased;
            failed = load => failed?,
            done = spread => done?,
        }
        until_led_by(&cluster, 1).await
    });
}

#[test]
fn a_transfer_lasts_ten_minutes_even_if_the_driver_changes() {
    gathering().within(700 * SECOND).run(|cluster| async move {
        let client = cluster.client().await?;
        client.transfer_leader(PartitionId(2), NodeId(3)).await?;
        client.transfer_leader(PartitionId::SYSTEM, NodeId(2)).await?;
        nothing_moves(&cluster, 595 * SECOND).await?;
        assert_eq!(cluster.leader_of("a").await?, NodeId(3));
        until_led_by(&cluster, 1).await
    });
}

#[test]
fn a_transfer_does_not_outlast_its_term() {
    gathering().run(|cluster| async move {
        let client = cluster.client().await?;
        client.transfer_leader(PartitionId(2), NodeId(3)).await?;
        client.rpc().place_leader(PartitionId(2), NodeId(3), NodeId(2)).await?;
        sleep(SECOND / 4).await;
        client.rpc().place_leader(PartitionId(2), NodeId(2), NodeId(3)).await?;
        until_led_by(&cluster, 1).await
    });
}

/// Returns the simulated time from the loss of the first node until every partition has accepted a
/// write.
fn failover(seed: u64, always_spreads: bool, is_silent: bool) -> Duration {
    gathering().seed(seed).spread_leaders(always_spreads).run(move |cluster| async move {
        let client = cluster.client().await?;
        sleep(2 * SECOND).await;
        try_join_all(KEYS.map(|key| client.put(key, ""))).await?;

        let since = cluster.now();
        if is_silent {
            cluster.isolate(NodeId(1)).await?;
        } else {
            cluster.crash(1).await?;
        }
        try_join_all(KEYS.map(|key| client.put(key, ""))).await?;
        Ok(cluster.now() - since)
    })
}

#[test]
fn gathered_leaders_fail_over_about_as_fast_as_spread_ones() {
    for is_silent in [false, true] {
        let [gathered, spread] =
            [false, true].map(|spreads| [1, 2, 3].map(|seed| failover(seed, spreads, is_silent)));
        println!("silent {is_silent}: gathered {gathered:?}, spread {spread:?}");
        // The slowest of six elections counts, instead of the slowest of two. A lucky run with
        // spread leaders, which can be a whole second faster, says nothing about gathered ones.
        let usual = spread.into_iter().max().expect("there are runs");
        assert!(gathered.iter().sum::<Duration>() / 3 <= usual + SECOND / 10);
    }
}

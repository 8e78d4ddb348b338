//! Reads and watches on a follower that has fallen behind.

use kontiki_client::{Client, WatchOptions};
use kontiki_testing::{Cluster, Outcome, clock};
use kontiki_types::NodeId;
use tokio::time::sleep;

use super::scene::{SECOND, follower_of, has_reached, play, replica, value_on};

/// Sets `k` to `new`, in such a way that the follower learns of it only from a snapshot.
async fn write_by_snapshot(cluster: &Cluster, client: &Client, follower: NodeId) -> Outcome {
    cluster.partition([follower], cluster.others(follower)).await?;
    client.put("k", "new").await?;

    let leader = cluster.leader_of("k").await?;
    let written = replica(cluster, leader, "k")?.status().last_next;
    while replica(cluster, leader, "k")?.status().purged_next <= written {
        client.put("filler", "").await?;
        sleep(SECOND / 10).await;
    }

    cluster.heal().await;
    cluster.converged().await?;
    assert!(has_reached("snapshot"));
    Ok(())
}

#[test]
fn a_follower_that_is_one_entry_behind_serves_no_read() {
    play(async |cluster, client| {
        let follower = follower_of(&cluster, "k").await?;
        client.put("k", "old").await?;
        cluster.converged().await?;
        assert_eq!(value_on(&cluster, follower, "k").await?, "old");
        assert!(has_reached("follower-read"));

        cluster.host(follower)?.applies.stall_until_us(None, clock::now_us() + 500_000);
        client.put("k", "new").await?;
        assert_eq!(value_on(&cluster, follower, "k").await?, "new");
        Ok(())
    });
}

#[test]
fn a_snapshot_empties_the_row_cache() {
    play(async |cluster, client| {
        let follower = follower_of(&cluster, "k").await?;
        client.put("k", "old").await?;
        cluster.converged().await?;
        // Only repeated misses fill the cache.
        for _ in 0..16 {
            assert_eq!(value_on(&cluster, follower, "k").await?, "old");
        }

        write_by_snapshot(&cluster, &client, follower).await?;
        assert_eq!(value_on(&cluster, follower, "k").await?, "new");
        Ok(())
    });
}

#[test]
fn a_watch_delivers_the_writes_that_came_in_a_snapshot() {
    play(async |cluster, client| {
        let follower = follower_of(&cluster, "k").await?;
        // Give the follower an event buffer, as an earlier watch would.
        replica(&cluster, follower, "k")?.reader().keep_tail(1 << 20);
        let old = client.put("k", "old").await?;
        cluster.converged().await?;

        write_by_snapshot(&cluster, &client, follower).await?;
        client.put("k", "newest").await?;

        let first = cluster.on(follower, move |node| async move {
            let mut watch = node.client().watch(WatchOptions::key("k").after_version(old));
            loop {
                if let Some(event) = watch.next().await?.ok()?.events.first() {
                    return event.value.clone();
                }
            }
        });
        assert_eq!(first.await?, Some("new".into()));
        Ok(())
    });
}

#[test]
fn a_follower_drops_the_read_index_of_a_leader_that_it_has_voted_out() {
    play(async |cluster, client| {
        let leader = cluster.leader_of("k").await?;
        let [follower, successor] = cluster.others(leader)[..] else {
            return Err("not three nodes".into());
        };
        let partition = replica(&cluster, leader, "k")?.partition();
        client.put("k", "value").await?;
        cluster.converged().await?;

        // The leadership moves while the reply with the read index is on its way.
        let one_way = SECOND / 25;
        cluster.set_latency(leader, follower, one_way..=one_way).await?;
        let transfer = async {
            sleep(one_way + SECOND / 200).await;
            client.transfer_leader(partition, successor).await
        };
        let (read, transferred) = tokio::join!(value_on(&cluster, follower, "k"), transfer);
        transferred?;

        assert_eq!(read?, "value");
        assert!(has_reached("follower-read-meets-own-newer-vote"));
        Ok(())
    });
}

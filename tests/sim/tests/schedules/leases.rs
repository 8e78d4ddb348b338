//! Changes of leader between replicas whose lease clocks differ.

use kontiki_client::WriteBatch;
use kontiki_testing::{Cluster, Outcome};
use kontiki_types::NodeId;
use tokio::time::{Instant, sleep, sleep_until};

use super::scene::{SECOND, follower_of, has_reached, play, replica, value};

/// Runs a node's monotonic clock two seconds ahead, in steps too small to be taken for pauses.
async fn gain_two_seconds(cluster: &Cluster, node: NodeId) -> Outcome {
    for _ in 0..40 {
        cluster.host(node)?.leap(50);
        sleep(SECOND / 10).await;
    }
    Ok(())
}

#[test]
fn a_follower_whose_lease_clock_was_ahead_expires_nothing_early() {
    play(async |cluster, client| {
        let follower = follower_of(&cluster, "k").await?;
        // Lease clocks run only while there is a deadline.
        client.write(WriteBatch::new().put_for(3600 * SECOND, "distant", "")).await?;
        gain_two_seconds(&cluster, follower).await?;

        let deadline = Instant::now() + 3 * SECOND;
        client.write(WriteBatch::new().put_for(3 * SECOND, "k", "alive")).await?;
        client.transfer_leader(replica(&cluster, follower, "k")?.partition(), follower).await?;

        sleep_until(deadline - SECOND / 4).await;
        assert_eq!(value(&client, "k").await?, "alive");
        Ok(())
    });
}

#[test]
fn a_restarted_leader_adopts_the_lease_clock_of_a_follower() {
    play(async |cluster, client| {
        client.write(WriteBatch::new().put_for(3600 * SECOND, "k", "")).await?;
        sleep(5 * SECOND).await;

        // The follower that keeps running misses an entry, so it cannot be elected.
        let follower = follower_of(&cluster, "k").await?;
        cluster.partition([follower], cluster.others(follower)).await?;
        client.put("filler", "").await?;
        for node in cluster.others(follower) {
            cluster.restart(node).await?;
        }
        cluster.heal().await;
        cluster.ready().await?;

        let deadline = Instant::now() + 10 * SECOND;
        while !has_reached("leader-adopts-lease-clock") {
            assert!(Instant::now() < deadline, "the time before the restart is lost");
            sleep(SECOND / 10).await;
        }
        let leader = cluster.leader_of("k").await?;
        let group = replica(&cluster, leader, "k")?;
        assert!(
            cluster.on(leader, move |_| async move { group.tick_lease_clock() }).await?
                > Some(4_500)
        );
        Ok(())
    });
}

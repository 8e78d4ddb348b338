//! The order of one client's versions across partitions.

use kontiki_testing::clock;
use kontiki_types::Version;
use tokio::time::sleep;

use super::scene::{SECOND, play};

#[test]
fn a_write_follows_its_cause_from_the_end_of_a_batch() {
    play(async |cluster, client| {
        let crowd = cluster.client().await?;
        crowd.put("a", "").await?;
        let now = client.put("a", "").await?;
        client.rpc().advance_clock("z", Version::from_ms(now.ms() + 30_000)).await?;
        let cause = client.put("z", "cause").await?;

        // Fill the leader's window, so that the later writes wait and share a batch.
        let leader = cluster.leader_of("a").await?;
        cluster.host(leader)?.applies.stall_until_us(None, clock::now_us() + 400_000);
        for _ in 0..40 {
            let crowd = crowd.clone();
            tokio::spawn(async move { crowd.put("a", "").await });
            sleep(SECOND / 200).await;
        }

        let effect = client.put("a", "effect").await?;
        assert!(cause < effect, "{cause} caused {effect}");
        Ok(())
    });
}

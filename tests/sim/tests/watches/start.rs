//! A watch delivers the writes between its creation and its first poll, and no earlier ones.

use std::time::Duration;

use kontiki_client::{Watch, WatchOptions};
use kontiki_testing::{Cluster, Outcome};
use kontiki_types::{Bytes, NodeId, PartitionId};
use tokio::time::{Instant, sleep};

/// Returns the values of all writes that were acknowledged before this call.
async fn values(mut watch: Watch) -> Outcome<Vec<Bytes>> {
    let called = Instant::now();
    let mut values = Vec::new();
    loop {
        let update = watch.next().await.ok_or("no end")??;
        values.extend(update.events.into_iter().filter_map(|event| event.value));
        if update.age.is_some_and(|age| age < called.elapsed()) {
            return Ok(values);
        }
    }
}

#[test]
fn a_write_of_the_same_client_may_overtake_the_start() {
    Cluster::builder().boundaries(["m"]).configure(|node| node.balance(false)).run(
        async |cluster| {
            let client = cluster.client().await?;
            client.transfer_leader(PartitionId(2), NodeId(1)).await?;
            client.transfer_leader(PartitionId(3), NodeId(2)).await?;
            client.put("a", "before").await?;
            client.put("z", "before").await?;

            // The clock of the second partition takes longer to read than a write to the first.
            for other in [NodeId(1), NodeId(3)] {
                cluster
                    .set_latency(
                        NodeId(2),
                        other,
                        Duration::from_millis(80)..=Duration::from_millis(80),
                    )
                    .await?;
            }
            let watch = client.watch(WatchOptions::all());
            client.put("a", "after").await?;
            assert_eq!(values(watch).await?, ["after"]);
            Ok(())
        },
    );
}

#[test]
fn a_watch_starts_without_being_polled() {
    Cluster::builder().boundaries(["m"]).run(async |cluster| {
        let [watcher, writer] = [cluster.client().await?, cluster.client().await?];
        writer.put("a", "before").await?;
        let watch = watcher.watch(WatchOptions::all());
        sleep(Duration::from_secs(1)).await;
        writer.put("z", "after").await?;
        assert_eq!(values(watch).await?, ["after"]);
        Ok(())
    });
}

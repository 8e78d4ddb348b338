//! Shows that a leader distinguishes a quorum that has slow disks from a quorum that it has lost.

use std::time::Duration;

use futures::future::join_all;
use kontiki_testing::{Cluster, Hang, Outcome};
use kontiki_types::{CallError, NamespaceId, NodeId, Op, Retry, Write, key};
use tokio::time::sleep;

const LEADER: NodeId = NodeId(1);
const FOLLOWERS: [NodeId; 2] = [NodeId(2), NodeId(3)];
/// The longest delay of a slow disk. It is longer than the leader lease, but too short to count as
/// a hung disk.
const DELAY_MAX: Duration = Duration::from_millis(900);

/// Sends ten writes a second straight to the leader, without retries. Returns the errors that say
/// that a write was not applied.
async fn refusals(cluster: &Cluster, seconds: u64) -> Outcome<Vec<Retry>> {
    let key = key::internal(NamespaceId::DEFAULT, b"key");
    let write = async move |node: std::sync::Arc<kontiki_server::Node>| {
        let route = node.client().map().lookup(&key).expect("a partition").route();
        let ops = vec![Op::Put { key, value: "value".into() }];
        let write = Write { epoch: route.epoch, request: None, conditions: Vec::new(), ops };
        let writes = (0..10 * seconds).map(async |number| {
            sleep(Duration::from_millis(100 * number)).await;
            node.endpoint().commit(route, write.clone().into(), Vec::new(), DELAY_MAX).await
        });
        join_all(writes).await
    };
    let results = cluster.on(LEADER, write).await?;
    Ok(results
        .into_iter()
        .filter_map(
            |result| if let Err(CallError::Retry(retry)) = result { Some(retry) } else { None },
        )
        .collect())
}

fn run<R: Future<Output = Outcome> + 'static>(test: fn(Cluster) -> R) {
    Cluster::builder().configure(|node| node.balance(false)).run(move |cluster| async move {
        let client = cluster.client().await?;
        client.transfer_leader(kontiki_types::PartitionId(2), LEADER).await?;
        cluster.on(LEADER, async |node| node.client().put("key", "value").await).await??;
        test(cluster).await
    });
}

#[test]
fn followers_with_slow_disks_cause_overload_and_no_outage() {
    run(|cluster| async move {
        for node in FOLLOWERS {
            cluster.slow_disk(node, DELAY_MAX).await?;
        }
        let refusals = refusals(&cluster, 30).await?;
        assert!(
            !refusals.is_empty()
                && refusals.iter().all(|retry| matches!(retry, Retry::Overloaded { .. })),
            "{refusals:#?}"
        );
        Ok(())
    });
}

#[test]
fn followers_whose_disks_stay_hung_cause_an_outage() {
    run(|cluster| async move {
        for node in FOLLOWERS {
            cluster.hang_disk(node, Hang::Sync).await?;
        }
        refusals(&cluster, 5).await?;
        let refusals = refusals(&cluster, 2).await?;
        assert!(
            refusals.len() == 20
                && !refusals.iter().any(|retry| matches!(retry, Retry::Overloaded { .. })),
            "{refusals:#?}"
        );
        Ok(())
    });
}

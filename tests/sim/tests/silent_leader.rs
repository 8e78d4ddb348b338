//! Shows that a leader that falls silent costs its callers little more than the election, and that
//! one that is slow costs nothing.

use std::time::Duration;

use kontiki_client::Client;
use kontiki_testing::{Cluster, Outcome};
use kontiki_types::{Error, NodeId, PartitionId};
use tokio::time::Instant;

const LEADER: NodeId = NodeId(1);
const FOLLOWERS: [NodeId; 2] = [NodeId(2), NodeId(3)];
const RESUMES_WITHIN: Duration = Duration::from_millis(300);

fn run<R: Future<Output = Outcome> + 'static>(test: fn(Cluster, Client) -> R) {
    Cluster::builder().configure(|node| node.balance(false)).run(move |cluster| async move {
        let client = cluster.client().await?;
        client.transfer_leader(PartitionId(2), LEADER).await?;
        client.put("key", "value").await?;
        test(cluster, client).await
    });
}

/// Returns when a call has succeeded.
async fn end_of<T>(call: impl Future<Output = Result<T, Error>>) -> Result<Instant, Error> {
    call.await.map(|_| Instant::now())
}

#[test]
fn callers_resume_soon_after_the_election() {
    run(|cluster, client| async move {
        let embedded =
            || cluster.on(FOLLOWERS[0], async |node| node.client().put("key", "embedded").await);
        embedded().await??;
        let sessionless = cluster.client().await?;
        sessionless.get("key").await?;

        cluster.isolate(LEADER).await?;
        let (elected, added, read, opened, put) = tokio::try_join!(
            end_of(cluster.next_leader_of("key", LEADER)),
            end_of(client.add("count", 1)),
            end_of(client.get("key")),
            end_of(sessionless.put("key", "first")),
            end_of(async { embedded().await? }),
        )?;

        for (caller, end) in
            [("write", added), ("read", read), ("first write", opened), ("embedded write", put)]
        {
            let late = end.saturating_duration_since(elected);
            assert!(late <= RESUMES_WITHIN, "the {caller} ends {late:?} after the election");
        }
        assert_eq!(client.get("count").await?.expect("the counter").value, "1");
        Ok(())
    });
}

/// Returns how many calls of a gRPC method some nodes have answered.
async fn calls(cluster: &Cluster, nodes: &[NodeId], method: &str) -> Outcome<u64> {
    let mut sum = 0;
    for node in nodes {
        let metrics = cluster.on(*node, async |node| node.metrics()).await?;
        let series = metrics.lines().filter(|line| {
            line.starts_with("kontiki_grpc_requests_total") && line.contains(method)
        });
        sum += series.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum::<u64>();
    }
    Ok(sum)
}

#[test]
fn a_leader_that_is_healthy_or_slow_causes_no_further_calls() {
    run(|cluster, client| async move {
        let probes = calls(&cluster, &FOLLOWERS, "Kv/Clock").await?;
        let writes = calls(&cluster, &[LEADER], "Kv/Write").await?;
        client.put("key", "quick").await?;
        assert_eq!(calls(&cluster, &[LEADER], "Kv/Write").await?, writes + 1);

        // The leader has nothing to say for as long as a majority needs to store a write.
        for node in FOLLOWERS {
            cluster.slow_disk(node, Duration::from_millis(900)).await?;
        }
        let mut slow_writes = 0;
        while slow_writes < 3 {
            let since = Instant::now();
            client.put("key", "slow").await?;
            slow_writes += u32::from(since.elapsed() > Duration::from_millis(650));
        }
        assert_eq!(
            calls(&cluster, &FOLLOWERS, "Kv/Clock").await?,
            probes,
            "the client has looked for another leader"
        );
        Ok(())
    });
}

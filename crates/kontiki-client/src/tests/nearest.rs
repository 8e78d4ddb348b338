//! The choice of a replica for linearizable reads.

use std::time::Duration;

use kontiki_types::NodeId;
use tokio::time::{Instant, sleep};

use super::fake::Cluster;
use super::options;
use crate::Client;

/// Returns a cluster that stores one key, with node 1 as the leader.
async fn cluster() -> Cluster {
    let cluster = Cluster::new(&[]);
    cluster.client(options()).put("k", "v").await.expect("written");
    cluster
}

/// Makes a get, and returns the nodes that were asked for it.
async fn asked(cluster: &Cluster, client: &Client) -> Vec<u64> {
    cluster.state().asked.clear();
    assert_eq!(client.get("k").await.expect("read").expect("there").value, "v");
    cluster.reads_asked().into_iter().map(|(node, _)| node.0).collect()
}

#[tokio::test(start_paused = true)]
async fn an_embedded_client_reads_its_own_replica() {
    let cluster = cluster().await;
    for node in 1..=3 {
        assert_eq!(asked(&cluster, &cluster.embedded(node, options())).await, [node]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_redirects_is_left_alone_for_a_while() {
    let cluster = cluster().await;
    let client = cluster.embedded(2, options());
    assert_eq!(asked(&cluster, &client).await, [2]);
    cluster.state().redirecting.insert(NodeId(2));
    let since = Instant::now();
    assert_eq!(asked(&cluster, &client).await, [2, 1]);
    assert_eq!(
        since.elapsed(),
        Duration::from_millis(2),
        "two requests, and no backoff between them"
    );
    cluster.state().redirecting.clear();
    assert_eq!(asked(&cluster, &client).await, [1]);
    sleep(Duration::from_millis(50)).await;
    assert_eq!(asked(&cluster, &client).await, [2]);
}

#[tokio::test(start_paused = true)]
async fn a_remote_client_keeps_the_leader_unless_a_follower_is_clearly_quicker() {
    let cluster = cluster().await;
    let client = cluster.client(options());
    let after_measuring = async |latencies_ms: [u64; 3]| {
        cluster.state().read_latencies =
            (1..).map(NodeId).zip(latencies_ms.map(Duration::from_millis)).collect();
        sleep(Duration::from_secs(10)).await;
        for _ in 0..256 {
            client.get("k").await.expect("read");
        }
        sleep(Duration::from_secs(1)).await;
        asked(&cluster, &client).await
    };
    assert_eq!(after_measuring([20, 18, 30]).await, [1]);
    assert_eq!(after_measuring([20, 12, 10]).await, [3]);
    // A node of an older version redirects every read.
    cluster.state().redirecting.insert(NodeId(3));
    assert_eq!(asked(&cluster, &client).await, [3, 1]);
    assert_eq!(after_measuring([20, 12, 10]).await, [2]);
    assert_eq!(after_measuring([2, 12, 10]).await, [1]);
}

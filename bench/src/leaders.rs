//! Finds the leaders of the user partitions after a cluster has started, and waits until they are placed as a run needs
//! them.

use std::time::Duration;

use kontiki::{NodeId, PartitionId};
use kontiki_client::Client;
use tokio::time::{Instant, sleep};

use crate::Failure;

/// The time limit for leaders to become balanced. After it, the benchmark continues with the current leaders.
const SPREAD_WITHIN: Duration = Duration::from_secs(10);

/// Returns the leaders of the user partitions, in partition order.
pub async fn of_user_partitions(client: &Client) -> Result<Vec<u64>, Failure> {
    let statuses = client.status().await.map_err(Failure::doing("asking who leads"))?;
    let first = statuses.into_iter().find_map(|(_, status)| status.ok());
    let first = first.ok_or_else(|| Failure::new("no node answers"))?;
    let user = first.partitions.iter().filter(|partition| partition.id != PartitionId::SYSTEM);
    Ok(user.filter_map(|partition| partition.leader).map(|leader| leader.0).collect())
}

/// Waits until all nodes lead the same number of user partitions, give or take one, and returns the leaders. The cluster balances
/// them soon after startup. If it does not do so in time, the current leaders are returned.
pub async fn wait_until_spread(client: &Client, nodes: u64) -> Result<Vec<u64>, Failure> {
    let start = Instant::now();
    loop {
        let leaders = of_user_partitions(client).await?;
        let led = |node: u64| leaders.iter().filter(|leader| **leader == node).count();
        let counts: Vec<usize> = (1..=nodes).map(led).collect();
        let even = counts.iter().max().unwrap_or(&0) - counts.iter().min().unwrap_or(&0) <= 1;
        if even || start.elapsed() > SPREAD_WITHIN {
            return Ok(leaders);
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Makes a node the leader of the only user partition.
pub async fn lead(client: &Client, node: u64, partition: PartitionId) -> Result<(), Failure> {
    let start = Instant::now();
    loop {
        if of_user_partitions(client).await? == [node] {
            return Ok(());
        }
        if start.elapsed() > SPREAD_WITHIN {
            return Err(Failure::new(format!("node {node} did not become leader of {partition} within {SPREAD_WITHIN:?}")));
        }
        // The transfer is refused until the node has caught up, so retry.
        let _ = client.transfer_leader(partition, NodeId(node)).await;
        sleep(Duration::from_millis(200)).await;
    }
}

//! Finds the leaders of the user partitions after a cluster has started, and waits until they are
//! placed as a run needs them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki::NodeId;
use kontiki::admin::PartitionId;
use kontiki_client::Client;
use tokio::time::{Instant, sleep};

use crate::Failure;
use crate::processes::NODES;

/// The time limit for leaders to move. After it, the benchmark continues with the current leaders.
const PLACED_WITHIN: Duration = Duration::from_secs(20);

/// Returns the leader of each user partition that has one.
pub async fn by_partition(client: &Client) -> Result<BTreeMap<PartitionId, u64>, Failure> {
    let statuses = client.status().await.map_err(Failure::doing("asking who leads"))?;
    let first = statuses.into_iter().find_map(|(_, status)| status.ok());
    let first = first.ok_or_else(|| Failure::new("no node answers"))?;
    let user = first.partitions.iter().filter(|partition| partition.id != PartitionId::SYSTEM);
    Ok(user.filter_map(|partition| Some((partition.id, partition.leader?.0))).collect())
}

/// Returns the leaders of the user partitions, in partition order.
pub async fn of_user_partitions(client: &Client) -> Result<Vec<u64>, Failure> {
    Ok(by_partition(client).await?.into_values().collect())
}

/// Returns the number of different nodes among these leaders.
pub fn node_count(leaders: &[u64]) -> usize {
    leaders.iter().collect::<BTreeSet<_>>().len()
}

/// Succeeds if every node is ready, and knows a leader for every partition.
pub async fn are_known(client: &Client) -> Result<(), Failure> {
    let statuses = client.status().await.map_err(Failure::doing("asking who leads"))?;
    if statuses.len() < NODES as usize {
        return Err(Failure::new(format!("{} of {NODES} nodes are known", statuses.len())));
    }

    for (node, status) in statuses {
        let status = status.map_err(Failure::doing(node.id))?;
        if !status.ready {
            return Err(Failure::new(format!("{} is not ready", node.id)));
        }
        if let Some(partition) = status.partitions.iter().find(|it| it.leader.is_none()) {
            return Err(Failure::new(format!("{} knows no leader of {}", node.id, partition.id)));
        }
    }
    Ok(())
}

/// Waits until one node leads all user partitions, as in an idle cluster. Returns the leaders.
pub async fn wait_until_gathered(client: &Client) -> Result<Vec<u64>, Failure> {
    let start = Instant::now();
    loop {
        let leaders = of_user_partitions(client).await?;
        if node_count(&leaders) == 1 || start.elapsed() > PLACED_WITHIN {
            return Ok(leaders);
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Makes a node the leader of the only user partition.
pub async fn lead(client: &Client, node: u64) -> Result<(), Failure> {
    let partition = PartitionId(2);
    let start = Instant::now();
    loop {
        if of_user_partitions(client).await? == [node] {
            return Ok(());
        }
        if start.elapsed() > PLACED_WITHIN {
            return Err(Failure::new(format!(
                "node {node} did not become leader of {partition} within {PLACED_WITHIN:?}"
            )));
        }
        // The transfer is refused until the node has caught up, so retry.
        let _ = client.transfer_leader(partition, NodeId(node)).await;
        sleep(Duration::from_millis(200)).await;
    }
}

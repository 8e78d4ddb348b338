//! Finds the leaders of the user partitions after a cluster has started, and waits until they are
//! placed as a run needs them.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::Duration;

use kontiki::{NodeId, PartitionId};
use kontiki_client::Client;
use tokio::time::{Instant, sleep};

use crate::Failure;
use crate::processes::ClusterSettings;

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

/// Waits until the leaders of an idle cluster are where its program puts them, and returns them.
/// Versions without the option `--spread-leaders` always spread them.
pub async fn wait_until_placed(
    client: &Client,
    cluster: &ClusterSettings,
) -> Result<Vec<u64>, Failure> {
    let help = Command::new(&cluster.binary).args(["server", "--help"]).output();
    let help = help.map_err(Failure::doing(format!("starting {}", cluster.binary.display())))?;
    if String::from_utf8_lossy(&help.stdout).contains("--spread-leaders") {
        return wait_until_gathered(client).await;
    }

    let is_even = |leaders: &[u64]| {
        let counts = cluster
            .members
            .all()
            .iter()
            .map(|(node, _)| leaders.iter().filter(|leader| *leader == node).count());
        // The system partition counts towards the balance too, so one node may lead two fewer user
        // partitions than another.
        counts.clone().max().unwrap_or(0) - counts.min().unwrap_or(0) <= 2
    };
    wait_until(client, is_even).await
}

/// Waits until one node leads all user partitions, and returns the leaders.
pub async fn wait_until_gathered(client: &Client) -> Result<Vec<u64>, Failure> {
    wait_until(client, |leaders| node_count(leaders) == 1).await
}

async fn wait_until(
    client: &Client,
    is_placed: impl Fn(&[u64]) -> bool,
) -> Result<Vec<u64>, Failure> {
    let start = Instant::now();
    loop {
        let leaders = of_user_partitions(client).await?;
        if is_placed(&leaders) || start.elapsed() > PLACED_WITHIN {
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

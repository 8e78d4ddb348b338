//! The cluster on which the schedules run.

use std::time::Duration;

use kontiki_client::Client;
use kontiki_raft::Group;
use kontiki_sim::situations;
use kontiki_testing::{Cluster, Outcome};
use kontiki_types::{Bytes, NamespaceId, NodeId, key};

pub(super) const SECOND: Duration = Duration::from_secs(1);

/// Runs a schedule on three nodes with short logs. The partitions meet at `m`, and their leaders
/// stay where they are.
pub(super) fn play(schedule: impl AsyncFnOnce(Cluster, Client) -> Outcome + Send + 'static) {
    let builder = Cluster::builder().boundaries(["m"]).configure(|node| {
        node.balance(false).log_retention(kontiki_server::LogRetention {
            entries_per_group: 16,
            every_ms: 100,
            ..Default::default()
        })
    });
    builder.run(|cluster| async move {
        situations::begin(None);
        let client = cluster.client().await?;
        schedule(cluster, client).await
    });
}

pub(super) fn has_reached(situation: &str) -> bool {
    situations::counts().contains_key(situation)
}

/// Returns a node's replica of a key's partition.
pub(super) fn replica(cluster: &Cluster, node: NodeId, user_key: &str) -> Outcome<Group> {
    let key = key::internal(NamespaceId::DEFAULT, user_key.as_bytes());
    let groups =
        cluster.host(node)?.running().and_then(|node| node.groups()).ok_or("the node is down")?;
    Ok(groups
        .all()
        .into_iter()
        .find(|group| group.descriptor().range.contains(&key))
        .ok_or("no replica")?)
}

pub(super) async fn follower_of(cluster: &Cluster, key: &str) -> Outcome<NodeId> {
    Ok(cluster.others(cluster.leader_of(key).await?)[0])
}

/// Reads a key that must exist.
pub(super) async fn value(client: &Client, key: &'static str) -> Outcome<Bytes> {
    Ok(client.get(key).await?.ok_or_else(|| format!("{key} is absent"))?.value)
}

/// Like [`value`], with a node's embedded client, which prefers that node's replica.
pub(super) async fn value_on(cluster: &Cluster, node: NodeId, key: &'static str) -> Outcome<Bytes> {
    let row = cluster.on(node, move |node| async move { node.client().get(key).await }).await??;
    Ok(row.ok_or_else(|| format!("{key} is absent"))?.value)
}

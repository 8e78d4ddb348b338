//! The operator's calls that split or merge partitions, or move a replica.

use std::time::Duration;

use kontiki_client::Client;
use kontiki_types::partitioning::{SettingsChange, SplitLimit};
use kontiki_types::reshape::Reshaped;
use kontiki_types::{
    Bytes, Descriptor, Error, ErrorKind, NamespaceId, NodeId, NodeState, PartitionId, key,
};
use tokio::time::sleep;

use super::Shared;

/// The timeout of a split or merge. A merge may have to move replicas first.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);
/// The operator stops splitting at this many additional partitions, because each one slows the run
/// down.
const MORE_PARTITIONS_MAX: usize = 6;

pub(super) async fn split(shared: &Shared, client: &Client, at: &str) -> Result<String, Error> {
    if client.map().partitions.len() > shared.plan.partitions + MORE_PARTITIONS_MAX {
        return Ok("left out, there are partitions enough".to_owned());
    }
    let bound = key::internal(NamespaceId::DEFAULT, at.as_bytes());
    shared.asked.lock().splits.insert(bound.clone());
    let split = client.with_timeout(ANSWER_WITHIN).split_at(at).await?;
    if !matches!(
        &split.partitions[..],
        [left, right] if left.range.end == bound && right.range.start == bound
    ) {
        shared.violated(format!("a split at {at} is answered with {}", outcome(&split)));
    }
    Ok(outcome(&split))
}

/// Selects a boundary between two partitions of `default` at which to merge. It usually prefers
/// partitions whose replicas are on the same nodes, because moving replicas takes seconds.
pub(super) async fn bound(client: &Client, number: usize) -> Option<Bytes> {
    let map = client.refresh_map().await.unwrap_or_else(|_| client.map());
    let mut pairs: Vec<_> = map.partitions.windows(2).skip(1).collect();
    pairs.retain(|pair| key::namespace_of(&pair[1].range.start) == NamespaceId::DEFAULT);
    let is_together = |pair: &&[Descriptor]| {
        pair[0].replicas.iter().all(|replica| pair[1].replica_on(replica.node).is_some())
    };
    if !number.is_multiple_of(4) && pairs.iter().any(is_together) {
        pairs.retain(is_together);
    }
    let bound = pairs.iter().cycle().nth(number / 4)?[1].range.start.clone();
    key::split_internal(&bound).map(|(_, user)| Bytes::copy_from_slice(user))
}

pub(super) async fn merge(shared: &Shared, client: &Client, at: &Bytes) -> Result<String, Error> {
    let bound = key::internal(NamespaceId::DEFAULT, at);
    shared.asked.lock().merges.insert(bound.clone());
    let merged = client.with_timeout(ANSWER_WITHIN).merge_at(at.clone()).await?;
    if !matches!(
        &merged.partitions[..],
        [joint] if joint.range.start < bound && joint.range.contains(&bound)
    ) {
        shared.violated(format!(
            "a merge at {} is answered with {}",
            key::display(at),
            outcome(&merged)
        ));
    }
    Ok(outcome(&merged))
}

pub(super) async fn automate(client: &Client, split_load_ms: u64) -> Result<String, Error> {
    let change = SettingsChange::default().split_load(SplitLimit::At(split_load_ms)).merge(true);
    client.change_partition_settings(change).await.map(|settings| format!("{settings:?}"))
}

/// Moves the replica that a random number selects among those of the user partitions.
pub(super) async fn move_any(client: &Client, number: usize) -> Result<String, Error> {
    let map = client.refresh_map().await?;
    let partitions = map.partitions.iter().filter(|partition| partition.id != PartitionId::SYSTEM);
    let replicas: Vec<_> =
        partitions.flat_map(|of| of.replicas.iter().map(|replica| (replica.node, of.id))).collect();
    let chosen = replicas.into_iter().cycle().nth(number);
    let (node, partition) =
        chosen.ok_or_else(|| Error::new(ErrorKind::Invalid, "the map has no user partition"))?;
    evict(client, node, partition).await
}

pub(super) async fn evict(
    client: &Client,
    node: NodeId,
    partition: PartitionId,
) -> Result<String, Error> {
    // The split or merge entry is already in the leader's log, so the membership change comes after
    // that entry in the log.
    sleep(Duration::from_millis(20)).await;
    let map = client.refresh_map().await?;
    let no = |why: &str| Error::new(ErrorKind::Invalid, why);
    let descriptor = map.get(partition).ok_or_else(|| no("the partition is gone"))?;
    let replica = descriptor.replica_on(node).ok_or_else(|| no("the node has no replica"))?;
    let free = map.nodes.iter().find(|other| {
        other.state == NodeState::Active && descriptor.replica_on(other.id).is_none()
    });
    let to = free.ok_or_else(|| no("every node has a replica"))?.id;
    client.change_replicas(partition, descriptor.epoch.conf, vec![to], vec![replica.id]).await?;
    Ok(format!("to {to}"))
}

fn outcome(reshaped: &Reshaped) -> String {
    let all: Vec<_> = reshaped
        .partitions
        .iter()
        .map(|one| format!("{} {} {}", one.id, one.range, one.epoch))
        .collect();
    format!("{}{}", all.join(", "), if reshaped.changed { "" } else { ", as before" })
}

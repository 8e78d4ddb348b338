//! `replicas`: shows and changes the replication factors, and waits until the partitions have that
//! many replicas.

use std::time::Duration;

use kontiki::admin::{
    Descriptor, KeyRange, NamespaceId, NodeState, PartitionId, PartitionMap, Replication,
};
use kontiki::namespace::Selection;
use kontiki_client::Client;
use serde_json::json;
use tokio::time::sleep;

use crate::args::replicas::ReplicasChange;
use crate::log::note;
use crate::output::{self, Output, Stop};
use crate::values::counted;

const POLL_EVERY: Duration = Duration::from_millis(200);

/// How far the partitions of the cluster, or of one namespace, are from their replication factors.
#[derive(Debug, PartialEq, Eq)]
struct Progress {
    /// The replication factor of the cluster or of the namespace.
    replicas: u32,
    /// The number of nodes that may hold replicas.
    nodes: usize,
    /// The number of partitions that have yet to be split, or to gain or lose replicas.
    pending: usize,
}

impl Progress {
    fn of(map: &PartitionMap, factors: &Replication, namespace: Option<NamespaceId>) -> Self {
        let replicas = namespace.map_or(factors.cluster, |id| factors.of_namespace(id));
        let nodes = map.nodes.iter().filter(|node| node.state == NodeState::Active).count();
        let keys = namespace.map_or_else(KeyRange::all, KeyRange::namespace);
        let mut boundaries = factors.bounds();
        boundaries.retain(|at| map.lookup(at).is_some_and(|around| around.range.start != *at));
        let is_pending = |one: &&Descriptor| {
            // Another namespace may have a replication factor above the number of nodes. Do not
            // wait for its missing replicas.
            let most = factors.of_partition(one);
            let least = if most == replicas { most as usize } else { factors.possible(one, nodes) };
            let has_its_count = (least..=most as usize).contains(&one.voters().count());
            one.is_changing()
                || !has_its_count
                || boundaries.iter().any(|at| one.range.contains(at))
        };
        let concerned = map
            .partitions
            .iter()
            .filter(|one| one.id == PartitionId::SYSTEM || one.range.overlaps(&keys));
        Self { replicas, nodes, pending: concerned.filter(is_pending).count() }
    }

    async fn fetch(client: &Client, namespace: Option<NamespaceId>) -> Result<Self, Stop> {
        let factors = client.replication().await?;
        let map = client.refresh_map().await?;
        Ok(Self::of(&map, &factors, namespace))
    }

    /// Warns if the cluster has too few nodes for the replication factor.
    fn warn_of_few_nodes(&self) {
        let Self { replicas, nodes, .. } = *self;
        if nodes < replicas as usize {
            note(&format!(
                "warning: {replicas} replicas need {replicas} nodes, and the cluster has \
                 {nodes}; the missing replicas are added when nodes join"
            ));
        }
    }
}

/// Changes the number of replicas of a namespace or of the cluster, or shows that number if no
/// change is requested.
pub async fn run(
    client: &Client,
    name: Option<&str>,
    output: Output,
    change: Option<ReplicasChange>,
) -> Result<(), Stop> {
    let namespace = match name {
        Some(name) => Some(client.namespace(name).await?.namespace_id()),
        None => None,
    };
    let Some(ReplicasChange { replicas, wait }) = change else {
        return show(client, namespace, output).await;
    };
    match name {
        Some(name) => client.set_namespace_replicas(name, replicas).await?,
        None => client.set_replicas(replicas.unwrap_or_default()).await?,
    }

    let mut progress = Progress::fetch(client, namespace).await?;
    progress.warn_of_few_nodes();
    while wait && progress.pending > 0 {
        sleep(POLL_EVERY).await;
        // Keep waiting through transient errors.
        progress = Progress::fetch(client, namespace).await.unwrap_or(progress);
    }

    let Progress { replicas, nodes, pending } = progress;
    let whose =
        name.map_or_else(|| "the cluster".to_owned(), |name| format!("the namespace {name}"));
    let count = counted(replicas.into(), "replica");
    output.confirm(
        match pending {
            0 => format!("{whose} has {count}"),
            _ => format!(
                "{whose} is changing to {count}; `kontiki replicas` shows how many partitions are \
                 pending"
            ),
        },
        json!({
            "namespace": name,
            "replicas": replicas,
            "nodes": nodes,
            "pending_partitions": pending,
        }),
    )
}

/// Prints the cluster's replication factor, and then that of the namespace `only`. Without `only`,
/// lists each namespace that has its own factor.
async fn show(client: &Client, only: Option<NamespaceId>, output: Output) -> Result<(), Stop> {
    let factors = client.replication().await?;
    let map = client.refresh_map().await?;
    let mut listed = client.list_namespaces(Selection::All).await?.namespaces;
    listed.retain(|one| {
        only.map_or_else(|| factors.namespaces.contains_key(&one.id), |only| only == one.id)
    });

    let cluster = Progress::of(&map, &factors, None);
    let namespaces: Vec<_> =
        listed.iter().map(|one| (one, Progress::of(&map, &factors, Some(one.id)))).collect();
    let inherits = |id: NamespaceId| !factors.namespaces.contains_key(&id);
    let row = |name: &str, of: &Progress, note: &str| {
        vec![name.to_owned(), format!("{}{note}", of.replicas), of.pending.to_string()]
    };
    let rows = namespaces
        .iter()
        .map(|(one, of)| row(&one.name, of, if inherits(one.id) { " (inherited)" } else { "" }));
    let rows = [row("(cluster)", &cluster, "")].into_iter().chain(rows);

    let objects = namespaces.iter().map(|(one, of)| {
        json!({
            "name": one.name,
            "replicas": of.replicas,
            "inherited": inherits(one.id),
            "pending_partitions": of.pending,
        })
    });
    output.print(
        output::table(&["NAMESPACE", "REPLICAS", "PENDING PARTITIONS"], rows),
        json!({
            "replicas": cluster.replicas,
            "nodes": cluster.nodes,
            "pending_partitions": cluster.pending,
            "namespaces": objects.collect::<Vec<_>>(),
        }),
    )?;

    namespaces
        .iter()
        .map(|(_, of)| of)
        .fold(&cluster, |most, of| if of.replicas > most.replicas { of } else { most })
        .warn_of_few_nodes();
    Ok(())
}

#[cfg(test)]
mod tests {
    use kontiki::admin::{NodeInfo, key};
    use kontiki::{Bytes, NodeId};

    use super::*;

    #[test]
    fn a_partition_is_pending_until_it_is_split_off_and_has_its_replicas() {
        let nodes = [1, 2, 3].map(NodeId);
        let start = |id| key::internal(NamespaceId(id), b"");
        let partition = |id, from: Bytes, to: Bytes, count: usize| {
            Descriptor::new(PartitionId(id), KeyRange::new(from, to), &nodes[..count])
        };
        let infos = nodes.map(|id| NodeInfo { id, ..NodeInfo::default() }).to_vec();
        let system = partition(1, Bytes::new(), start(1), 3);
        let shared = PartitionMap::new(
            vec![system.clone(), partition(2, start(1), Bytes::new(), 3)],
            infos.clone(),
        );
        let apart = PartitionMap::new(
            vec![
                system,
                partition(2, start(1), start(2), 1),
                partition(3, start(2), Bytes::new(), 3),
            ],
            infos,
        );
        let pending = |map: &PartitionMap, own: u32, namespace| {
            Progress::of(map, &Replication::new(3, [(NamespaceId::DEFAULT, own)].into()), namespace)
                .pending
        };
        assert_eq!(
            [pending(&shared, 3, None), pending(&shared, 1, None), pending(&apart, 1, None)],
            [0, 1, 0]
        );
        assert_eq!(pending(&apart, 3, Some(NamespaceId(2))), 0, "another namespace grows");
        assert_eq!(
            pending(&apart, 5, Some(NamespaceId::DEFAULT)),
            2,
            "the nodes do not suffice, for the system partition either"
        );
        assert_eq!(pending(&apart, 5, Some(NamespaceId(2))), 0);
    }
}

//! Creates the cluster. Every member opens its replica of the system partition once it knows that
//! there is no cluster yet, and the first voter initialises the Raft group. The group's leader then
//! writes the partition map and the node entries in one write, at the newest cluster level that all
//! members know, on condition that no cluster exists. However often this is interrupted or
//! repeated, it yields exactly one map.
//!
//! ```text
//!   all members: ask the others (`founding`), open p1 ──> first voter: initialise
//!        ──> leader: if absent(cluster) put cluster, map/*, node/* ──> effect MapChanged on every member ──> reconcile
//! ```

use std::sync::Arc;
use std::time::Duration;

use kontiki_raft::Group;
use kontiki_storage::system;
use kontiki_storage::system::partitioning::{Partitioning, put_cut};
use kontiki_types::access::{Mode, Rules};
use kontiki_types::partition::initial_partitions;
use kontiki_types::partitioning::PartitionSettings;
use kontiki_types::read::ReadData;
use kontiki_types::{
    Bytes, CallError, Condition, Descriptor, Level, NamespaceId, NodeId, NodeInfo, Op, PartitionId,
    Read, ReadLevel, encoding, key,
};
use tokio::time::sleep;

use crate::base::env::DataDir;
use crate::cluster::identity::founding;
use crate::cluster::members::level;
use crate::cluster::replicas::replica;
use crate::cluster::system::system_write::{put_descriptor, put_node, write_if};
use crate::state::system_partition::ClusterRecord;
use crate::state::this_node::ThisNode;

/// The pause between attempts to write the first map.
const RETRY_EVERY: Duration = Duration::from_millis(100);
/// The pause between attempts to open the first replica.
const OPEN_RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long one attempt may wait for a quorum.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the partitions of a new cluster. If there are more members than replicas per partition,
/// each partition is placed on a subset of the members, and the system partition on the first
/// members.
fn founding_partitions(
    split_keys: &[Bytes],
    members: &[(NodeId, String)],
    replicas: u32,
) -> Vec<Descriptor> {
    let nodes: Vec<_> = members.iter().map(|(id, _)| *id).collect();
    let place_replicas = |descriptor: Descriptor| {
        let on: Vec<_> = descriptor
            .replicas
            .iter()
            .map(|replica| replica.node)
            .take(replicas as usize)
            .collect();
        Descriptor::new(descriptor.id, descriptor.range, &on)
    };
    initial_partitions(split_keys, &nodes).into_iter().map(place_replicas).collect()
}

/// The configuration of the new cluster, as given to all its founding members.
pub(crate) struct Plan {
    /// All founding members, including this node.
    pub members: Vec<(NodeId, String)>,
    pub split_keys: Vec<Bytes>,
    /// Whether the split keys were taken over from a former cluster. It is then unknown which of
    /// them a user requested.
    pub inherits_split_keys: bool,
    /// The target number of replicas per partition.
    pub replicas: u32,
    /// Whether placement gathers leaders. They then start on one node where possible, which saves
    /// the transfers.
    pub gathers_leaders: bool,
    pub terms: founding::Terms,
}

impl Plan {
    /// Returns the partitions of the first map.
    fn partitions(&self) -> Vec<Descriptor> {
        let mut partitions = founding_partitions(&self.split_keys, &self.members, self.replicas);
        let nodes: Vec<_> = self.members.iter().map(|(id, _)| *id).collect();
        for descriptor in partitions
            .iter_mut()
            .filter(|of| self.gathers_leaders && of.replicas.len() == nodes.len())
        {
            *descriptor = Descriptor::new(descriptor.id, descriptor.range.clone(), &nodes);
        }
        partitions
    }

    /// Returns the descriptor of the system partition. All members must compute the same one, so it
    /// depends only on their ids and the number of replicas.
    fn system(&self) -> Option<Descriptor> {
        let all = founding_partitions(&[], &self.members, self.replicas);
        all.into_iter().find(|descriptor| descriptor.id == PartitionId::SYSTEM)
    }
}

/// Creates the cluster together with the other founding members, or resumes doing so. Returns once
/// this node has a map. `opens` is true if this directory has never had a replica of the system
/// partition.
pub(crate) async fn run(this: ThisNode, dir: Arc<dyn DataDir>, plan: Plan, opens: bool) {
    // A member that is not a voter of the system partition only waits to learn the cluster's id.
    let system = plan.system().filter(|system| {
        opens && (system.replica_on(this.node).is_some() || this.own.is_id_provisional())
    });
    let mut nodes: Vec<_> = plan
        .members
        .iter()
        .map(|(id, addr)| NodeInfo { id: *id, addr: addr.clone(), ..NodeInfo::default() })
        .collect();
    // A node that resumes the creation has not asked its peers, and knows only that every member
    // supports the floor.
    let mut level = if nodes.len() == 1 { this.level.known() } else { Level::OLDEST };
    if let Some(system) = system {
        let voters: Vec<_> = system.replicas.iter().map(|replica| replica.node).collect();
        let known = tokio::select! {
            known = founding::is_to_begin(&this, &dir, &plan.members, &voters, &plan.terms) => {
                known
            }
            () = this.stopping.cancelled() => return,
        };
        let Some(known) = known else { return };
        level =
            known.values().map(|status| status.known_level).fold(this.level.known(), Level::min);
        for node in nodes.iter_mut().filter(|node| voters.contains(&node.id)) {
            if let Some(known) = known.get(&node.id) {
                *node = NodeInfo { addr: std::mem::take(&mut node.addr), ..known.node.clone() };
            }
        }

        while replica::open(&this, system.clone()).await.is_err() {
            tokio::select! {
                // The failure has been recorded, and may be transient.
                () = sleep(OPEN_RETRY_AFTER) => {}
                () = this.stopping.cancelled() => return,
            }
        }
    }

    if let Some(own) = nodes.iter_mut().find(|node| node.id == this.node) {
        *own = NodeInfo { addr: std::mem::take(&mut own.addr), ..this.own.info() };
    }
    found_cluster(&this, &plan, &nodes, level).await;
}

/// Writes the first map as soon as this node leads the system partition, unless a map exists.
/// Returns once this node has a map.
async fn found_cluster(this: &ThisNode, plan: &Plan, nodes: &[NodeInfo], level: Level) {
    let Some(mut leadership) =
        this.replicas.get(PartitionId::SYSTEM).map(|system| system.leadership())
    else {
        return;
    };
    if nodes.len() == 1 {
        // A single node elects itself at once, so it need not lose a whole pause below.
        let _ = tokio::time::timeout(RETRY_EVERY, leadership.wait_for(Option::is_some)).await;
    }
    let mut map = this.map.subscribe();
    while map.borrow_and_update().partitions.is_empty() {
        // Look the replica up each time, because it is reopened if a disk fault stops it.
        if let Some(system) = this.replicas.get(PartitionId::SYSTEM).filter(Group::is_leader) {
            match write_first_map(this, &system, plan, nodes, level).await {
                Ok(()) => tracing::debug!(node = %this.node, "the cluster has a map"),
                Err(error) => {
                    tracing::info!(node = %this.node, %error, "the first map is not written yet")
                }
            }
        }
        tokio::select! {
            changed = map.changed() => if changed.is_err() { return },
            // Check leadership again and retry a failed write. After a successful write, the map
            // arrives by itself.
            () = sleep(RETRY_EVERY) => {}
            () = this.stopping.cancelled() => return,
        }
    }
}

async fn write_first_map(
    this: &ThisNode,
    system: &Group,
    plan: &Plan,
    nodes: &[NodeInfo],
    level: Level,
) -> Result<(), CallError> {
    let key = system::cluster_key();
    let exists = Read::Get { keys: vec![key.clone()] };
    let found = system.read(&ReadLevel::Linearizable, &exists, READ_TIMEOUT).await?;
    if matches!(&found.data, ReadData::Values(rows) if rows.iter().any(Option::is_some)) {
        return Ok(());
    }

    let identity = this.own.identity();
    let record = ClusterRecord {
        id: identity.cluster,
        name: identity.cluster_name.clone(),
        replicas: plan.replicas,
    };
    let mut ops = vec![Op::Put { key: key.clone(), value: encoding::encode(&record).into() }];
    ops.extend(plan.partitions().iter().map(put_descriptor));
    ops.extend(nodes.iter().map(put_node));
    if !plan.inherits_split_keys {
        ops.extend(merging_by_default(&plan.split_keys));
    }

    if this.access.is_always_closed {
        ops.push(system::access::put_head(&Rules::empty(Rules::UNWRITTEN + 1, Mode::Closed).head));
    }
    ops.push(level::put(level));

    // If another leader wrote a map first, that map stays.
    write_if(system, vec![Condition::Absent { key }], ops).await.map(drop)
}

/// Returns the operations that enable automatic merges and exempt the initial split keys from them.
fn merging_by_default(split_keys: &[Bytes]) -> impl Iterator<Item = Op<Bytes>> {
    let mut settings = PartitionSettings::default();
    settings.merge = true;
    let (_, put_settings) = Partitioning::default().put_settings(&settings);
    split_keys
        .iter()
        .map(|split_key| put_cut(&key::internal(NamespaceId::DEFAULT, split_key)))
        .chain([put_settings])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_members_than_replicas_share_the_partitions() {
        let members: Vec<_> = (1..=5).map(|id| (NodeId(id), format!("a:{id}"))).collect();
        let split_keys: Vec<Bytes> = vec!["b".into(), "c".into(), "d".into()];
        let on = |replicas| -> Vec<Vec<u64>> {
            let all = founding_partitions(&split_keys, &members, replicas);
            all.iter()
                .map(|descriptor| {
                    descriptor.replicas.iter().map(|replica| replica.node.0).collect()
                })
                .collect()
        };
        assert_eq!(on(3), [[1, 2, 3], [1, 2, 3], [2, 3, 4], [3, 4, 5], [4, 5, 1]]);
        assert_eq!(on(1)[1..], [[1], [2], [3], [4]]);
        assert_eq!(on(7)[4], [4, 5, 1, 2, 3]);
    }
}

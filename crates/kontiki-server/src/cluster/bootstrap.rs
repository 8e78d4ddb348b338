//! Creates the cluster. Every member opens its replica of the system partition once it knows that there is no cluster
//! yet; the first voter initialises the group; its leader writes the map and the nodes in one write, on condition that
//! no cluster exists. However often this is interrupted or repeated, it yields exactly one map.
//!
//! ```text
//!   all members: ask the others (`founding`), open p1 ──> first voter: initialise
//!        ──> leader: if absent(cluster) put cluster, map/*, node/* ──> effect MapChanged on every member ──> reconcile
//! ```

use std::sync::Arc;
use std::time::Duration;

use kontiki_raft::Group;
use kontiki_storage::system;
use kontiki_types::access::{Mode, Rules};
use kontiki_types::partition::initial_partitions;
use kontiki_types::read::ReadData;
use kontiki_types::{
    Bytes, CallError, Condition, Descriptor, Level, NodeId, NodeInfo, Op, PartitionId, Read, ReadLevel, encoding,
};
use tokio::time::sleep;

use crate::base::env::DataDir;
use crate::cluster::replica;
use crate::cluster::system_write::{put_descriptor, put_node, write_if};
use crate::cluster::{founding, level, restored};
use crate::state::system_partition::ClusterRecord;
use crate::state::this_node::ThisNode;

/// Between two attempts to write the first map.
const RETRY_EVERY: Duration = Duration::from_millis(100);
/// Between two attempts to open the first replica.
const OPEN_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// How long one attempt may wait for a majority.
const READ_WITHIN: Duration = Duration::from_secs(2);

/// The partitions of a new cluster. If it has more members than a partition has replicas, each partition is on a part
/// of them, and the system partition on the first ones.
fn founding_partitions(cuts: &[Bytes], members: &[(NodeId, String)], replicas: u32) -> Vec<Descriptor> {
    let nodes: Vec<_> = members.iter().map(|(id, _)| *id).collect();
    let most = (replicas as usize).saturating_sub(1) | (replicas as usize & 1);
    let cut = |descriptor: Descriptor| {
        let on: Vec<_> = descriptor.replicas.iter().map(|replica| replica.node).take(most.max(1)).collect();
        Descriptor::new(descriptor.id, descriptor.range, &on)
    };
    initial_partitions(cuts, &nodes).into_iter().map(cut).collect()
}

/// The cluster that is created, as all its first members were told.
pub(crate) struct Plan {
    /// All of them, this node included.
    pub members: Vec<(NodeId, String)>,
    /// Where the keys are cut.
    pub cuts: Vec<Bytes>,
    /// How many replicas each partition is to have.
    pub replicas: u32,
}

impl Plan {
    /// The system partition. All members must make the same descriptor of it: it follows from their ids and the number
    /// of replicas alone.
    fn system(&self) -> Option<Descriptor> {
        let all = founding_partitions(&[], &self.members, self.replicas);
        all.into_iter().find(|descriptor| descriptor.id == PartitionId::SYSTEM)
    }
}

/// Creates the cluster together with its other first members, or goes on with that; ends when a map is known here.
/// `opens`: whether this directory has had no replica of the system partition yet.
pub(crate) async fn run(this: ThisNode, dir: Arc<dyn DataDir>, plan: Plan, opens: bool) {
    // A member without a vote in the system partition only waits for the cluster's id.
    let system = plan.system().filter(|system| opens && (system.replica_on(this.node()).is_some() || this.is_id_provisional()));
    let mut nodes: Vec<_> =
        plan.members.iter().map(|(id, addr)| NodeInfo { id: *id, addr: addr.clone(), ..NodeInfo::default() }).collect();
    if let Some(system) = system {
        let voters: Vec<_> = system.replicas.iter().map(|replica| replica.node).collect();
        let known = tokio::select! {
            known = founding::is_to_begin(&this, &dir, &plan.members, &voters) => known,
            () = this.stopping().cancelled() => return,
            () = restored::appears(&this, &plan.members) => return restored::give_way(&this, dir.clone()).await,
        };
        let Some(known) = known else { return };
        nodes.iter_mut().for_each(|node| {
            if let Some(known) = known.get(&node.id) {
                *node = NodeInfo { addr: std::mem::take(&mut node.addr), ..known.clone() };
            }
        });
        while replica::open(&this, system.clone()).await.is_err() {
            tokio::select! {
                // What is wrong is noted, and may pass.
                () = sleep(OPEN_AGAIN_AFTER) => {}
                () = this.stopping().cancelled() => return,
            }
        }
    }
    if let Some(own) = nodes.iter_mut().find(|node| node.id == this.node()) {
        *own = NodeInfo { addr: std::mem::take(&mut own.addr), ..this.info() };
    }
    found_cluster(&this, &plan, &nodes).await;
}

/// Writes the first map as soon as this node leads the system partition, unless there is one. Ends when a map is known
/// here.
async fn found_cluster(this: &ThisNode, plan: &Plan, nodes: &[NodeInfo]) {
    if this.replica(PartitionId::SYSTEM).is_none() {
        return;
    }
    let mut map = this.map_copy().subscribe();
    while map.borrow_and_update().partitions.is_empty() {
        // Looked up each time: a replica that a fault of the disk has ended is opened again.
        if let Some(system) = this.replica(PartitionId::SYSTEM).filter(Group::is_leader) {
            match write_first_map(this, &system, plan, nodes).await {
                Ok(()) => tracing::debug!(node = %this.node(), "the cluster has a map"),
                Err(error) => tracing::info!(node = %this.node(), %error, "the first map is not written yet"),
            }
        }
        tokio::select! {
            changed = map.changed() => if changed.is_err() { return },
            // Looks again whether this node leads, and tries a failed write again. A written map is on its way.
            () = sleep(RETRY_EVERY) => {}
            () = this.stopping().cancelled() => return,
        }
    }
}

async fn write_first_map(this: &ThisNode, system: &Group, plan: &Plan, nodes: &[NodeInfo]) -> Result<(), CallError> {
    let key = system::cluster_key();
    let exists = Read::Get { keys: vec![key.clone()] };
    let found = system.read(&ReadLevel::Linearizable, &exists, READ_WITHIN).await?;
    if matches!(&found.data, ReadData::Values(rows) if rows.iter().any(Option::is_some)) {
        return Ok(());
    }
    let identity = this.identity();
    let record = ClusterRecord { id: identity.cluster, name: identity.cluster_name.clone(), replicas: plan.replicas };
    let mut ops = vec![Op::Put { key: key.clone(), value: encoding::encode(&record).into() }];
    ops.extend(founding_partitions(&plan.cuts, &plan.members, plan.replicas).iter().map(put_descriptor));
    ops.extend(nodes.iter().map(put_node));
    let is_closed = this.access().guard.is_some() && this.level().known() >= Level::ACCESS;
    if is_closed {
        ops.push(system::access::put_head(&Rules::empty(Rules::UNWRITTEN + 1, Mode::Closed).head));
    }
    if nodes.len() == 1 && this.level().known() > Level::FIRST {
        // There is no other node to ask.
        ops.push(level::put(this.level().known()));
    } else if is_closed {
        // The members of a closed cluster speak TLS, which came with this level.
        ops.push(level::put(Level::ACCESS));
    }
    // If another leader was first, its map counts.
    write_if(system, vec![Condition::Absent { key }], ops).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_members_than_replicas_share_the_partitions() {
        let members: Vec<_> = (1..=5).map(|id| (NodeId(id), format!("a:{id}"))).collect();
        let cuts: Vec<Bytes> = vec!["b".into(), "c".into(), "d".into()];
        let on = |replicas| -> Vec<Vec<u64>> {
            let all = founding_partitions(&cuts, &members, replicas);
            all.iter().map(|descriptor| descriptor.replicas.iter().map(|replica| replica.node.0).collect()).collect()
        };
        assert_eq!(on(3), [[1, 2, 3], [1, 2, 3], [2, 3, 4], [3, 4, 5], [4, 5, 1]]);
        assert_eq!(on(4), on(3));
        assert_eq!(on(1)[1..], [[1], [2], [3], [4]]);
        assert_eq!(on(7)[4], [4, 5, 1, 2, 3]);
    }
}

//! Removes a damaged node from a partition that has only two voters. A damaged node recovers once
//! it holds no replica, and takes none until then. Two nodes that have each given up some of their
//! replicas would otherwise wait for each other for good.
//!
//! **Invariant:** the leader reads its whole replica first, so no copy is removed in favour of one
//! that cannot be read.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_raft::Group;
use kontiki_storage::machine::Machine;
use kontiki_types::{Bytes, CallError, Descriptor, Fault, ReplicaId, Role};
use tokio::time::Instant;

use super::{LOOK_EVERY, is_damaged, remove};
use crate::state::this_node::ThisNode;
use crate::state::{KnownPeers, MapCopy};

/// How long the usual repair, which keeps two copies throughout, has to add a third replica.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);
const PAGE_BYTES: usize = 1 << 20;

pub(super) async fn run(this: &ThisNode) {
    let mut stuck_since: BTreeMap<_, Instant> = BTreeMap::new();
    loop {
        this.dormancy.pause(LOOK_EVERY).await;
        let mut stuck = if this.fitness.unfit(this.node, &this.peers).is_empty() {
            Vec::new()
        } else {
            this.replicas.all()
        };
        stuck.retain(|group| {
            group.is_leader() && damaged_partner(this, &group.descriptor()).is_some()
        });
        stuck_since
            .retain(|partition, _| stuck.iter().any(|group| group.partition() == *partition));
        for group in stuck {
            // Once the wait has begun, it goes on if one node recovers, because the planner may
            // keep offering replicas to the other.
            if has_two_to_repair(&this.map, &this.peers) {
                stuck_since.entry(group.partition()).or_insert_with(Instant::now);
            }
            if stuck_since
                .get(&group.partition())
                .is_some_and(|since| since.elapsed() >= REPAIR_TIMEOUT)
                && let Err(error) = remove_partner(this, &group).await
            {
                tracing::warn!(
                    partition = %group.partition(),
                    %error,
                    "the replica on the damaged node is not removed yet"
                );
                stuck_since.insert(group.partition(), Instant::now());
            }
        }
    }
}

/// Whether two nodes are damaged that can recover. One that holds the only replica of a partition
/// cannot.
fn has_two_to_repair(map_copy: &MapCopy, peers: &KnownPeers) -> bool {
    let map = map_copy.current();
    let is_sole = |node| {
        map.partitions
            .iter()
            .any(|one| one.replicas.iter().all(|replica| replica.node == node || !replica.votes()))
    };
    map.nodes.iter().filter(|node| is_damaged(peers, node.id) && !is_sole(node.id)).count() >= 2
}

/// Returns the other of two voters if its node is damaged, and no sound node is getting a replica.
fn damaged_partner(this: &ThisNode, descriptor: &Descriptor) -> Option<ReplicaId> {
    let others = || descriptor.replicas.iter().filter(|replica| replica.node != this.node);
    let [partner] = others().filter(|replica| replica.votes()).collect::<Vec<_>>()[..] else {
        return None;
    };
    let are_damaged = others().all(|replica| is_damaged(&this.peers, replica.node));
    (are_damaged && partner.role == Role::Voter && !this.fitness.own().is_damaged)
        .then_some(partner.id)
}

async fn remove_partner(this: &ThisNode, group: &Group) -> Result<(), CallError> {
    let partition = group.partition();
    let mut from = Some(Bytes::new());
    while let Some(at) = from {
        let engine = this
            .replicas
            .engine()
            .ok_or_else(|| CallError::unavailable("this node has stopped"))?;
        let read = move || {
            let export = Machine::export(engine.view(), partition)?;
            export
                .ok_or_else(|| Fault::Invariant(format!("{partition} has no data here")))?
                .digest(&at, b"", PAGE_BYTES)
        };
        from = Some(this.replicas.read_blocking(read).await??.to).filter(|to| !to.is_empty());
    }
    let descriptor = group.descriptor();
    let Some(partner) = damaged_partner(this, &descriptor) else { return Ok(()) };
    tracing::warn!(
        %partition,
        "only this node's replica is sound, so the one on the damaged node is removed and then \
         replaced"
    );
    remove(group, &descriptor, &[partner]).await
}

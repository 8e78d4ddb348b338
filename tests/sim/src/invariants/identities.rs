//! Ids are never reused: a node id belongs to one disk, and a replica id to one replica on one
//! node. A replica that came back empty under its old id could vote a second time in a term
//! (Ongaro's thesis, section 11.7.3).

use std::collections::BTreeMap;

use kontiki_types::{NodeId, PartitionId, ReplicaId, StoreId};

use super::Invariant;
use crate::watch::Seen;

/// The identities seen so far.
#[derive(Default)]
pub(crate) struct Identities {
    stores: BTreeMap<NodeId, StoreId>,
    nodes: BTreeMap<StoreId, NodeId>,
    replicas: BTreeMap<(PartitionId, ReplicaId), NodeId>,
}

impl Invariant for Identities {
    fn name(&self) -> &'static str {
        "identities are used once"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for node in &seen.nodes {
            let Some(store) = node.store else { continue };
            let known = *self.stores.entry(node.node).or_insert(store);
            if known != store {
                let leads = node.groups.iter().any(|group| group.leads && group.voters.len() > 1);
                if leads || !seen.lost.may_go(node.node) {
                    return Err(format!("{} was store {known} and is store {store}", node.node));
                }
                // If an initial member's disk is wiped and it cannot reach the others, it first
                // assumes its old node id. It holds no data then, and later joins under a new node
                // id with the same data directory id.
                continue;
            }

            let known = *self.nodes.entry(store).or_insert(node.node);
            if known != node.node {
                return Err(format!("store {store} was {known} and is {}", node.node));
            }
        }

        for (node, group) in seen.replicas() {
            let known = *self.replicas.entry((group.partition, group.replica)).or_insert(node.node);
            if known != node.node {
                let partition = group.partition;
                let replica = group.replica;
                return Err(format!(
                    "{replica} of {partition} was on {known} and is on {}",
                    node.node
                ));
            }
        }

        Ok(())
    }
}

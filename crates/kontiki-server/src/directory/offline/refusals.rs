//! Predicts which of a cluster's data directories would not serve if their nodes were started
//! together.

use std::collections::BTreeMap;

use kontiki_types::{NodeId, NodeInfo, NodeState, PartitionId, PartitionMap};

use super::Survivor;
use crate::directory::{incarnation, peers};

impl Survivor {
    /// Returns why each node that would refuse to start, or that the others would reject, does not
    /// serve. Blocking.
    #[doc(hidden)]
    pub fn refusals<'a>(all: impl Iterator<Item = &'a Self> + Clone) -> BTreeMap<NodeId, String> {
        let known: Vec<NodeInfo> = all.clone().flat_map(Self::known_nodes).collect();
        all.filter_map(|one| Some((one.identity.node, one.refusal(&known)?))).collect()
    }

    /// Returns the members as this directory's map and its file PEERS have them.
    fn known_nodes(&self) -> Vec<NodeInfo> {
        // Not every node has a replica of the system partition, and `recover` reports one that
        // cannot be read.
        let map: PartitionMap = self
            .replay_committed(PartitionId::SYSTEM)
            .and_then(|system| system.map())
            .unwrap_or_default();
        let mut known = map.nodes;
        // A single node accepts whichever start its own map has.
        if known.iter().all(|node| node.id == self.identity.node || node.state == NodeState::Gone) {
            known.retain(|node| node.id != self.identity.node);
        }

        for (id, (store, incarnation)) in peers::read(self.dir.as_ref(), self.identity.cluster) {
            known.push(NodeInfo { id, store: Some(store), incarnation, ..NodeInfo::default() });
        }
        known
    }

    fn refusal(&self, known: &[NodeInfo]) -> Option<String> {
        let Ok(lineage) = incarnation::last(self.dir.as_ref()) else {
            return Some("its start count is damaged".to_owned());
        };
        if self.policy().is_err() {
            return Some("its access rules are damaged".to_owned());
        }

        let next = lineage.next(0);
        let why = |record: &NodeInfo| {
            if !record.state.is_member() {
                Some("it is no longer a member")
            } else if record.store.is_some_and(|store| store != self.identity.store) {
                Some("the cluster knows it with another data directory")
            } else {
                next.is_older_copy_of(record.incarnation)
                    .then_some("its data directory is an older copy, such as a volume snapshot")
            }
        };
        known
            .iter()
            .filter(|record| record.id == self.identity.node)
            .find_map(why)
            .map(str::to_owned)
    }
}

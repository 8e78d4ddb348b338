//! This node's copy of the partition map, as last read from its replica of the system partition.
//! Before the first read, it holds just the addresses of the founding members. Like every copy of
//! the map it is only a hint, and nodes correct callers that route by a stale map.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use kontiki_raft::{Member, Members, Suspicion};
use kontiki_types::{
    Descriptor, Incarnation, KeyRange, NamespaceId, NodeId, PartitionMap, StoreId,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::directory::peers::Remembered;

/// The node's copy of the map, shared by everything that must find a partition or a node.
#[derive(Default)]
pub(crate) struct MapCopy {
    /// Incremented whenever something suggests that the map is stale and should be fetched from the
    /// other members.
    suspicions: watch::Sender<u64>,
    /// The latest sign that the map is stale, for logging.
    suspected: Mutex<Option<Suspicion>>,
    /// The members' addresses when the cluster was created, followed by their addresses when this
    /// node last ran.
    members: Vec<(NodeId, String)>,
    current: watch::Sender<Arc<PartitionMap>>,
    /// Members that were found at a different address.
    found: Mutex<BTreeMap<NodeId, Found>>,
    /// The address that each member has last announced to this node. It is unverified.
    announced: Mutex<BTreeMap<NodeId, String>>,
    /// The maps received from other members, merged into one.
    heard: watch::Sender<Arc<PartitionMap>>,
    /// The members as this node knew them before its start.
    remembered: OnceLock<Remembered>,
    /// The processes that were found to run on older copies, with their nonces.
    older_copies: Mutex<BTreeSet<(NodeId, u64)>>,
}

/// An override of a member's address.
struct Found {
    /// The member's address in the map.
    listed: String,
    /// The nonce of the member's start in the map. The cluster registers a later start together
    /// with its address.
    nonce: u64,
    actual: String,
}

/// Merges in whatever is newer in `other`. Descriptors are compared by epoch, and nodes by
/// incarnation and by how far their state has advanced towards `Gone`. The higher cluster level
/// wins.
pub(crate) fn merge(map: &mut PartitionMap, other: &PartitionMap) {
    map.learn(&other.partitions);
    map.level = map.level.max(other.level);
    for node in &other.nodes {
        match map.nodes.binary_search_by_key(&node.id, |known| known.id) {
            Ok(at) => {
                let known = &mut map.nodes[at];
                let newer =
                    (node.state, node.incarnation.starts) > (known.state, known.incarnation.starts);
                if newer
                    && node.state >= known.state
                    && node.incarnation.starts >= known.incarnation.starts
                {
                    *known = node.clone();
                }
            }
            Err(at) => map.nodes.insert(at, node.clone()),
        }
    }
}

/// Returns whether the map has a pinned partition for a namespace.
pub(crate) fn holds_pinned(map: &PartitionMap, id: NamespaceId) -> bool {
    map.lookup(&KeyRange::namespace(id).start).is_some_and(Descriptor::is_pinned)
}

impl MapCopy {
    /// Creates an empty map with the initial member addresses.
    pub(crate) fn new(members: Vec<(NodeId, String)>) -> Self {
        Self { members, ..Self::default() }
    }

    /// Adds more initial member addresses.
    pub(crate) fn with(mut self, more: &[(NodeId, String)]) -> Self {
        self.members.extend(
            more.iter()
                .filter(|member| !self.members.contains(member))
                .cloned()
                .collect::<Vec<_>>(),
        );
        self
    }

    /// Sets what this node knew before its start. Call it before any replica is opened.
    pub(crate) fn remember(&self, peers: Remembered) {
        self.remembered.get_or_init(|| peers);
    }

    /// Returns a member's incarnation as this node knew it before its start.
    pub(crate) fn remembered(&self, node: NodeId) -> Option<Incarnation> {
        Some(self.remembered.get()?.get(&node)?.1)
    }

    /// Notes the processes that were `found` to run on older copies, and returns whether a map
    /// lists any that were ever found.
    pub(crate) fn lists_older_copy(&self, told: &PartitionMap, found: Vec<(NodeId, u64)>) -> bool {
        let mut all = self.older_copies.lock();
        all.extend(found);
        told.nodes
            .iter()
            .any(|node| node.state.is_member() && all.contains(&(node.id, node.incarnation.nonce)))
    }

    /// Returns the map. It is empty until the cluster has been created and this node has received
    /// its map.
    pub(crate) fn current(&self) -> Arc<PartitionMap> {
        self.current.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<PartitionMap>> {
        self.current.subscribe()
    }

    /// Replaces the map with a newer one. Returns whether it changed.
    pub(crate) fn publish(&self, mut map: PartitionMap) -> bool {
        self.correct(&mut map);
        self.current.send_if_modified(|current| {
            let differs = **current != map;
            if differs {
                *current = Arc::new(map);
            }
            differs
        })
    }

    /// Overrides a member's address in the map with `addr`, until a newer map lists another address
    /// or start of that member. Returns whether the override changed anything.
    pub(crate) fn note_found(&self, node: NodeId, addr: &str) -> bool {
        self.current.send_if_modified(|current| {
            let Some(known) = current.node(node).filter(|known| known.addr != addr) else {
                return false;
            };
            let mut found = self.found.lock();
            let listed =
                found.remove(&node).map_or_else(|| known.addr.clone(), |earlier| earlier.listed);
            found.insert(
                node,
                Found { listed, nonce: known.incarnation.nonce, actual: addr.to_owned() },
            );
            drop(found);

            let moved = Arc::make_mut(current).nodes.iter_mut().filter(|known| known.id == node);
            moved.for_each(|known| addr.clone_into(&mut known.addr));
            true
        })
    }

    /// Notes the address that a member has announced. Unknown stores are ignored.
    pub(crate) fn note_announced(&self, store: StoreId, addr: &str) {
        if let Some(member) = self.current().nodes.iter().find(|node| node.store == Some(store)) {
            self.announced.lock().insert(member.id, addr.to_owned());
        }
    }

    /// Returns where else a member may be: at the address that it has announced, or at the one that
    /// an override hides.
    pub(crate) fn other_addrs(&self, node: NodeId) -> Vec<String> {
        let announced = self.announced.lock().get(&node).cloned();
        let hidden = self.found.lock().get(&node).map(|found| found.listed.clone());
        announced.into_iter().chain(hidden).collect()
    }

    /// Applies the address overrides to `map`. An override is dropped if the map has received a
    /// different address or start since.
    fn correct(&self, map: &mut PartitionMap) {
        self.found.lock().retain(|id, Found { listed, nonce, actual }| {
            let known = map
                .nodes
                .iter_mut()
                .find(|node| node.id == *id && node.incarnation.nonce == *nonce);
            let known = known.filter(|node| node.addr == *listed || node.addr == *actual);
            known.map(|node| node.addr.clone_from(actual)).is_some()
        });
    }

    /// Merges a map received from another member into `heard`.
    pub(crate) fn hear(&self, told: &PartitionMap) {
        self.heard.send_if_modified(|heard| {
            let mut newer = PartitionMap::clone(heard);
            merge(&mut newer, told);
            let differs = **heard != newer;
            *heard = Arc::new(newer);
            differs
        });
    }

    /// Subscribes to the merged maps received from other members.
    pub(crate) fn heard(&self) -> watch::Receiver<Arc<PartitionMap>> {
        self.heard.subscribe()
    }

    pub(crate) fn addr(&self, node: NodeId) -> Option<String> {
        let current = self.current.borrow();
        let known = current.node(node).map(|info| info.addr.clone());
        known.or_else(|| {
            self.members.iter().find(|(id, _)| *id == node).map(|(_, addr)| addr.clone())
        })
    }

    /// Returns the known addresses of the other nodes.
    pub(crate) fn others(&self, own: NodeId) -> Vec<String> {
        let current = self.current.borrow().clone();
        let known = current
            .nodes
            .iter()
            .filter(|info| info.state.is_member())
            .map(|info| (info.id, info.addr.clone()));
        let members = self.members.iter().filter(|(id, _)| current.node(*id).is_none()).cloned();
        known.chain(members).filter(|(id, _)| *id != own).map(|(_, addr)| addr).collect()
    }

    /// Subscribes to suspicions, which are signs that the map is stale and should be fetched from
    /// other members. For example, the cluster mistakes this node for another, or expects a replica
    /// that this node does not hold. Any process can send a message, so a suspicion proves nothing.
    pub(crate) fn suspicions(&self) -> watch::Receiver<u64> {
        self.suspicions.subscribe()
    }
}

impl Members for MapCopy {
    fn member(&self, node: NodeId) -> Option<Member> {
        let current = self.current.borrow();
        let listed = current.node(node).map(|info| Member {
            store: info.store,
            incarnation: info.incarnation,
            state: info.state,
        });
        match self.remembered.get().and_then(|peers| peers.get(&node)) {
            Some((store, start))
                if listed
                    .as_ref()
                    .is_none_or(|listed| listed.incarnation.starts <= start.starts) =>
            {
                Some(Member {
                    store: Some(*store),
                    incarnation: *start,
                    ..listed.unwrap_or_default()
                })
            }
            _ => listed,
        }
    }

    fn suspect(&self, suspicion: Suspicion) {
        let mut suspected = self.suspected.lock();
        if suspected.as_ref() != Some(&suspicion) {
            match &suspicion {
                Suspicion::Misfit { by, why } => {
                    tracing::warn!(
                        %by,
                        why,
                        "a peer does not recognise this node's identity; checking with the other \
                         members"
                    )
                }
                Suspicion::UnknownReplica { partition } => {
                    tracing::debug!(
                        %partition,
                        "a peer expects a replica that this node does not hold; checking with the \
                         other members"
                    );
                }
            }
            *suspected = Some(suspicion);
        }
        self.suspicions.send_modify(|count| *count += 1);
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::NodeInfo;

    use super::*;

    #[test]
    fn a_registered_node_outranks_the_member_list_and_the_same_map_is_no_news() {
        let copy = MapCopy::new(vec![(NodeId(1), "a:1".into()), (NodeId(2), "b:1".into())]);
        assert_eq!((copy.addr(NodeId(1)).as_deref(), copy.member(NodeId(1))), (Some("a:1"), None));
        let moved = NodeInfo {
            id: NodeId(1),
            store: Some(StoreId([7; 16])),
            addr: "c:1".into(),
            ..NodeInfo::default()
        };
        let map = PartitionMap::new(vec![], vec![moved]);
        assert!(copy.publish(map.clone()) && !copy.publish(map));
        assert_eq!(
            (
                copy.addr(NodeId(1)).as_deref(),
                copy.member(NodeId(1)).and_then(|member| member.store)
            ),
            (Some("c:1"), Some(StoreId([7; 16])))
        );
        assert_eq!((copy.addr(NodeId(2)).as_deref(), copy.addr(NodeId(3))), (Some("b:1"), None));
    }

    #[test]
    fn a_member_that_is_found_elsewhere_is_there_until_the_map_has_moved_it() {
        let copy = MapCopy::new(vec![]);
        let at = |addr: &str| {
            PartitionMap::new(
                vec![],
                vec![NodeInfo { id: NodeId(1), addr: addr.into(), ..NodeInfo::default() }],
            )
        };
        let addr = || copy.addr(NodeId(1)).expect("known");
        assert!(copy.publish(at("old:1")) && copy.note_found(NodeId(1), "new:1"));
        assert_eq!(addr(), "new:1");
        assert!(
            !copy.publish(at("old:1"))
                && !copy.note_found(NodeId(1), "new:1")
                && !copy.note_found(NodeId(2), "new:2")
        );
        assert_eq!(addr(), "new:1", "the map is read again and again");
        assert!(!copy.publish(at("new:1")), "it has heard of it");
        assert!(copy.publish(at("newer:1")));
        assert_eq!(addr(), "newer:1");
        assert!(copy.publish(at("old:1")), "it has moved back");
        assert_eq!(addr(), "old:1");

        assert!(copy.note_found(NodeId(1), "new:1") && copy.note_found(NodeId(1), "newer:1"));
        assert!(!copy.publish(at("old:1")), "the second override holds too");
        let mut restarted = at("old:1");
        restarted.nodes[0].incarnation.nonce = 7;
        assert!(copy.publish(restarted));
        assert_eq!(addr(), "old:1", "a later start was registered there");
    }
}

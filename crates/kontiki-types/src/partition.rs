//! Partitions and the partition map. A partition is a half-open range of internal keys, replicated
//! by one Raft group.
//!
//! The authoritative descriptor of a partition is in its own state machine. The map in the system
//! partition is a copy, as is every map that a node or client holds, so maps are only hints. A
//! replica answers a request that was routed by an outdated map with `StaleEpoch` and the correct
//! descriptor.

mod zones;

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::address;
use crate::id::{NodeId, PartitionId, ReplicaId, StoreId};
use crate::key::{self, KeyRange};
use crate::level::Level;
pub use crate::version::ClockKind;

/// The version of a partition's membership and range. `conf` grows with membership changes,
/// `bounds` with splits and merges.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[doc(alias = "RegionEpoch")]
pub struct Epoch {
    /// The membership epoch, which grows with each membership change.
    pub conf: u64,
    /// The range epoch, which grows with each change of the partition's range.
    pub bounds: u64,
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.conf, self.bounds)
    }
}

/// The destination of a request: a partition, and its epoch as the sender knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Route {
    /// The partition.
    pub partition: PartitionId,
    /// The epoch of the descriptor that was used.
    pub epoch: Epoch,
}

/// The role of a replica in its Raft group. The descriptor states the desired roles. The
/// partition's leader changes the Raft membership step by step until it matches them, and then
/// writes a descriptor with no joining or leaving replicas.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Role {
    /// A learner that is catching up, to become a voter.
    Joining,
    /// A voting member.
    #[default]
    Voter,
    /// A replica that still votes, but is removed as soon as the joining replicas have caught up.
    Leaving,
    /// A copy beside a partition's only voter. It receives the log, but does not vote, because two
    /// voters would stop when either fails.
    Learner,
}

/// One node's copy of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Replica {
    /// The replica's id within its Raft group. It is never reused.
    pub id: ReplicaId,
    /// The node that holds it.
    pub node: NodeId,
    /// Its role.
    pub role: Role,
}

impl Replica {
    /// Returns whether the replica votes, which is true of voters and of leaving replicas.
    pub fn votes(&self) -> bool {
        matches!(self.role, Role::Voter | Role::Leaving)
    }
}

/// A partition: its key range and its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(alias = "region", alias = "shard")]
pub struct Descriptor {
    /// The id of the partition and of its Raft group.
    pub id: PartitionId,
    /// The internal keys it holds.
    pub range: KeyRange,
    /// The version of this descriptor.
    pub epoch: Epoch,
    /// How the partition assigns versions to its writes.
    pub clock: ClockKind,
    /// Its replicas. The first voter is the preferred leader when a group is new.
    pub replicas: Vec<Replica>,
    /// The id that the next replica gets.
    pub next_replica: ReplicaId,
}

impl Descriptor {
    /// A new partition with one voter on each of `nodes`, replica ids from 1.
    pub fn new(id: PartitionId, range: KeyRange, nodes: &[NodeId]) -> Self {
        let replicas = (1..)
            .zip(nodes)
            .map(|(id, node)| Replica { id: ReplicaId(id), node: *node, role: Role::Voter })
            .collect();
        let epoch = Epoch { conf: 1, bounds: 1 };
        Self {
            id,
            range,
            epoch,
            clock: ClockKind::Hybrid,
            replicas,
            next_replica: ReplicaId(nodes.len() as u64 + 1),
        }
    }

    /// Returns the route to this partition at the descriptor's epoch.
    pub fn route(&self) -> Route {
        Route { partition: self.id, epoch: self.epoch }
    }

    /// The replica on `node`, if any.
    pub fn replica_on(&self, node: NodeId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.node == node)
    }

    /// Whether replicas are joining or leaving. A partition has one such change at a time.
    pub fn is_changing(&self) -> bool {
        self.replicas.iter().any(|replica| matches!(replica.role, Role::Joining | Role::Leaving))
    }

    /// Returns the replicas that vote.
    pub fn voters(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| replica.votes())
    }

    /// Returns the replica that is not meant to vote, if there is one.
    pub fn learner(&self) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.role == Role::Learner)
    }

    /// Whether the partition holds a pinned (etcd-compatible) namespace.
    pub fn is_pinned(&self) -> bool {
        self.clock == ClockKind::Counter
    }

    /// The node that holds a replica.
    pub fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.replicas.iter().find(|r| r.id == replica).map(|r| r.node)
    }
}

/// Identifies one start of a node. Before anything else, a starting node increments the start count
/// in its data directory. The cluster remembers the newest count, so it can detect an older copy of
/// the directory. A running node also increments its count periodically, keeping the same nonce, so
/// that a copy taken while it was running is detected too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Incarnation {
    /// The start count, or 0 if unknown. It grows with each start, and periodically while the node
    /// runs.
    pub starts: u64,
    /// A random number chosen at startup. It distinguishes nodes that were started on two copies of
    /// one directory.
    pub nonce: u64,
}

impl Incarnation {
    /// An unknown incarnation.
    pub const UNKNOWN: Self = Self { starts: 0, nonce: 0 };

    /// Returns whether a node that reports `self` runs on an older copy of the directory registered
    /// as `known`. Returns false if either incarnation is unknown.
    pub fn is_older_copy_of(self, known: Self) -> bool {
        self.starts > 0 && self.nonce != known.nonce && self.starts <= known.starts
    }
}

/// The membership state of a node.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum NodeState {
    /// It is a full member.
    #[default]
    Active,
    /// It is being decommissioned: it serves its replicas until they have moved to other nodes, and
    /// gets no new ones.
    Leaving,
    /// It will not come back: an operator removed it, or its disk was replaced. Its replicas are
    /// rebuilt on other nodes, and members ignore its messages.
    Lost,
    /// It holds no replica, and members ignore its messages. The entry is kept, so that its id is
    /// never reused.
    Gone,
}

impl NodeState {
    /// Whether the node is a member: other nodes accept its messages.
    pub fn is_member(self) -> bool {
        matches!(self, Self::Active | Self::Leaving)
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Leaving => "leaving",
            Self::Lost => "lost",
            Self::Gone => "gone",
        })
    }
}

/// A current or former member of the cluster: its address, zone and state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Its id.
    pub id: NodeId,
    /// The id of its data directory; `None` until the node has registered itself.
    pub store: Option<StoreId>,
    /// Where it serves gRPC to clients and peers: `host:port`.
    pub addr: String,
    /// Its failure domain, such as a rack or data centre, or empty if it has none. The replicas of
    /// a partition are spread over zones where possible.
    pub zone: String,
    /// The incarnation of its most recent start.
    pub incarnation: Incarnation,
    /// Its membership state.
    pub state: NodeState,
}

/// The cluster's partitions, nodes and level. Nodes and clients keep copies, which may lag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionMap {
    /// The descriptors, sorted by range start. Once the cluster is created, their ranges cover
    /// every key exactly once.
    pub partitions: Vec<Descriptor>,
    /// The nodes, sorted by id.
    pub nodes: Vec<NodeInfo>,
    /// The cluster level.
    pub level: Level,
}

impl PartitionMap {
    /// Builds the map of a cluster at cluster level 1. The partitions and nodes may be in any
    /// order.
    pub fn new(mut partitions: Vec<Descriptor>, mut nodes: Vec<NodeInfo>) -> Self {
        partitions.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        nodes.sort_by_key(|node| node.id);
        Self { partitions, nodes, level: Level::FIRST }
    }

    /// The partition that holds an internal key. O(log n).
    pub fn lookup(&self, key: &[u8]) -> Option<&Descriptor> {
        self.index_of(key).map(|at| &self.partitions[at])
    }

    /// The index of the partition that holds an internal key. O(log n).
    pub fn index_of(&self, key: &[u8]) -> Option<usize> {
        let after =
            self.partitions.partition_point(|descriptor| descriptor.range.start.as_ref() <= key);
        let at = after.checked_sub(1)?;
        self.partitions[at].range.contains(key).then_some(at)
    }

    /// The partitions that hold some key of `range`, in key order.
    pub fn overlapping<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl DoubleEndedIterator<Item = &'a Descriptor> {
        self.partitions.iter().filter(move |descriptor| descriptor.range.overlaps(range))
    }

    /// The descriptor with this id. O(n).
    pub fn get(&self, id: PartitionId) -> Option<&Descriptor> {
        self.partitions.iter().find(|descriptor| descriptor.id == id)
    }

    /// The node with this id.
    pub fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        let at = self.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        self.nodes.get(at)
    }

    /// Returns the member at an address, however the address is spelled. If there is no such
    /// member, returns the newest former member that had the address.
    pub fn node_at(&self, addr: &str) -> Option<&NodeInfo> {
        let addr = address::canonical(addr);
        let there = self.nodes.iter().filter(|node| address::canonical(&node.addr) == addr);
        there.max_by_key(|node| (node.state.is_member(), node.id))
    }

    /// The id of the next node to join.
    pub fn next_node(&self) -> NodeId {
        NodeId(self.nodes.last().map_or(0, |node| node.id.0) + 1)
    }

    /// Whether the ranges cover all keys, each once.
    pub fn tiles(&self) -> bool {
        let meet = |pair: &[Descriptor]| {
            !pair[0].range.end.is_empty() && pair[0].range.end == pair[1].range.start
        };
        let (Some(first), Some(last)) = (self.partitions.first(), self.partitions.last()) else {
            return false;
        };
        first.range.start.is_empty()
            && last.range.end.is_empty()
            && self.partitions.windows(2).all(meet)
    }

    /// Returns whether a descriptor is newer than the map's entry for the same partition, and than
    /// all entries that overlap its range. This relies on an invariant: for any key, the range
    /// epoch of the partition that holds it never decreases.
    pub fn is_news(&self, descriptor: &Descriptor) -> bool {
        // Most descriptors are already known, and this lookup finds them without a linear search.
        if self
            .lookup(&descriptor.range.start)
            .is_some_and(|known| known.id == descriptor.id && known.epoch >= descriptor.epoch)
        {
            return false;
        }
        let is_older = |other: &Descriptor| {
            other.id == descriptor.id || other.epoch.bounds < descriptor.epoch.bounds
        };
        self.get(descriptor.id).is_none_or(|known| known.epoch < descriptor.epoch)
            && self.overlapping(&descriptor.range).all(is_older)
    }

    /// Adds the descriptors that are newer than the map's, and removes the entries that they
    /// overlap. Returns whether the map changed.
    pub fn learn(&mut self, newer: &[Descriptor]) -> bool {
        let mut changed = false;
        for descriptor in newer {
            // A change of replicas keeps the range, and needs no linear search.
            let known = self.index_of(&descriptor.range.start).map(|at| &mut self.partitions[at]);
            if let Some(known) =
                known.filter(|known| known.id == descriptor.id && known.range == descriptor.range)
            {
                if known.epoch < descriptor.epoch {
                    known.clone_from(descriptor);
                    changed = true;
                }
                continue;
            }
            if !self.is_news(descriptor) {
                continue;
            }
            self.partitions.retain(|known| {
                known.id != descriptor.id && !known.range.overlaps(&descriptor.range)
            });
            self.partitions.push(descriptor.clone());
            changed = true;
        }
        if changed {
            self.partitions.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        }
        changed
    }
}

/// Returns the partitions of a new cluster. The default namespace is split at `boundaries` (sorted,
/// distinct user keys) into partitions 2, 3, ... in key order, and the last extends to the end of
/// the key space. The system partition (id 1) holds all keys below that namespace, so together they
/// cover the whole key space. The order of `nodes` rotates from partition to partition to spread
/// the preferred leaders.
pub fn initial_partitions(boundaries: &[Bytes], nodes: &[NodeId]) -> Vec<Descriptor> {
    let user_space = KeyRange::namespace(crate::id::NamespaceId::DEFAULT);
    let system = Descriptor::new(
        PartitionId::SYSTEM,
        KeyRange::new(Bytes::new(), user_space.start.clone()),
        nodes,
    );
    let mut edges = vec![user_space.start.clone()];
    edges.extend(
        boundaries.iter().map(|boundary| key::internal(crate::id::NamespaceId::DEFAULT, boundary)),
    );
    edges.push(Bytes::new());
    let users = edges.windows(2).zip(0..).map(|(pair, at)| {
        let mut order = nodes.to_vec();
        order.rotate_left(at % nodes.len().max(1));
        Descriptor::new(
            PartitionId(at as u64 + 2),
            KeyRange::new(pair[0].clone(), pair[1].clone()),
            &order,
        )
    });
    std::iter::once(system).chain(users).collect()
}

/// Returns split keys that divide the key space into `count` even parts by the first two bytes, up
/// to 65,536 parts.
pub fn even_boundaries(count: u32) -> Vec<Bytes> {
    let count = count.clamp(1, 1 << 16);
    (1..count)
        .map(|part| {
            let at = (u64::from(part) * (1 << 16)) / u64::from(count);
            let split_key = (at as u16).to_be_bytes();
            if split_key[1] == 0 {
                Bytes::copy_from_slice(&split_key[..1])
            } else {
                Bytes::copy_from_slice(&split_key)
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NamespaceId;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    #[test]
    fn initial_partitions_tile_all_keys_and_spread_leaders() {
        let map = PartitionMap::new(initial_partitions(&even_boundaries(4), &NODES), vec![]);
        assert_eq!(map.partitions.len(), 5);
        assert!(map.partitions[0].range.start.is_empty());
        for pair in map.partitions.windows(2) {
            assert_eq!(pair[0].range.end, pair[1].range.start);
        }
        assert!(map.partitions[4].range.end.is_empty());
        let preferred: Vec<_> = map.partitions[1..].iter().map(|d| d.replicas[0].node.0).collect();
        assert_eq!(preferred, [1, 2, 3, 1]);
        assert_eq!(
            map.lookup(&key::internal(NamespaceId::SYSTEM, b"map")).map(|d| d.id),
            Some(PartitionId::SYSTEM)
        );
        assert_eq!(
            map.lookup(&key::internal(NamespaceId::DEFAULT, b"\x40")).map(|d| d.id),
            Some(PartitionId(3))
        );
        assert_eq!(
            map.lookup(&key::internal(NamespaceId(9), b"zz")).map(|d| d.id),
            Some(PartitionId(5))
        );
    }

    #[test]
    fn learning_a_split_replaces_the_parent_and_old_news_changes_nothing() {
        let mut map = PartitionMap::new(initial_partitions(&[], &NODES), vec![]);
        let old = map.get(PartitionId(2)).cloned().expect("partition 2 exists");
        let middle = key::internal(NamespaceId::DEFAULT, b"m");
        let mut left = old.clone();
        left.range.end = middle.clone();
        left.epoch.bounds += 1;
        let mut right = Descriptor::new(
            PartitionId(3),
            KeyRange::new(middle.clone(), old.range.end.clone()),
            &NODES,
        );
        right.epoch.bounds = left.epoch.bounds;
        assert!(map.learn(&[left.clone(), right.clone()]));
        assert_eq!(map.lookup(&middle).map(|d| d.id), Some(PartitionId(3)));
        assert_eq!(map.partitions.len(), 3);
        assert!(!map.learn(&[old]));
        assert_eq!(map.get(PartitionId(2)), Some(&left));
        assert!(map.tiles());
        assert!(map.learn(&[crate::reshape::merged(&left, &right)]));
        assert!(
            !map.learn(&[right]),
            "a partition that was merged away does not drive out its heir"
        );
        assert!(map.tiles());
        assert!(!PartitionMap::new(vec![map.partitions[0].clone(), left], vec![]).tiles());
    }

    #[test]
    fn an_address_names_its_member_or_else_the_newest_former_member() {
        let states = [NodeState::Gone, NodeState::Leaving, NodeState::Lost];
        let node = |(id, state): (NodeId, NodeState)| NodeInfo {
            id,
            state,
            addr: "db:1".to_owned(),
            ..NodeInfo::default()
        };
        let mut map = PartitionMap::new(vec![], NODES.into_iter().zip(states).map(node).collect());
        assert_eq!(map.node_at("DB.:1").map(|node| node.id), Some(NodeId(2)));
        map.nodes[1].state = NodeState::Gone;
        assert_eq!(map.node_at("db:1").map(|node| node.id), Some(NodeId(3)));
        assert_eq!(map.node_at("db:2"), None);
    }

    #[test]
    fn an_older_copy_is_told_from_a_restart() {
        let known = Incarnation { starts: 3, nonce: 7 };
        let is_older = |starts, nonce| Incarnation { starts, nonce }.is_older_copy_of(known);
        assert!(!is_older(3, 7) && !is_older(4, 1) && !is_older(0, 0));
        assert!(is_older(2, 8) && is_older(3, 8));
        assert!(!is_older(2, 7), "the same start, which has been counted on");
        assert!(!Incarnation { starts: 1, nonce: 1 }.is_older_copy_of(Incarnation::UNKNOWN));
    }

    #[test]
    fn even_boundaries_are_sorted_and_distinct() {
        for count in [1, 2, 3, 16, 100, 256, 1000] {
            let edges = even_boundaries(count);
            assert_eq!(edges.len(), count as usize - 1);
            assert!(edges.windows(2).all(|pair| pair[0] < pair[1]));
        }
    }
}

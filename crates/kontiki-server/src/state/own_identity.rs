//! Who is this node: in which cluster, at which address, and which start of which data directory?
//!
//! The answer is fixed at the start, with three exceptions. A new cluster replaces its provisional
//! id once. The watchdog raises the incarnation's start counter. A sole node adopts the start that
//! its own map has registered.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use kontiki_storage::machine::Machine;
use kontiki_types::{
    ClusterId, ClusterLevel, Incarnation, Level, Lineage, NodeId, NodeInfo, NodeState, PartitionId,
    PartitionMap, Reject,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::directory::cluster_ids::is_derived;
use crate::directory::identity::Identity;
use crate::state::{MapCopy, Replicas};

/// The start count of a directory that has been in use for ten minutes. It rises every 20 seconds.
const JUST_JOINED_STARTS_MAX: u64 = 30;

/// What a node knows about itself when it starts.
pub(crate) struct Start {
    /// The address at which others reach the node.
    pub addr: String,
    /// The address to which its gRPC port is bound.
    pub listening: String,
    /// Whether the data directory had no log before this start, so that it cannot be a copy of a
    /// member's.
    pub is_new: bool,
    /// The node's failure domain.
    pub zone: String,
    /// The node's current incarnation (start), and the earlier starts that led to it.
    pub lineage: Lineage,
    pub version: &'static str,
    pub at: Instant,
}

/// The identity of the running node.
pub(crate) struct OwnIdentity {
    pub start: Start,
    pub level: ClusterLevel,
    /// Set once `level` has reached the floor.
    at_floor: CancellationToken,
    identity: Identity,
    /// The node's identity with the cluster's final, unique id, if the node has learned that id
    /// since it started.
    founded: OnceLock<Identity>,
    /// The current value of the incarnation's start counter.
    counted: AtomicU64,
    /// A registered start that is this directory's own, although the lineage lacks it.
    adopted_start: OnceLock<Incarnation>,
    map: Arc<MapCopy>,
    replicas: Arc<Replicas>,
}

impl OwnIdentity {
    pub(crate) fn new(
        identity: Identity,
        start: Start,
        level: ClusterLevel,
        map: Arc<MapCopy>,
        replicas: Arc<Replicas>,
    ) -> Self {
        let counted = AtomicU64::new(start.lineage.newest().starts);
        let at_floor = CancellationToken::new();
        let own = Self {
            start,
            identity,
            founded: OnceLock::new(),
            counted,
            adopted_start: OnceLock::new(),
            level,
            at_floor,
            map,
            replicas,
        };
        own.raise_level(own.level.now());
        own
    }

    /// Starts using a level that the cluster has reached, and that the data directory records.
    pub(crate) fn raise_level(&self, to: Level) {
        self.level.raise(to);
        if to >= Level::OLDEST {
            self.at_floor.cancel();
        }
    }

    /// Waits until this node uses the floor, or a higher level.
    pub(crate) async fn floor_reached(&self) {
        self.at_floor.cancelled().await;
    }

    pub(crate) fn node(&self) -> NodeId {
        self.identity.node
    }

    /// The cluster and node that the data directory belongs to.
    pub(crate) fn identity(&self) -> &Identity {
        self.founded.get().unwrap_or(&self.identity)
    }

    /// Returns whether this node has joined its cluster at this start, or had run only briefly
    /// before it.
    pub(crate) fn has_just_joined(&self) -> bool {
        self.identity.joined && self.start.lineage.newest().starts <= JUST_JOINED_STARTS_MAX
    }

    /// Returns whether the cluster's id may still change. The id may change as long as it is the
    /// one derived from the options, and this node has neither stored nor received anything under
    /// that id.
    pub(crate) fn is_id_provisional(&self) -> bool {
        is_derived(self.identity().cluster)
            && self.level.now() == Level::FIRST
            && self.map.current().partitions.is_empty()
            && self.map.heard().borrow().partitions.is_empty()
            && self.replicas.all().is_empty()
            && self.replicas.broken_partitions().is_empty()
    }

    /// Switches to the cluster's unique id, which must already be stored in the directory.
    pub(crate) fn note_founded(&self, identity: Identity) {
        if let Some(groups) = self.replicas.groups() {
            groups.adopt_cluster(identity.cluster);
        }
        self.founded.get_or_init(|| identity);
    }

    /// Rejects a call addressed to another cluster.
    pub(crate) fn check_cluster(&self, asked: Option<ClusterId>) -> Result<(), Reject> {
        let here = self.identity().cluster;
        match asked {
            Some(asked) if asked != here => Err(Reject::OtherCluster { asked, here }),
            _ => Ok(()),
        }
    }

    /// Returns this node's entry as it should appear in the map.
    pub(crate) fn info(&self) -> NodeInfo {
        NodeInfo {
            id: self.node(),
            store: Some(self.identity().store),
            addr: self.start.addr.clone(),
            zone: self.start.zone.clone(),
            incarnation: self.incarnation(),
            state: self
                .map
                .current()
                .node(self.node())
                .map(|known| known.state)
                .unwrap_or_default(),
        }
    }

    /// Returns the address at which callers would look for this node, if the map lists the node.
    pub(crate) fn listed_addr<'a>(&'a self, map: &'a PartitionMap) -> Option<&'a str> {
        let listed = map.node(self.node())?;
        Some(if self.is_sole_node(map) { &self.start.addr } else { &listed.addr })
    }

    pub(super) fn is_sole_node(&self, map: &PartitionMap) -> bool {
        map.nodes.iter().all(|node| node.id == self.node() || node.state == NodeState::Gone)
    }

    pub(crate) fn incarnation(&self) -> Incarnation {
        Incarnation { starts: self.counted.load(Ordering::Relaxed), ..self.start.lineage.newest() }
    }

    /// Records the new value of the incarnation's start counter.
    pub(crate) fn note_counted(&self, now: Incarnation) {
        self.counted.store(now.starts, Ordering::Relaxed);
    }

    /// Whether this data directory is an older copy of the directory that the cluster has
    /// registered with incarnation `known`.
    pub(crate) fn is_older_copy_of(&self, known: Incarnation) -> bool {
        self.adopted_start.get() != Some(&known) && self.start.lineage.is_older_copy_of(known)
    }

    /// Accepts the registered start as an earlier start of this directory, if this node is the only
    /// member and the only replica of the system partition. The record is then part of the same
    /// directory, which cannot be older than itself.
    pub(crate) fn adopt_start_if_alone(&self, map: &PartitionMap) {
        let Some(known) =
            map.node(self.node()).filter(|known| self.is_older_copy_of(known.incarnation))
        else {
            return;
        };
        let is_sole_replica =
            self.replicas.get(PartitionId::SYSTEM).is_some_and(|system| system.is_sole_replica());
        if is_sole_replica && self.is_sole_node(map) {
            self.adopted_start.get_or_init(|| known.incarnation);
        }
    }

    /// Returns the earlier starts that led to this incarnation, which are complete only from the
    /// floor on. A node that has adopted a start reports none, so this incarnation is registered
    /// once the watchdog has raised its count above that start's.
    pub(super) fn earlier_starts(&self) -> Vec<Incarnation> {
        if !self.level.allows(Level::OLDEST) || self.adopted_start.get().is_some() {
            return Vec::new();
        }
        let newest = self.incarnation().nonce;
        self.start.lineage.starts().filter(|start| start.nonce != newest).collect()
    }

    /// Returns whether this directory belongs to a founding member and has never held a replica,
    /// while the cluster lists that member with another data directory. This directory has then
    /// cast no votes and acknowledged nothing, and can be given a different node id. Blocking.
    pub(crate) fn is_new_after_all(&self) -> bool {
        let identity = self.identity();
        let map = self.map.current();
        let Some((groups, engine)) = self.replicas.groups().zip(self.replicas.engine()) else {
            return false;
        };
        let Some(known) = map.node(identity.node) else { return false };
        let holds_nothing = Machine::list(engine.as_ref()).is_ok_and(|held| held.is_empty());
        let held_nothing =
            holds_nothing && matches!(groups.was_removed(PartitionId::SYSTEM), Ok(false));
        held_nothing && !identity.joined && known.store != Some(identity.store)
    }
}

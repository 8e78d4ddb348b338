//! Which nodes have a full disk or damaged data files. Such a node still votes, but should lead nothing. Each node reports its
//! own condition in its responses to pings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use kontiki_types::NodeId;
use parking_lot::Mutex;

/// The condition of one node's storage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// The free space is below the reserve.
    pub is_full: bool,
    /// A data file has failed its checksum.
    pub is_damaged: bool,
}

impl Condition {
    pub(crate) fn is_fit(self) -> bool {
        !self.is_full && !self.is_damaged
    }
}

/// The conditions of this node and of its peers.
#[derive(Default)]
pub(crate) struct Fitness {
    is_full: AtomicBool,
    is_damaged: AtomicBool,
    is_peer_full: AtomicBool,
    /// The peers that answered their last ping.
    peers: Mutex<BTreeMap<NodeId, Condition>>,
}

impl Fitness {
    pub(crate) fn own(&self) -> Condition {
        Condition { is_full: self.is_full.load(Relaxed), is_damaged: self.is_damaged.load(Relaxed) }
    }

    pub(crate) fn note_full(&self, is_full: bool) {
        self.is_full.store(is_full, Relaxed);
    }

    pub(crate) fn note_damaged(&self, is_damaged: bool) {
        self.is_damaged.store(is_damaged, Relaxed);
    }

    /// Returns a peer's condition, or `None` if it does not respond.
    pub(crate) fn of_peer(&self, peer: NodeId) -> Option<Condition> {
        self.peers.lock().get(&peer).copied()
    }

    pub(crate) fn note_peers(&self, peers: BTreeMap<NodeId, Condition>) {
        self.is_peer_full.store(peers.values().any(|peer| peer.is_full), Relaxed);
        *self.peers.lock() = peers;
    }

    /// Whether any node's disk is full. This is all that a write pays for the reserve while none is.
    #[inline]
    pub(crate) fn is_any_full(&self) -> bool {
        self.is_full.load(Relaxed) || self.is_peer_full.load(Relaxed)
    }

    /// Returns the nodes that should lead nothing. `own` is this node.
    pub(crate) fn unfit(&self, own: NodeId) -> BTreeSet<NodeId> {
        let all = self.peers.lock().clone().into_iter().chain([(own, self.own())]);
        all.filter(|(_, condition)| !condition.is_fit()).map(|(node, _)| node).collect()
    }
}

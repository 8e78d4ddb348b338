//! Which nodes have a full disk or damaged data files, or are cut off from a majority. Such a node
//! still votes, but should lead nothing. Each node reports its own condition and its links in its
//! responses to pings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use kontiki_types::{Descriptor, NodeId, PartitionMap};
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use crate::state::connectivity::Connectivity;
use crate::state::peers::{Condition, KnownPeers};

/// A node is cut off once this many rounds of pings in a row have shown it. After a pause or a
/// restart of a node, its peers need a round or two to correct their reports.
const CUT_OFF_ROUNDS_MIN: u32 = 3;
/// A node that was cut off stays unfit for this long, so that a fault that comes and goes does not
/// take the leaders with it.
const CUT_OFF_FOR: Duration = Duration::from_secs(30);

/// The condition of this node, and the verdicts of the last round of pings.
#[derive(Default)]
pub(crate) struct Fitness {
    is_full: AtomicBool,
    is_damaged: AtomicBool,
    is_peer_full: AtomicBool,
    network: Mutex<Network>,
}

#[derive(Default)]
struct Network {
    connectivity: Connectivity,
    /// The number of the latest rounds in which each node has looked cut off.
    rounds: BTreeMap<NodeId, u32>,
    /// When the nodes that are still unfit were last cut off.
    cut_off_at: BTreeMap<NodeId, Instant>,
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

    pub(crate) fn note_peer_full(&self, is_any_full: bool) {
        self.is_peer_full.store(is_any_full, Relaxed);
    }

    /// Returns the nodes that should lead nothing. `own` is this node.
    pub(crate) fn unfit(&self, own: NodeId, peers: &KnownPeers) -> BTreeSet<NodeId> {
        let mut unfit = BTreeSet::from_iter(peers.unfit());
        unfit.extend((!self.own().is_fit()).then_some(own));
        unfit.extend(self.network.lock().cut_off_at.keys());
        unfit
    }

    /// Records the links as a round of pings has shown them.
    pub(crate) fn note_connectivity(&self, connectivity: Connectivity, map: &PartitionMap) {
        let suspects = connectivity.cut_off(map);
        let mut network = self.network.lock();
        let Network { rounds, cut_off_at, .. } = &mut *network;

        rounds.retain(|node, _| suspects.contains(node));
        cut_off_at.retain(|_, at| at.elapsed() < CUT_OFF_FOR);
        for node in suspects {
            let count = rounds.entry(node).or_default();
            *count = count.saturating_add(1);
            if *count >= CUT_OFF_ROUNDS_MIN && cut_off_at.insert(node, Instant::now()).is_none() {
                tracing::warn!(
                    %node,
                    "a node has no working links with a majority, so others lead; `kontiki doctor` \
                     says why"
                );
            }
        }
        network.connectivity = connectivity;
    }

    /// Returns whether a node is cut off, or was a moment ago.
    pub(crate) fn is_cut_off(&self, node: NodeId) -> bool {
        self.network.lock().cut_off_at.contains_key(&node)
    }

    /// Returns the voters that should lead a partition instead of `own`, because `own` is cut off
    /// from it.
    pub(crate) fn successors(&self, own: NodeId, partition: &Descriptor) -> Vec<NodeId> {
        let network = self.network.lock();
        let mut successors = network.connectivity.successors(own, partition);
        successors.retain(|node| !network.cut_off_at.contains_key(node));
        successors
    }

    /// Whether any node's disk is full. This is all that a write pays for the reserve while none
    /// is.
    #[inline]
    pub(crate) fn is_any_full(&self) -> bool {
        self.is_full.load(Relaxed) || self.is_peer_full.load(Relaxed)
    }
}

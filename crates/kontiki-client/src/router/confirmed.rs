//! Remembers which replicas have served linearizable reads to one run of a transaction. A leader applies each write before it is
//! acknowledged, so it serves the run's further reads without a quorum. A follower may lack newer writes, so it confirms each
//! read, unless the run accepts that.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use kontiki_types::command::Route;
use kontiki_types::{NodeId, PartitionId, ReadLevel, Token, Version};
use parking_lot::Mutex;

/// The confirmed replica of each partition.
#[derive(Default)]
pub(crate) struct Confirmed {
    replicas: Mutex<BTreeMap<PartitionId, Replica>>,
    has_trusted_follower: AtomicBool,
}

struct Replica {
    route: Route,
    node: NodeId,
    /// The version of its last reply. A replica that has restarted must reach it again.
    clock: Version,
}

impl Confirmed {
    pub(super) fn insert(&self, route: Route, node: NodeId, clock: Version) {
        self.replicas.lock().insert(route.partition, Replica { route, node, clock });
    }

    pub(super) fn contains(&self, partition: PartitionId) -> bool {
        self.replicas.lock().contains_key(&partition)
    }

    /// Returns the level that replaces `Linearizable` at this replica, if it is confirmed. The confirmation is removed, so that
    /// the next attempt asks a quorum if this one fails.
    pub(super) fn take(&self, route: Route, node: NodeId) -> Option<ReadLevel> {
        let replica =
            self.replicas.lock().remove(&route.partition).filter(|replica| replica.route == route && replica.node == node)?;
        let mut token = Token::default();
        token.observe(route.partition, replica.clock);
        Some(ReadLevel::AtLeast(token))
    }

    /// Like [`Confirmed::take`], for a follower.
    pub(super) fn take_follower(&self, route: Route, node: NodeId) -> Option<ReadLevel> {
        self.take(route, node).inspect(|_| self.has_trusted_follower.store(true, Relaxed))
    }

    /// Returns whether a follower was asked for a read without a quorum.
    pub(crate) fn has_trusted_follower(&self) -> bool {
        self.has_trusted_follower.load(Relaxed)
    }

    /// Forgets the replicas that may lack a part or a cause of a write at this version.
    pub(crate) fn forget_below(&self, version: Version) {
        self.replicas.lock().retain(|_, replica| replica.clock >= version);
    }
}

//! Remembers which leaders have served linearizable reads to one run of a transaction. A leader applies each write before it is
//! acknowledged, so it serves the run's further reads without a quorum. A follower does not, and confirms each read.

use std::collections::BTreeMap;

use kontiki_types::command::Route;
use kontiki_types::{NodeId, PartitionId, ReadLevel, Token, Version};
use parking_lot::Mutex;

/// The confirmed leader of each partition.
#[derive(Default)]
pub(crate) struct Confirmed(Mutex<BTreeMap<PartitionId, Replica>>);

struct Replica {
    route: Route,
    node: NodeId,
    /// The version of its last reply. A replica that has restarted must reach it again.
    clock: Version,
}

impl Confirmed {
    pub(super) fn insert(&self, route: Route, node: NodeId, clock: Version) {
        self.0.lock().insert(route.partition, Replica { route, node, clock });
    }

    pub(super) fn contains(&self, partition: PartitionId) -> bool {
        self.0.lock().contains_key(&partition)
    }

    /// Returns the level that replaces `Linearizable` at this replica, if it is confirmed. The confirmation is removed, so that
    /// the next attempt asks a quorum if this one fails.
    pub(super) fn take(&self, route: Route, node: NodeId) -> Option<ReadLevel> {
        let replica = self.0.lock().remove(&route.partition).filter(|replica| replica.route == route && replica.node == node)?;
        let mut token = Token::default();
        token.observe(route.partition, replica.clock);
        Some(ReadLevel::AtLeast(token))
    }

    /// Forgets the replicas that may lack a part or a cause of a write at this version.
    pub(crate) fn forget_below(&self, version: Version) {
        self.0.lock().retain(|_, replica| replica.clock >= version);
    }
}

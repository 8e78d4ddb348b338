//! Remembers which replicas have served linearizable reads to one run of a transaction. A leader
//! applies each write before it is acknowledged, so it serves the run's further reads without a
//! quorum. A follower may lack newer writes, so it confirms each read, unless the run accepts that.
//!
//! A follower's linearizable read also vouches for the leader. At that read's version or later, any
//! replica has every write that was acknowledged before the run began, which is all that a
//! confirmation proves: a confirmed leader may be deposed a moment later.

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
    /// The follower that has last served a linearizable read of each partition.
    witnesses: Mutex<BTreeMap<PartitionId, Replica>>,
    has_trusted_follower: AtomicBool,
}

struct Replica {
    route: Route,
    node: NodeId,
    /// The version of its last reply. A replica that has restarted must reach it again.
    clock: Version,
}

impl Replica {
    fn level(&self) -> ReadLevel {
        let mut token = Token::default();
        token.observe(self.route.partition, self.clock);
        ReadLevel::AtLeast(token)
    }
}

impl Confirmed {
    pub(super) fn insert(&self, route: Route, node: NodeId, clock: Version) {
        self.replicas.lock().insert(route.partition, Replica { route, node, clock });
    }

    pub(super) fn contains(&self, partition: PartitionId) -> bool {
        self.replicas.lock().contains_key(&partition)
    }

    /// Returns the level that replaces `Linearizable` at this replica, if it is confirmed. The
    /// confirmation is removed, so that the next attempt asks a quorum if this one fails.
    pub(super) fn take(&self, route: Route, node: NodeId) -> Option<ReadLevel> {
        let replica = self
            .replicas
            .lock()
            .remove(&route.partition)
            .filter(|replica| replica.route == route && replica.node == node)?;
        Some(replica.level())
    }

    /// Records a follower's reply to a linearizable read.
    pub(super) fn insert_witness(&self, route: Route, node: NodeId, clock: Version) {
        self.witnesses.lock().insert(route.partition, Replica { route, node, clock });
    }

    /// Like [`Confirmed::take`], for a leader that a follower's read vouches for.
    pub(super) fn take_witness(&self, route: Route) -> Option<ReadLevel> {
        let witness = self.witnesses.lock().remove(&route.partition)?;
        (witness.route == route).then(|| witness.level())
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
        for replicas in [&self.replicas, &self.witnesses] {
            replicas.lock().retain(|_, replica| replica.clock >= version);
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::Epoch;

    use super::*;

    #[test]
    fn a_follower_vouches_for_one_attempt_unless_the_run_has_seen_more() {
        let route = Route { partition: PartitionId(2), epoch: Epoch { conf: 1, bounds: 1 } };
        let witnessed = || {
            let confirmed = Confirmed::default();
            confirmed.insert_witness(route, NodeId(3), Version(7));
            confirmed
        };

        let confirmed = witnessed();
        confirmed.forget_below(Version(7));
        assert!(
            confirmed.take_follower(route, NodeId(3)).is_none(),
            "the follower itself is not trusted"
        );
        let Some(ReadLevel::AtLeast(token)) = confirmed.take_witness(route) else {
            panic!("it vouches")
        };
        assert_eq!(token.at(route.partition), Version(7));
        assert!(confirmed.take_witness(route).is_none(), "a second attempt asks a quorum");

        let confirmed = witnessed();
        confirmed.forget_below(Version(8));
        assert!(confirmed.take_witness(route).is_none());

        let split = Route { epoch: Epoch { conf: 1, bounds: 2 }, ..route };
        assert!(witnessed().take_witness(split).is_none());
    }
}

//! Recovers from damage to the engine's files. All replicas of a node share these files, and a
//! damaged file cannot be removed on its own. So the node gives up all its replicas, and then
//! continues with an empty engine.
//!
//! ```text
//!   a checksum fails ──► rebuilding: every replica reports the damage to checks, and no replica is created
//!                    ──► the partitions' leaders remove the replicas ──► the engine is reset ──► new replicas arrive
//! ```
//!
//! **Invariant:** the engine is reset only after the cluster has removed every replica that it
//! holds.

use std::sync::atomic::Ordering::Relaxed;

use kontiki_storage::machine::Machine;
use kontiki_types::{Fault, Level, PartitionId, ReplicaId, Role};

use super::Groups;
use crate::log::exec::try_blocking;
use crate::replica::group::Group;

/// A replica can be replaced only if its group has at least this many other voters, so that they
/// form a majority without it.
const OTHER_VOTERS_MIN: usize = 2;

impl Groups {
    /// Starts a rebuild if the fault means that the engine's files are damaged, and if all replicas
    /// of this node can be replaced.
    pub fn note_fault(&self, fault: &Fault) {
        let is_replaceable = |group: &Group| {
            let descriptor = group.descriptor();
            let others = descriptor
                .replicas
                .iter()
                .filter(|replica| replica.votes() && replica.id != group.replica());
            let own = descriptor.replicas.iter().find(|replica| replica.id == group.replica());
            own.is_none_or(|own| {
                matches!(own.role, Role::Leaving | Role::Learner)
                    && descriptor.replicas.iter().any(|other| other.role == Role::Voter)
            }) || others.count() >= OTHER_VOTERS_MIN
        };
        // Lock first, so that a fault from before a reset cannot start another rebuild after it.
        let mut damage = self.damage.lock();
        if self.engine().is_damage(fault)
            && (self.engine().damage().is_some() || !self.engine_tracks_damage.load(Relaxed))
            && self.level().allows(Level::OLDEST)
            && self.broken.lock().is_empty()
            && self.all().iter().all(is_replaceable)
        {
            damage.get_or_insert_with(|| {
                tracing::error!(
                    %fault,
                    "the data files are damaged, so all replicas of this node will be replaced; \
                     check its disk"
                );
                fault.clone()
            });
        }
    }

    /// If this node is giving up its replicas because the engine's files are damaged, returns the
    /// fault that revealed the damage.
    pub fn damage(&self) -> Option<Fault> {
        self.damage.lock().clone()
    }

    /// Replaces the damaged engine with an empty one, and deletes all replicas. Does nothing unless
    /// the engine is damaged, and `is_removed` returns true for every replica.
    pub async fn reset_engine(&self, is_removed: impl Fn(&Group) -> bool) -> Result<(), Fault> {
        let _no_other_change = self.creating.lock_all().await;
        let groups = self.all();
        let Some(damage) = self.damage().filter(|_| groups.iter().all(is_removed)) else {
            return Ok(());
        };
        let removed: Vec<(PartitionId, ReplicaId)> =
            groups.iter().map(|group| (group.partition(), group.replica())).collect();
        self.engine_tracks_damage.fetch_or(self.engine().damage().is_some(), Relaxed);
        self.end(groups).await?;
        let engine = self.engine().clone();
        let changing = self.replicas.clone().lock_owned().await;
        let replicas = removed.clone();
        let reset = move || {
            let _changing = changing;
            Machine::destroy_all(engine.as_ref(), &replicas, &damage)
        };
        try_blocking(self.exec(), "replacing the damaged engine", reset).await?;
        self.open.write().clear();
        *self.damage.lock() = None;
        *self.closed.lock() = None;
        tracing::warn!("the damaged data files are deleted, and this node accepts replicas again");
        for (partition, _) in removed {
            self.forget(partition).await?;
        }
        Ok(())
    }
}

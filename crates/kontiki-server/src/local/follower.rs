//! Serves linearizable reads from this node's follower replicas, for callers that allow follower
//! reads. The embedded client also sends validations this way, and weaker reads that must not wait.
//!
//! **Invariant:** a follower serves a read only if the leader would serve it in the same way, and
//! without delay. In every other case it returns an error, and the caller asks the leader. So a
//! follower never advances a clock, waits for a split or records a denial.

use kontiki_raft::Group;
use kontiki_types::command::Route;
use kontiki_types::{CallError, PartitionId, Retry};

use super::Local;
use super::route::serves;
use crate::cluster::access::succession;

impl Local {
    /// Returns an endpoint for the same node and caller that serves linearizable reads as a
    /// follower.
    pub(crate) fn following(&self) -> Self {
        Self { on_follower: true, ..self.clone() }
    }

    /// For a read on a follower, returns the version of the access rules under which it is
    /// authorized. Returns `None` for any other call. Fails unless the partition's replica on this
    /// node is a follower that is likely to serve the read quickly.
    #[inline]
    pub(super) fn follower_rules(
        &self,
        route: Route,
        is_linearizable_read: bool,
    ) -> Result<Option<u64>, CallError> {
        if !(self.on_follower && is_linearizable_read) {
            return Ok(None);
        }
        let is_fit = |group: &Group| {
            serves(group, route)
                && group.is_following()
                && succession::lacking(&self.this, group).is_none()
        };
        // Read the version of the access rules first, so that the checks use rules at least as new
        // as that version.
        let version = self.this.access.version();
        match self.this.replicas.get(route.partition) {
            Some(group) if is_fit(&group) => Ok(Some(version)),
            _ => Err(self.redirect(route.partition)),
        }
    }

    /// Returns the error that sends the caller to the leader.
    pub(super) fn redirect(&self, partition: PartitionId) -> CallError {
        Retry::NotLeader {
            partition,
            leader: self.this.replicas.get(partition).and_then(|group| group.leader()),
        }
        .into()
    }
}

//! Decides which nodes no quorum should depend on yet. The instances of a bad release join like any
//! others, and may all crash together a little later.
//!
//! A node is on probation until it has run for [`probation_period`]. The exception is a node on
//! which some quorum already depends, and any node that joined before that one, because a young or
//! restarted cluster has no other nodes to rely on. Node ids give the order of joining, so a new
//! placement driver comes to the same result.
//!
//! **Invariant:** every partition has a majority of its replicas on nodes that are not on
//! probation. A step that keeps this true therefore ends no node's probation.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_types::{Descriptor, NodeId, Role};

use crate::View;

/// The longest probation. An operator who replaces nodes by hand sets `dead_after` to days, and
/// still wants the zones spread.
const PERIOD_MAX: Duration = Duration::from_secs(600);

/// Returns how long a node must run to end its probation, in a cluster that declares nodes dead
/// after `dead_after`.
pub fn probation_period(dead_after: Duration) -> Duration {
    dead_after.min(PERIOD_MAX)
}

/// The nodes on probation.
pub(crate) struct Probation(BTreeSet<NodeId>);

impl Probation {
    pub(crate) fn of(view: &View) -> Self {
        if view.unproven.is_empty() {
            return Self(BTreeSet::new());
        }

        let needed =
            view.map.partitions.iter().filter_map(|descriptor| newest_needed(view, descriptor));
        let newest_exempt = needed.max().max(newest_of_first_generation(view));
        Self(view.unproven.iter().copied().filter(|node| Some(*node) > newest_exempt).collect())
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.0.contains(&node)
    }

    /// Returns whether voters on these nodes would lose their quorum if all nodes on probation
    /// failed.
    pub(crate) fn endangers(&self, voters: impl Iterator<Item = NodeId>) -> bool {
        let (on_probation, others): (Vec<_>, Vec<_>) =
            voters.partition(|node| self.contains(*node));
        !on_probation.is_empty() && on_probation.len() >= others.len()
    }
}

/// Returns the newest unproven node in the partition's most senior quorum, or `None` if the proven
/// nodes form a quorum.
fn newest_needed(view: &View, descriptor: &Descriptor) -> Option<NodeId> {
    let staying = descriptor.replicas.iter().filter(|replica| replica.role != Role::Leaving);
    let mut by_seniority: Vec<_> =
        staying.map(|replica| view.unproven.get(&replica.node).copied()).collect();
    by_seniority.sort();
    *by_seniority.get(by_seniority.len() / 2)?
}

/// While no member has proved to last, the first nodes of a cluster count as equals, up to its
/// replication factor. Returns the last of them.
fn newest_of_first_generation(view: &View) -> Option<NodeId> {
    let mut members = view.map.nodes.iter().filter(|node| node.state.is_member());
    let is_young = members.all(|node| view.unproven.contains(&node.id));
    let factor = view.map.partitions.iter().map(|descriptor| view.most(descriptor)).max()?;
    is_young.then_some(NodeId(factor as u64))
}

//! Lets the placement driver skip rounds while nothing happens. A round fetches the state of every
//! replica, which would be most of an idle cluster's traffic.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_types::{NodeId, PartitionId};
use tokio::time::{Duration, Instant};

use crate::state::this_node::ThisNode;

/// The longest time between two rounds. It bounds the delay for what this node cannot see, such as
/// reads on other nodes.
const LASTS_MAX: Duration = Duration::from_secs(10);

/// A time in which all members respond, and this node's replicas of the users' partitions are
/// quiescent.
pub(super) struct Lull {
    since: Instant,
    signs: Signs,
}

/// What this node knows of the cluster without asking.
#[derive(PartialEq)]
struct Signs {
    /// The leader and the applied index of each replica, including the system partition's.
    replicas: BTreeMap<PartitionId, (Option<NodeId>, u64)>,
    unfit: BTreeSet<NodeId>,
}

impl Lull {
    /// Returns the lull that begins now, if the cluster looks idle.
    pub(super) fn begin(this: &ThisNode) -> Option<Self> {
        Some(Self { since: Instant::now(), signs: signs(this)? })
    }

    /// Returns whether the next round can be skipped.
    pub(super) fn lasts(&self, this: &ThisNode) -> bool {
        self.since.elapsed() < LASTS_MAX && signs(this).is_some_and(|signs| signs == self.signs)
    }
}

fn signs(this: &ThisNode) -> Option<Signs> {
    let replicas = this.replicas.all();
    let is_idle =
        replicas.iter().all(|group| group.partition() == PartitionId::SYSTEM || group.is_resting());
    // Without peers, a round sends nothing.
    let answered = this.peers.answered();
    if !is_idle || answered.is_empty() || answered.values().any(|has_answered| !has_answered) {
        return None;
    }

    let replicas = replicas
        .iter()
        .map(|group| (group.partition(), (group.leader(), group.reader().applied_index())));
    Some(Signs { replicas: replicas.collect(), unfit: this.fitness.unfit(this.node, &this.peers) })
}

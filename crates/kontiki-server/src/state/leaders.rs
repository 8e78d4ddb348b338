//! A node's in-memory state for the placement of leaders.
//!
//! An operator's request for a leader is kept by that leader, which reports it to the placement
//! driver. The request therefore survives a change of the driver, needs no common clock, and ends
//! with the leadership.

use std::collections::BTreeMap;

use kontiki_placement::{LeaderPolicy, View};
use kontiki_raft::Group;
use kontiki_types::PartitionId;
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

/// How long placement leaves a requested leader alone.
const REQUEST_LASTS: Duration = Duration::from_secs(600);

/// The placement driver's view and leader policy, and the operators' requests for this node's
/// leaders.
#[derive(Default)]
pub(crate) struct Leaders {
    /// The placement driver updates the policy, and manual splits follow it.
    pub(crate) policy: Mutex<LeaderPolicy>,
    /// The cluster state that the placement driver last observed, while the driver runs on this
    /// node.
    view: Mutex<Option<View>>,
    /// The Raft term and the time of each partition's latest request.
    requests: Mutex<BTreeMap<PartitionId, (u64, Instant)>>,
}

impl Leaders {
    /// Stores the cluster state that the placement driver has observed.
    pub(crate) fn note_view(&self, view: Option<View>) {
        *self.view.lock() = view;
    }

    /// Returns the cluster state that the placement driver last observed, or `None` if the driver
    /// does not run on this node.
    pub(crate) fn view(&self) -> Option<View> {
        self.view.lock().clone()
    }

    /// Records that an operator wants this node to keep leading a group.
    pub(crate) fn note_request(&self, group: &Group) {
        let term = group.status().term;
        let mut requests = self.requests.lock();
        requests.retain(|_, (_, at)| at.elapsed() < REQUEST_LASTS);
        requests.insert(group.partition(), (term, Instant::now()));
    }

    /// Returns whether this node leads a group at an operator's recent request.
    pub(crate) fn is_requested(&self, group: &Group) -> bool {
        let request = self.requests.lock().get(&group.partition()).copied();
        request.is_some_and(|(term, at)| {
            at.elapsed() < REQUEST_LASTS && group.is_leader() && group.status().term == term
        })
    }
}

//! What a node remembers between the heartbeats of quiescent groups.

use std::collections::HashMap;
use std::sync::Arc;

use kontiki_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::node::heartbeat_wire::{IdleGroup, ListId, is_same_list};

/// A list of idle groups that its receiver keeps.
type KeptList = (ListId, Arc<[IdleGroup]>);

/// The sequence numbers and times of the last replies sent to a node, newest first. A heartbeat
/// names a reply that is a round trip old.
type Answered = [(u64, Option<Instant>); 8];

/// A node's state for the heartbeats that it sends and replies to.
#[derive(Default)]
pub(crate) struct Heartbeats {
    /// The most recent replies to each node that sends heartbeats.
    answered: Mutex<HashMap<NodeId, Answered>>,
    /// The last list from each of those nodes.
    lists: Mutex<HashMap<NodeId, KeptList>>,
    /// The nodes that heartbeats are sent to.
    pub(crate) followers: Mutex<HashMap<NodeId, FollowerNode>>,
}

/// A node that heartbeats are sent to.
#[derive(Clone, Default)]
pub(crate) struct FollowerNode {
    /// The sequence number of the node's last reply, or 0 if there was none.
    pub(crate) last_answer: u64,
    /// The list that the node keeps, according to its last reply.
    pub(crate) list: Option<KeptList>,
    /// The send time of the first unanswered heartbeat since the node's last reply.
    pub(crate) silent_since: Option<Instant>,
}

impl Heartbeats {
    /// Keeps a node's list, and returns its id. That is `new_id` if the list has changed.
    pub(super) fn keep_list(&self, from: NodeId, new_id: ListId, idle: Vec<IdleGroup>) -> ListId {
        let mut lists = self.lists.lock();
        if let Some((id, _)) = lists.get(&from).filter(|(_, kept)| is_same_list(kept, &idle)) {
            return *id;
        }
        lists.insert(from, (new_id, idle.into()));
        new_id
    }

    /// Returns a node's last list, if it has this id.
    pub(super) fn kept_list(&self, from: NodeId, id: ListId) -> Option<Arc<[IdleGroup]>> {
        self.lists.lock().get(&from).filter(|(kept, _)| *kept == id).map(|(_, idle)| idle.clone())
    }

    /// Returns when the reply with this sequence number was sent to a node, if it is a recent one.
    pub(super) fn answered_at(&self, to: NodeId, number: u64) -> Option<Instant> {
        let answered = self.answered.lock();
        answered.get(&to)?.iter().find(|(known, _)| *known == number)?.1
    }

    /// Assigns the next sequence number to a reply. Numbering begins at `first`, which differs for
    /// each start of this node, so numbers from before a restart are never mistaken for new ones.
    pub(super) fn next_answer(&self, to: NodeId, first: u64) -> u64 {
        let mut answered = self.answered.lock();
        let last = answered.entry(to).or_default();
        let number = last[0].0.max(first) + 1;
        last.rotate_right(1);
        last[0] = (number, Some(Instant::now()));
        number
    }
}

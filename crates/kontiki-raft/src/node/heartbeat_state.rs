//! What a node remembers between the heartbeats of quiescent groups.

use std::collections::HashMap;

use kontiki_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The sequence numbers and times of the last two replies sent to a node.
type Answered = [(u64, Option<Instant>); 2];

/// A node's state for the heartbeats that it sends and replies to.
#[derive(Default)]
pub(crate) struct Heartbeats {
    /// The most recent replies to each node that sends heartbeats.
    answered: Mutex<HashMap<NodeId, Answered>>,
    /// The nodes that heartbeats are sent to.
    pub(crate) followers: Mutex<HashMap<NodeId, FollowerNode>>,
}

/// A node that heartbeats are sent to.
#[derive(Clone, Copy, Default)]
pub(crate) struct FollowerNode {
    /// The sequence number of the node's last reply, or 0 if there was none.
    pub(crate) last_answer: u64,
    /// Whether a heartbeat is in flight.
    pub(crate) is_asked: bool,
    /// The send time of the first unanswered heartbeat since the node's last reply.
    pub(crate) silent_since: Option<Instant>,
}

impl Heartbeats {
    /// Returns when the reply with this sequence number was sent to a node, if it was one of the last two.
    pub(super) fn answered_at(&self, to: NodeId, number: u64) -> Option<Instant> {
        let answered = self.answered.lock();
        answered.get(&to)?.iter().find(|(known, _)| *known == number)?.1
    }

    /// Assigns the next sequence number to a reply. Numbering begins at `first`, which differs for each start of this node, so
    /// numbers from before a restart are never mistaken for new ones.
    pub(super) fn next_answer(&self, to: NodeId, first: u64) -> u64 {
        let mut answered = self.answered.lock();
        let last = answered.entry(to).or_default();
        let number = last[0].0.max(first) + 1;
        *last = [(number, Some(Instant::now())), last[0]];
        number
    }
}

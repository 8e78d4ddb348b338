//! How a follower's node replies to the heartbeat of quiescent groups.
//! `upkeep/heartbeat.rs` sends the heartbeats and describes the protocol.

use kontiki_types::{NodeId, encoding};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Duration, Instant};

use crate::base::codec;
use crate::base::transport::{Envelope, TransportError};
use crate::base::type_config::{LogId, Vote};
use crate::node::groups::Groups;
use crate::node::heartbeat_wire::{
    HEARTBEAT, HEARTBEAT_REPLY, Heartbeat, HeartbeatReply, IdleGroup, ListId, Repeat,
};
use crate::replica::group::Group;

impl Groups {
    /// Replies to a heartbeat, and quiesces the replicas that are up to date with their leaders.
    pub(crate) fn answer_heartbeat(&self, message: &Envelope) -> Result<Envelope, TransportError> {
        self.identity.check(message)?;
        let heartbeat = self.read_heartbeat(message)?;

        let answered_at = self.heartbeats.answered_at(message.from_node, heartbeat.after);
        let quiesces = |idle: &IdleGroup| {
            self.get(idle.partition)
                .is_some_and(|group| try_quiesce(&group, message.from_node, idle, answered_at))
        };
        let awake = heartbeat
            .idle
            .iter()
            .zip(0..)
            .filter(|(idle, _)| !quiesces(idle))
            .map(|(_, at)| at)
            .collect();

        let number =
            self.heartbeats.next_answer(message.from_node, self.identity.incarnation.starts << 32);
        let new_id = ListId { nonce: self.identity.incarnation.nonce, number };
        let id = self.heartbeats.keep_list(message.from_node, new_id, heartbeat.idle);
        let mut reply = self.answer(
            message,
            HEARTBEAT_REPLY,
            encoding::encode(&HeartbeatReply { number, awake }).into(),
        );
        reply.attachments.push(encoding::encode(&id).into());
        Ok(reply)
    }

    /// Decodes a heartbeat, and fills in the list of one that repeats it.
    fn read_heartbeat(&self, message: &Envelope) -> Result<Heartbeat, TransportError> {
        if message.kind == HEARTBEAT {
            return codec::parse("a heartbeat", &message.payload);
        }

        let Repeat { after, list, confirmed_us } = codec::parse("a heartbeat", &message.payload)?;
        let kept = self
            .heartbeats
            .kept_list(message.from_node, list)
            .ok_or_else(|| codec::refused("a heartbeat", "its list is not known here"))?;
        let idle = kept.iter().map(|idle| IdleGroup { confirmed_us, ..idle.clone() }).collect();
        Ok(Heartbeat { after, idle })
    }
}

/// On a follower: quiesces if it is up to date with its leader, and returns whether it did. The
/// leader is known to have built its heartbeat after `answered_at`.
fn try_quiesce(
    group: &Group,
    leader_on: NodeId,
    idle: &IdleGroup,
    answered_at: Option<Instant>,
) -> bool {
    let vote = Vote::from(idle.vote);
    let last = LogId::from(idle.last);
    let agrees = {
        let watched = group.raft().metrics();
        let now = watched.borrow_watched();
        group.replica() == idle.follower
            && group.descriptor().node_of(idle.leader).is_none_or(|node| node == leader_on)
            && now.running_state.is_ok()
            && now.current_leader == Some(idle.leader.0)
            && now.last_applied == Some(last)
            && group.log().last_index() == Some(last.index)
            && group.log().vote().is_some_and(|own| own.leader_id == vote.leader_id)
    };
    if !agrees || group.has_ended() {
        return false;
    }
    group.quiescence().quiesce();
    if let Some(at) =
        answered_at.and_then(|at| at.checked_sub(Duration::from_micros(idle.confirmed_us)))
    {
        group.note_complete(at);
    }
    true
}

//! Quiescence: five times a second each node sends every follower's node one heartbeat that covers all idle groups it
//! leads.
//!
//! ```text
//!   leader's node                                                          follower's node
//!     idle, all followers up to date ── Heartbeat: group, vote, last entry ──> the same here? the replica rests: no ticks
//!     all followers rest: no ticks   <── which replicas are active ───────────
//!     a write, a change of members: ticks, a heartbeat, a majority ──────────> ticks, with the first entry or heartbeat
//!                                       (silence for an election timeout) ───> ticks: openraft elects
//! ```
//!
//! Each heartbeat repeats the whole state, so no agreement has to be remembered. A replica that disagrees or is not
//! heard is woken, and openraft does what it always does. A leader counts the answer like an answer to openraft's own
//! heartbeat, so reads wake no group.
//!
//! A node that is down does not keep its groups active for long. It goes on being sent heartbeats. When it is back, its
//! first answer says that its replicas are active, and wakes their leaders.
//!
//! **Invariant:** a follower that rests wakes by itself when its leader is silent. So it does not matter which node
//! dies in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use kontiki_types::{NodeId, ReplicaId, encoding};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Duration, Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::base::identity::ReplicaIdentity;
use crate::base::options::RaftOptions;
use crate::base::transport::{Refusal, TransportError};
use crate::base::type_config::Vote;
use crate::node::groups::Groups;
use crate::node::heartbeat::{FollowerNode, HEARTBEAT, HEARTBEAT_REPLY, Heartbeat, HeartbeatReply, IdleGroup, malformed};
use crate::replica::group::Group;

/// Sends heartbeats until the groups are gone.
pub(crate) async fn run(groups: Weak<Groups>, stopping: CancellationToken) {
    let mut was_late = false;
    loop {
        let Some(every) = groups.upgrade().map(|groups| groups.config().options.quiescent_heartbeat()) else { return };
        let begun = Instant::now();
        tokio::select! {
            () = sleep(every) => {}
            () = stopping.cancelled() => return,
        }
        let Some(groups) = groups.upgrade() else { return };
        // After a pause of the whole process, the messages that arrived meanwhile are still unread: no leader can be
        // called silent yet.
        let is_late = begun.elapsed() >= 2 * every;
        groups.send_heartbeats(was_late || !is_late);
        was_late = is_late;
    }
}

impl Groups {
    /// One round: wakes the replicas that should not rest, and tells each node which of its replicas may. `in_time`:
    /// this node has read what was sent to it until now.
    fn send_heartbeats(self: &Arc<Self>, in_time: bool) {
        // Before the groups are looked at: what is sent then is newer than these answers.
        let known = self.heartbeats().followers.lock().clone();
        let silent =
            |node: &FollowerNode| node.silent_since.is_some_and(|since| since.elapsed() > self.config().options.gone_after());
        let gone: BTreeSet<NodeId> = known.iter().filter(|(_, node)| silent(node)).map(|(node, _)| *node).collect();
        let mut idle_on: BTreeMap<NodeId, Vec<(Group, IdleGroup)>> = BTreeMap::new();
        for group in self.all() {
            if group.quiescence().is_resting_follower() {
                group.wake_if_needed(&self.config().options, in_time);
                continue;
            }
            let idle = group.idle(&self.config().options, &gone);
            group.give_way(&self.config().options, idle.is_some());
            let Some(followers) = idle else {
                group.wake_if_needed(&self.config().options, in_time);
                continue;
            };
            for (node, idle) in followers {
                idle_on.entry(node).or_default().push((group.clone(), idle));
            }
        }
        let mut nodes = self.heartbeats().followers.lock();
        // A node that was sent no heartbeat in this round is not silent.
        nodes.iter_mut().filter(|(node, _)| !idle_on.contains_key(node)).for_each(|(_, node)| node.silent_since = None);
        for (node, idle) in idle_on {
            if !std::mem::replace(&mut nodes.entry(node).or_default().is_asked, true) {
                tokio::spawn(self.clone().send_heartbeat(node, known.get(&node).map_or(0, |known| known.last_answer), idle));
            }
        }
    }

    /// Tells a node which groups are idle, and notes which of them rest there.
    async fn send_heartbeat(self: Arc<Self>, to: NodeId, after: u64, idle: Vec<(Group, IdleGroup)>) {
        let sent_at = Instant::now();
        let (groups, idle): (Vec<_>, Vec<_>) = idle.into_iter().unzip();
        let heartbeat = Heartbeat { after, idle };
        let answer = tokio::select! {
            answer = self.call_heartbeat(to, &heartbeat) => answer,
            () = self.stopping().cancelled() => return,
        };
        if let Some(node) = self.heartbeats().followers.lock().get_mut(&to) {
            node.is_asked = false;
            node.last_answer = answer.as_ref().map_or(node.last_answer, |answer| answer.number);
            node.silent_since = match answer {
                // A refusal is an answer, too.
                Ok(_) | Err(TransportError::Rejected { .. }) => None,
                Err(_) => node.silent_since.or(Some(sent_at)),
            };
        }
        match answer {
            Ok(HeartbeatReply { awake, .. }) => {
                let awake: BTreeSet<u32> = awake.into_iter().collect();
                for ((group, idle), _) in groups.iter().zip(&heartbeat.idle).zip(0..).filter(|(_, at)| !awake.contains(at)) {
                    group.acknowledged().heard((idle.follower, to), &Vote::from(idle.vote), sent_at);
                    group.quiescence().note_resting(idle.follower, sent_at);
                }
            }
            Err(error) => tracing::debug!(%to, %error, "no answer to a heartbeat"),
        }
    }

    async fn call_heartbeat(&self, to: NodeId, heartbeat: &Heartbeat) -> Result<HeartbeatReply, TransportError> {
        // An envelope names two replicas of one group. This message is about many groups, and travels under the first.
        let Some(IdleGroup { partition, leader, follower, .. }) = heartbeat.idle.first() else {
            return Err(malformed(&"it names no group"));
        };
        let from = ReplicaIdentity { identity: self.identity().clone(), partition: *partition, replica: *leader };
        let message = from.envelope(to, *follower, HEARTBEAT, encoding::encode(heartbeat).into(), Vec::new());
        // The next heartbeat must not find this one still on its way.
        let answer = self.config().transport.call(to, message, self.config().options.quiescent_heartbeat() * 3 / 4).await;
        let answer = answer.inspect_err(|error| self.identity().note_refused(to, error))?;
        self.identity().check(&answer)?;
        if (answer.from_node, answer.kind) != (to, HEARTBEAT_REPLY) {
            let why = format!("{to} was sent a heartbeat, and {} has answered something else", answer.from_node);
            return Err(TransportError::refused(Refusal::Misdelivered, why));
        }
        encoding::decode(&answer.payload).map_err(|error| malformed(&error))
    }
}

impl Group {
    /// On a leader without anything to do: what each follower's node is told. The leader rests if all followers rest
    /// whose nodes are not `gone`.
    fn idle(&self, options: &RaftOptions, gone: &BTreeSet<NodeId>) -> Option<Vec<(NodeId, IdleGroup)>> {
        // In this order: all that was acknowledged when a majority confirmed the leader is in the log by now. A leader
        // without a majority does not keep its followers from electing another.
        let confirmed = self.confirmed_ago().filter(|ago| *ago < options.silent_after())?;
        let (vote, last, followers) = {
            let watched = self.raft().metrics();
            let now = watched.borrow_watched();
            let members = &now.membership_config;
            let is_settled = members.membership().get_joint_config().len() == 1
                && members.log_id() == now.committed_membership_config.log_id();
            let last = now.last_applied.filter(|applied| is_settled && Some(applied.index) == self.log().last_index())?;
            let others = members.nodes().filter(|(replica, _)| **replica != self.replica().0);
            let others: Vec<_> = others.map(|(replica, node)| (ReplicaId(*replica), NodeId(node.node))).collect();
            (now.vote, last, others)
        };
        if self.quiescence().idle_for(last) < Duration::from_millis(options.rest_after_ms) {
            return None;
        }
        let there = followers.iter().filter(|(_, node)| !gone.contains(node));
        self.quiescence().rest_with(there.map(|(replica, _)| *replica), options.silent_after());
        let idle = |follower| IdleGroup {
            partition: self.partition(),
            leader: self.replica(),
            follower,
            vote: (&vote).into(),
            last: (&last).into(),
            confirmed_us: u64::try_from(confirmed.as_nanos().div_ceil(1000)).unwrap_or(u64::MAX),
        };
        Some(followers.into_iter().map(|(replica, node)| (node, idle(replica))).collect())
    }

    /// Wakes a replica that rests and should not: a leader that is not idle, a follower whose leader is silent.
    fn wake_if_needed(&self, options: &RaftOptions, in_time: bool) {
        if !self.quiescence().is_resting() {
            return;
        }
        // As long as openraft would wait at least; and the followers one after the other, or they would stand against
        // each other.
        let patience = options.lease() + Duration::from_millis(options.election_min_ms);
        let turn = Duration::from_millis(options.election_min_ms) * self.election_turn();
        let silence = self.quiescence().silence().unwrap_or(Duration::MAX);
        let is_silent = silence.checked_sub(patience).is_some_and(|beyond| beyond >= turn);
        if self.quiescence().leads() || (is_silent && in_time) {
            self.quiescence().wake();
        }
    }

    /// A leader without a majority sends heartbeats and is silent in turns, each for the time of a lease. A follower
    /// that hears a leader elects no other. So one that connects two halves of a group would keep the larger half
    /// without a leader for ever (openraft #2080). openraft's own remedy would hold back the heartbeat that wakes a
    /// group, too.
    fn give_way(&self, options: &RaftOptions, is_confirmed: bool) {
        // If its own disk hangs too, the followers are probably silent for the same reason, and an election would not
        // help. `replica/step_down.rs` limits how long such a leader stays.
        let is_alone = !is_confirmed && self.disk().hang().is_none() && {
            let watched = self.raft().metrics();
            let now = watched.borrow_watched();
            now.state.is_leader() && self.led_ago(&now).is_none_or(|ago| ago > options.lease())
        };
        // It has sent heartbeats for one lease already.
        let turn = self
            .quiescence()
            .alone_for(is_alone)
            .map(|alone| (alone + options.lease()).as_millis() / (2 * options.lease()).as_millis().max(1));
        self.raft().runtime_config().heartbeat(turn.is_none_or(|turn| turn % 2 == 0));
    }
}

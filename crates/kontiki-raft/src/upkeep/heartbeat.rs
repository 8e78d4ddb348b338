//! Coalesced heartbeats for quiescent groups. Five times a second, a node sends each follower's
//! node one heartbeat that covers all the idle groups it leads.
//!
//! ```text
//!   leader's node                                                          follower's node
//!     idle, all followers up to date ── Heartbeat: group, vote, last entry ──> if they match, it quiesces: timers off
//!     all are quiescent: timers off  <── which replicas are active ───────────
//!     a write or membership change: timers on, heartbeat, await a majority ──> timers on, with the first entry or heartbeat
//!                                       (silence for an election timeout) ───> timers on: openraft holds an election
//! ```
//!
//! Each heartbeat stands for the whole state, in full or by naming an earlier list. If a follower's
//! state differs or it does not reply, its leader wakes or stays active, and openraft proceeds as
//! usual. A leader treats the reply like a reply to openraft's own heartbeat, so reads do not wake
//! a group.
//!
//! A node that is down keeps its groups active only for a short time, but is still sent heartbeats.
//! When it returns, its first reply reports its replicas as active, which wakes their leaders.
//!
//! **Invariant:** a quiescent follower wakes by itself when its leader's heartbeats stop, so any
//! node may fail at any point.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use kontiki_types::{NodeId, ReplicaId, encoding};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Duration, Instant, sleep};

use crate::base::codec;
use crate::base::dormancy::Dormancy;
use crate::base::identity::ReplicaIdentity;
use crate::base::options::RaftOptions;
use crate::base::transport::{Refusal, TransportError};
use crate::base::type_config::Vote;
use crate::node::groups::Groups;
use crate::node::heartbeat_state::FollowerNode;
use crate::node::heartbeat_wire::{
    HEARTBEAT, HEARTBEAT_REPEAT, HEARTBEAT_REPLY, Heartbeat, HeartbeatReply, IdleGroup, ListId,
    Repeat, is_same_list,
};
use crate::replica::group::Group;

/// Sends heartbeats until the groups shut down.
pub(crate) async fn run(groups: Weak<Groups>, dormancy: Dormancy) {
    let mut was_late = false;
    loop {
        dormancy.until_awake().await;
        let Some(every) =
            groups.upgrade().map(|groups| groups.config.options.quiescent_heartbeat())
        else {
            return;
        };
        let begun = Instant::now();
        sleep(every).await;
        let Some(groups) = groups.upgrade() else { return };
        // After a pause of the whole process, the messages that arrived in the meantime are still
        // unread, so no leader can be considered silent yet.
        let is_late = begun.elapsed() >= 2 * every;
        groups.send_heartbeats(was_late || !is_late);
        was_late = is_late;
    }
}

impl Groups {
    /// Runs one heartbeat round: wakes the replicas that should not be quiescent, and sends each
    /// node the list of its replicas that may quiesce. `in_time` is false just after this process
    /// was paused, when incoming messages may still be unread.
    fn send_heartbeats(self: &Arc<Self>, in_time: bool) {
        // Read the sequence numbers of the last replies before reading the groups' state, so that
        // the state in each heartbeat is newer than the reply that it names.
        let known = self.heartbeats.followers.lock().clone();
        let silent = |node: &FollowerNode| {
            node.silent_since
                .is_some_and(|since| since.elapsed() > self.config.options.gone_after())
        };
        let gone: BTreeSet<NodeId> =
            known.iter().filter(|(_, node)| silent(node)).map(|(node, _)| *node).collect();
        let mut idle_on: BTreeMap<NodeId, Vec<(Group, IdleGroup)>> = BTreeMap::new();
        for group in self.all() {
            if group.quiescence().is_quiescent_follower() {
                wake_if_needed(&group, &self.config.options, in_time);
                continue;
            }

            let idle = idle_followers(&group, &self.config.options, &gone);
            give_way(&group, &self.config.options, idle.is_some());
            let Some(followers) = idle else {
                wake_if_needed(&group, &self.config.options, in_time);
                continue;
            };
            for (node, idle) in followers {
                idle_on.entry(node).or_default().push((group.clone(), idle));
            }
        }

        let mut nodes = self.heartbeats.followers.lock();
        // A node that is sent no heartbeat in this round does not count as unresponsive.
        nodes
            .iter_mut()
            .filter(|(node, _)| !idle_on.contains_key(node))
            .for_each(|(_, node)| node.silent_since = None);
        for (node, idle) in idle_on {
            nodes.entry(node).or_default();
            tokio::spawn(self.clone().send_heartbeat(
                node,
                known.get(&node).map_or(0, |known| known.last_answer),
                idle,
            ));
        }
    }

    /// Sends a node the list of idle groups, and records which of them are quiescent there.
    async fn send_heartbeat(
        self: Arc<Self>,
        to: NodeId,
        after: u64,
        idle: Vec<(Group, IdleGroup)>,
    ) {
        let sent_at = Instant::now();
        let (groups, idle): (Vec<_>, Vec<_>) = idle.into_iter().unzip();
        let heartbeat = Heartbeat { after, idle };
        let answer = tokio::select! {
            answer = self.call_heartbeat(to, &heartbeat) => answer,
            () = self.stopping.cancelled() => return,
        };
        if let Some(node) = self.heartbeats.followers.lock().get_mut(&to) {
            node.last_answer = answer.as_ref().map_or(node.last_answer, |(reply, _)| reply.number);
            // After any error, the next heartbeat has the whole list.
            node.list = answer
                .as_ref()
                .ok()
                .and_then(|(_, id)| Some(((*id)?, heartbeat.idle.as_slice().into())));
            node.silent_since = match answer {
                // A refusal also proves that the node is responsive.
                Ok(_) | Err(TransportError::Rejected { .. }) => None,
                Err(_) => node.silent_since.or(Some(sent_at)),
            };
        }

        match answer {
            Ok((HeartbeatReply { awake, .. }, _)) => {
                let awake: BTreeSet<u32> = awake.into_iter().collect();
                for ((group, idle), _) in groups
                    .iter()
                    .zip(&heartbeat.idle)
                    .zip(0..)
                    .filter(|(_, at)| !awake.contains(at))
                {
                    group.acknowledged().heard(
                        (idle.follower, to),
                        &Vote::from(idle.vote),
                        sent_at,
                    );
                    group.quiescence().note_quiescent(idle.follower, sent_at);
                }
            }
            Err(error) => tracing::debug!(%to, %error, "no answer to a heartbeat"),
        }
    }

    /// Returns the kind and the payload of the shortest message for a heartbeat.
    fn encode_heartbeat(&self, to: NodeId, heartbeat: &Heartbeat) -> (u32, Vec<u8>) {
        let kept = self.heartbeats.followers.lock().get(&to).and_then(|node| node.list.clone());
        let Some((list, _)) = kept.filter(|(_, kept)| is_same_list(kept, &heartbeat.idle)) else {
            return (HEARTBEAT, encoding::encode(heartbeat));
        };

        let confirmed_us =
            heartbeat.idle.iter().map(|idle| idle.confirmed_us).max().unwrap_or_default();
        (HEARTBEAT_REPEAT, encoding::encode(&Repeat { after: heartbeat.after, list, confirmed_us }))
    }

    /// Returns the reply to a heartbeat, and the id under which the receiver keeps its list.
    async fn call_heartbeat(
        &self,
        to: NodeId,
        heartbeat: &Heartbeat,
    ) -> Result<(HeartbeatReply, Option<ListId>), TransportError> {
        // An envelope names two replicas of one group. This message covers many groups, and uses
        // the address of the first.
        let Some(IdleGroup { partition, leader, follower, .. }) = heartbeat.idle.first() else {
            return Err(codec::refused("a heartbeat", "it names no group"));
        };
        let from = ReplicaIdentity {
            identity: self.identity.clone(),
            partition: *partition,
            replica: *leader,
        };
        let (kind, payload) = self.encode_heartbeat(to, heartbeat);
        let message = from.envelope(to, *follower, kind, payload.into(), Vec::new());

        let answer =
            self.config.transport.call(to, message, self.config.options.reply_timeout()).await;
        let answer = answer.inspect_err(|error| self.identity.note_refused(to, error))?;
        self.identity.check(&answer)?;
        if (answer.from_node, answer.kind) != (to, HEARTBEAT_REPLY) {
            let why = format!(
                "{to} was sent a heartbeat, and {} has answered something else",
                answer.from_node
            );
            return Err(TransportError::refused(Refusal::Misdelivered, why));
        }

        let reply = codec::parse("a heartbeat", &answer.payload)?;
        let list = answer.attachments.first().and_then(|id| encoding::decode(id).ok());
        Ok((reply, list))
    }
}

/// On an idle leader: returns the heartbeat item for each follower's node. The leader quiesces once
/// all followers are quiescent, ignoring those whose nodes are in `gone`.
fn idle_followers(
    group: &Group,
    options: &RaftOptions,
    gone: &BTreeSet<NodeId>,
) -> Option<Vec<(NodeId, IdleGroup)>> {
    // First read the time at which a majority last confirmed this leader. Read the log's end
    // afterwards, so that it covers everything acknowledged by that time. A leader without a
    // majority sends nothing, so that it does not keep its followers from electing another leader.
    let confirmed = group.shared().confirmed_ago().filter(|ago| *ago < options.silent_after())?;
    if group.may_hold_expired_keys() {
        return None;
    }
    let (vote, last, followers) = {
        let watched = group.raft().metrics();
        let now = watched.borrow_watched();
        let members = &now.membership_config;
        let is_settled = members.membership().get_joint_config().len() == 1
            && members.log_id() == now.committed_membership_config.log_id();
        let last = now
            .last_applied
            .filter(|applied| is_settled && Some(applied.index) == group.log().last_index())?;
        let others = members.nodes().filter(|(replica, _)| **replica != group.replica().0);
        let others: Vec<_> =
            others.map(|(replica, node)| (ReplicaId(*replica), NodeId(node.node))).collect();
        (now.vote, last, others)
    };
    if group.quiescence().idle_for(last) < Duration::from_millis(options.rest_after_ms) {
        return None;
    }

    let there = followers.iter().filter(|(_, node)| !gone.contains(node));
    group.quiescence().quiesce_with(there.map(|(replica, _)| *replica), options.silent_after());

    let idle = |follower| IdleGroup {
        partition: group.partition(),
        leader: group.replica(),
        follower,
        vote: (&vote).into(),
        last: (&last).into(),
        confirmed_us: u64::try_from(confirmed.as_nanos().div_ceil(1000)).unwrap_or(u64::MAX),
    };
    Some(followers.into_iter().map(|(replica, node)| (node, idle(replica))).collect())
}

/// Wakes a replica that should no longer be quiescent: a leader that is not idle, or a follower
/// whose leader is silent.
fn wake_if_needed(group: &Group, options: &RaftOptions, in_time: bool) {
    if !group.quiescence().is_quiescent() {
        return;
    }
    // Wait at least as long as openraft would. Stagger the followers, or they would campaign
    // against each other.
    let silence_max = options.lease() + Duration::from_millis(options.election_min_ms);
    let delay = Duration::from_millis(options.election_min_ms) * group.elections().rank();
    let silence = group.quiescence().silence().unwrap_or(Duration::MAX);
    let is_silent = silence.checked_sub(silence_max).is_some_and(|beyond| beyond >= delay);
    if group.quiescence().leads() || (is_silent && in_time) {
        group.quiescence().wake();
    }
}

/// Makes a leader without a majority alternate between sending heartbeats and staying silent. A
/// follower that receives heartbeats votes for no other candidate. In a partial network partition,
/// a follower that reaches both sides would otherwise leave the larger side without a leader
/// indefinitely. Each phase lasts two lease durations, counted from the last reply of a majority.
/// openraft's own remedy is not used, because it would also suppress the heartbeat that wakes a
/// quiescent group.
fn give_way(group: &Group, options: &RaftOptions, is_confirmed: bool) {
    // If the leader's own disk hangs, the followers are probably silent for the same reason, and an
    // election would not help. `replica/step_down.rs` limits how long such a leader stays.
    let is_alone = !is_confirmed && group.shared().disk.hang().is_none() && {
        let watched = group.raft().metrics();
        let now = watched.borrow_watched();
        now.state.is_leader()
            && group
                .shared()
                .led_ago(&now)
                .is_none_or(|ago| ago > group.shared().latency.allow(options.lease(), 1))
    };
    // Add one lease duration, because the leader had already been without a majority for that long
    // when `alone_for` began counting.
    let tick = group.quiescence().alone_for(is_alone).map(|alone| {
        (alone + options.lease()).as_millis() / (2 * options.lease()).as_millis().max(1)
    });
    let sends = tick.is_none_or(|tick| tick % 2 == 0);
    let switches = group.raft().runtime_config();
    // Setting openraft's heartbeat flag wakes the Raft core even if the value is unchanged, so set
    // it only when it differs.
    if switches.is_heartbeat_enabled() != sends {
        switches.heartbeat(sends);
    }
}

//! The follower's side of a link (`adapter/link.rs`). It passes each append to its replica in
//! arrival order, and returns the replies of one worker iteration in one message.
//!
//! Flow control happens here. While the node's apply backlog is over its limit, a follower appends
//! entries as usual but delays its reply. A leader has a bounded number of unanswered appends, so
//! commits slow down to the rate at which a majority applies.
//!
//! **Invariant:** a reply waits only until its own replica has applied entries that are already
//! committed, so the wait never depends on another message or another group. Heartbeats, votes and
//! the system partition never wait for the backlog.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use kontiki_types::{NodeId, PartitionId, limits};
use openraft::EntryPayload;
use tokio::sync::{mpsc, oneshot};

use crate::base::codec::batched::{self, Append, NumberedReply};
use crate::base::codec::{self, kind};
use crate::base::transport::{Address, Answers, Envelope, Refusal, TransportError};
use crate::base::type_config::{
    AppendReply, AppendRequest, LogId, append_bytes, child_start_position,
};
use crate::base::worker;
use crate::node::groups::Groups;
use crate::replica::divergence::Contradiction;
use crate::replica::group::Group;

/// A group is exempt from backpressure while its own apply backlog is at most the node's backlog
/// limit divided by this number. A bulk load of one partition therefore does not slow down the
/// others.
const SMALL_SHARE: u64 = 512;

impl Groups {
    /// Handles a stream of appends from one node. The stream ends after the first error, and the
    /// sender then opens a new one.
    pub fn receive_stream(self: &Arc<Self>, messages: BoxStream<'static, Envelope>) -> Answers {
        let groups = self.clone();
        let served = messages.into_future().map(move |(first, rest)| {
            let Some(first) = first else { return stream::empty().boxed() };
            let head = Envelope { payload: Bytes::new(), attachments: Vec::new(), ..first };
            let messages = stream::iter([first]).chain(rest).boxed();
            if head.kind == kind::APPENDS {
                groups.serve_batched(head, messages)
            } else {
                groups.serve_single(head, messages)
            }
        });
        served.flatten_stream().boxed()
    }

    /// Serves a stream that carries the appends of a single group.
    fn serve_single(
        self: Arc<Self>,
        head: Envelope,
        messages: BoxStream<'static, Envelope>,
    ) -> Answers {
        let answers = messages.map(move |message| {
            let groups = self.clone();
            let fits = self.check_fits(&message, &head, kind::APPEND);
            // With tokio's cooperative budget disabled, each append reaches its replica in its
            // first poll, which preserves the order.
            tokio::task::coop::unconstrained(async move {
                fits?;
                groups.receive(message).await
            })
        });
        let answers = answers.buffered(limits::APPENDS_UNANSWERED_MAX).boxed();
        let until_error = stream::unfold(Some(answers), |answers| async move {
            let (answer, rest) = answers?.into_future().await;
            let rest = answer.as_ref()?.is_ok().then_some(rest);
            Some((answer?, rest))
        });
        until_error.fuse().boxed()
    }

    fn serve_batched(
        self: Arc<Self>,
        head: Envelope,
        messages: BoxStream<'static, Envelope>,
    ) -> Answers {
        let (answers, answered) = mpsc::channel(limits::LINK_APPENDS_MAX);
        let (end, ended) = oneshot::channel();
        let groups = self.clone();
        let identity = self.identity.clone();
        let to = head.from_node;
        self.worker.spawn(async move { groups.feed(&head, messages, answers, end).await });
        let payloads = stream::unfold(answered, |mut answered| async move {
            let mut answers = vec![worker::recv_after_iteration(&mut answered).await?];
            answers.extend((1..limits::LINK_ANSWERS_MAX).map_while(|_| answered.try_recv().ok()));
            Some((batched::encode_answers(&answers), answered))
        });
        let messages = payloads.map(move |payload| {
            Ok(identity.envelope(to, Address::NODE, kind::APPENDS_REPLY, payload, Vec::new()))
        });
        messages.chain(ended.into_stream().filter_map(|error| ready(error.ok().map(Err)))).boxed()
    }

    /// Passes appends to their replicas until the link closes. If a message is refused, sends the
    /// error to `end`.
    async fn feed(
        &self,
        head: &Envelope,
        messages: BoxStream<'static, Envelope>,
        answers: mpsc::Sender<NumberedReply>,
        end: oneshot::Sender<TransportError>,
    ) {
        let mut messages = messages.fuse();
        let mut under_way = FuturesUnordered::new();
        let mut bytes = 0;
        let feeding = async {
            while !(messages.is_done() && under_way.is_empty()) {
                let has_room =
                    under_way.len() < limits::LINK_APPENDS_MAX && bytes < limits::LINK_BYTES_MAX;
                tokio::select! {
                    biased;
                    Some((answer, freed)) = under_way.next() => {
                        bytes -= freed;
                        let _ = answers.send(answer).await;
                    }
                    message = messages.next(), if has_room && !messages.is_done() => {
                        let Some(message) = message else { continue };
                        self.check_fits(&message, head, kind::APPENDS)?;
                        for append in batched::decode_appends(&message)? {
                            let number = append.number;
                            let size = append_bytes(&append.request);
                            bytes += size;
                            under_way.push(
                                self.append(head.from_node, append)
                                    .map(move |reply| ((number, reply), size)),
                            );
                        }
                    }
                }
            }

            Ok(())
        };

        let fed = tokio::select! {
            biased;
            fed = feeding => fed,
            () = answers.closed() => Ok(()),
            () = self.stopping.cancelled() => Ok(()),
        };
        let _ = fed.map_err(|refusal| end.send(refusal));
    }

    async fn append(&self, from: NodeId, append: Append) -> Result<AppendReply, TransportError> {
        // After a split, the new partition may elect a leader before this node has opened its
        // replica. Wait briefly, because a refusal would make that leader back off. The leader
        // sends no other append until its first one is answered, so waiting reorders nothing.
        if append.request.prev_log_id == Some(child_start_position()) {
            Box::pin(self.await_child(append.address.partition)).await;
        }
        check_well_formed(&append.request, append.address.from.0)?;
        let group = self.replica_at(from, append.address)?;
        let committed_next = committed_next(&append.request);
        let reply = self.deliver(&group, append.request).await?;
        self.pace(&group, committed_next, &reply).await;
        Ok(reply)
    }

    /// Handles an append that arrived in its own message.
    pub(super) async fn append_single(
        &self,
        group: &Group,
        message: &Envelope,
    ) -> Result<Bytes, TransportError> {
        let request = codec::decode_append(message)?;
        check_well_formed(&request, message.from_replica.0)?;
        let committed_next = committed_next(&request);
        let reply = self.deliver(group, request).await?;
        self.pace(group, committed_next, &reply).await;
        Ok(codec::encode_append_reply(&reply))
    }

    /// Passes an append to the Raft core of its replica.
    async fn deliver(
        &self,
        group: &Group,
        request: AppendRequest,
    ) -> Result<AppendReply, TransportError> {
        if let Some(hang) = group.shared().disk.refusal_of_appends() {
            return Err(TransportError::Unreachable(hang.to_string()));
        }
        // openraft would log an error for every heartbeat that it cannot pass to a stopped core.
        if group.has_ended() {
            return Err(super::inbound::stopped(
                &group.fault().unwrap_or_else(|| "it was shut down".to_owned()),
            ));
        }
        check_may_replay(group, &request)?;
        match group.divergence().check_append(&request).await {
            Ok(()) => {}
            Err(Contradiction::Undecided(why)) => return Err(TransportError::Unreachable(why)),
            Err(Contradiction::Diverged(why)) => {
                self.stop_diverged(group, &why);
                return Err(super::inbound::stopped(&why));
            }
        }

        let is_empty = request.entries.is_empty();
        let reply = group
            .raft()
            .append_entries(request)
            .await
            .map_err(|error| super::inbound::stopped(&error))?;
        if reply.is_ok() {
            group.note_accepted();
            // openraft answers a heartbeat while earlier entries are still being written. Wait for
            // those writes, because the leader takes the reply as a sign that this disk works
            // (`replica/step_down.rs`).
            if is_empty && let Some(last) = group.log().last_index() {
                group
                    .log()
                    .wait_durable(last)
                    .await
                    .map_err(|fault| super::inbound::stopped(&fault))?;
            }
        }
        Ok(reply)
    }

    /// Applies backpressure: delays the reply to an accepted append while the apply backlog is too
    /// long, at most until the entries before `committed_next` are applied.
    async fn pace(&self, group: &Group, committed_next: u64, reply: &AppendReply) {
        let bytes_max = self.config.retention.backlog_bytes_max();
        let is_behind = || {
            self.queue.backlog().bytes() > bytes_max
                && group.log().backlog_bytes() > bytes_max / SMALL_SHARE
        };
        if is_behind() && reply.is_ok() && group.partition() != PartitionId::SYSTEM {
            let mut applied = group.applied();
            // An error means that the replica has stopped. The entries are in its log regardless.
            let _ =
                Box::pin(applied.wait_for(|next| *next >= committed_next || !is_behind())).await;
        }
    }

    /// Checks the identity of a stream's message, and that its sender and receiver match those of
    /// the first message.
    fn check_fits(
        &self,
        message: &Envelope,
        head: &Envelope,
        kind: u32,
    ) -> Result<(), TransportError> {
        self.identity.check(message)?;
        if (message.from_node, message.address(), message.kind)
            != (head.from_node, head.address(), kind)
        {
            return Err(TransportError::refused(
                Refusal::Malformed,
                "a stream carries appends between the same two ends only",
            ));
        }
        Ok(())
    }
}

/// Returns the index after the last entry that a follower may apply once it has accepted this
/// append. Returns 0 for an append without entries, which is never delayed.
fn committed_next(request: &AppendRequest) -> u64 {
    let last = request.entries.last().map(|entry| entry.log_id.index);
    last.min(request.leader_commit.map(|committed| committed.index)).map_or(0, |index| index + 1)
}

/// Checks that the replica `sender` can have sent this append as a leader. openraft checks that
/// only in debug assertions, and would otherwise store a log that is out of order.
pub(crate) fn check_well_formed(
    request: &AppendRequest,
    sender: u64,
) -> Result<(), TransportError> {
    let malformed = |why: String| {
        Err(TransportError::refused(Refusal::Malformed, format!("an append is malformed: {why}")))
    };
    let vote = &request.vote;
    if !vote.committed || vote.leader_id.node_id != sender {
        return malformed(format!("replica {sender} does not lead with the vote {vote}"));
    }

    let is_possible = |id: LogId| id.leader_id <= vote.leader_id && id.index < u64::MAX;
    let mut previous = request.prev_log_id;
    for id in request.entries.iter().map(|entry| entry.log_id) {
        let follows = |previous: LogId| {
            previous.leader_id <= id.leader_id && previous.index.checked_add(1) == Some(id.index)
        };
        if !previous.map_or(id.index == 0, follows) {
            return malformed(format!("the entry {id} does not follow its predecessor"));
        }
        previous = Some(id);
    }
    match previous.filter(|last| !is_possible(*last)) {
        Some(last) => {
            malformed(format!("the leader with the vote {vote} cannot have the entry {last}"))
        }
        None => Ok(()),
    }
}

/// Checks whether an empty replica may replay the log from the group's first entry. That is allowed
/// only if the replica is a founding member and the partition's range epoch is still the initial
/// one. Any other replica was created under a newer descriptor, and must not replay commands that
/// ran under older ones. After a refusal, a leader that still has its whole log soon trims it
/// (`upkeep/compaction.rs`) and sends a snapshot instead.
fn check_may_replay(group: &Group, request: &AppendRequest) -> Result<(), TransportError> {
    let first =
        request.entries.first().filter(|first| first.log_id.index == 0).map(|first| &first.payload);
    if let Some(EntryPayload::Membership(founders)) = first
        && (founders.get_node(&group.replica().0).is_none() || group.descriptor().epoch.bounds > 1)
        && group.log().last_index().is_none()
    {
        let why = format!(
            "replica {} of {} joined later, and begins with a snapshot",
            group.replica(),
            group.partition()
        );
        return Err(TransportError::Unreachable(why));
    }
    Ok(())
}

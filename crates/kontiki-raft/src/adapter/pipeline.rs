//! Pipelines the appends from one leader to one follower. It takes appends from openraft, sends
//! them over a link without waiting for earlier replies, and returns the replies in order.
//! openraft's replication task drives both directions.
//!
//! **Invariant:** all unanswered appends were sent over the same link, so the follower receives
//! them in order.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use futures::stream::Fuse;
use futures::{FutureExt, Stream, StreamExt};
use kontiki_types::limits;
use tokio::sync::oneshot;
use tokio::time::{Duration, Instant, Sleep, sleep};

use crate::adapter::acknowledged::SILENT_AFTER;
use crate::adapter::link::{AppendResult, Lane, Link};
use crate::adapter::peer::{Expected, Peer};
use crate::base::transport::TransportError;
use crate::base::type_config::{AppendRequest, append_bytes};

/// An append that carries only the commit index is delayed by this many round-trip times, in case
/// an append with entries follows and carries the index instead. Otherwise every second append
/// would be empty during continuous writes. Writers are not affected, because they wait for the
/// commit on the leader. A follower applies the entries that much later, which can delay reads
/// there.
const COMMIT_WAITS_ROUND_TRIPS: u32 = 8;
/// The lower and upper limits on how long an append with only the commit index is delayed.
const COMMIT_WAITS_MIN: Duration = Duration::from_millis(2);
const COMMIT_WAITS_MAX: Duration = Duration::from_millis(20);
/// How often a pipeline that is waiting for a reply checks whether it blocks log trimming.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The stream of replies to the appends in `requests`. It ends after its first error and when the
/// replica stops, because openraft keeps polling it until it ends, even after closing the
/// replication.
pub(super) struct Pipeline<'p, S> {
    peer: &'p Peer,
    requests: Fuse<S>,
    /// The append that was taken from `requests` but not sent yet.
    next: Option<AppendRequest>,
    /// Fires when the append in `next` must be sent even though it has no entries. The timer is
    /// reused, because resetting one is cheaper than creating one.
    commit_due: Pin<Box<Sleep>>,
    round_trip: Duration,
    /// Whether the last append used the shared link or this group's own.
    lane: Option<Lane>,
    shared: Option<Arc<Link>>,
    single: Option<Arc<Link>>,
    unanswered: VecDeque<Sent>,
    unanswered_bytes: usize,
    answered_at: Instant,
    next_check: Pin<Box<Sleep>>,
    has_failed: bool,
    /// Whether the follower has not replied since an error, also one of an earlier pipeline.
    is_backing_off: &'p AtomicBool,
}

struct Sent {
    expected: Expected,
    at: Instant,
    bytes: usize,
    /// The index of the append's first entry.
    first: u64,
    answer: oneshot::Receiver<AppendResult>,
}

impl<'p, S: Stream<Item = AppendRequest> + Unpin> Pipeline<'p, S> {
    pub(super) fn new(peer: &'p Peer, requests: S, is_backing_off: &'p AtomicBool) -> Self {
        Self {
            peer,
            requests: requests.fuse(),
            next: None,
            commit_due: Box::pin(sleep(Duration::ZERO)),
            round_trip: Duration::ZERO,
            lane: None,
            shared: None,
            single: None,
            unanswered: VecDeque::new(),
            unanswered_bytes: 0,
            answered_at: Instant::now(),
            next_check: Box::pin(sleep(CHECK_EVERY)),
            has_failed: false,
            is_backing_off,
        }
    }

    /// Polls `requests` until the append in `next` is due to be sent, and returns whether it is
    /// due.
    fn poll_due(&mut self, context: &mut Context<'_>) -> Result<bool, TransportError> {
        // After an error, openraft sleeps before each further append that is asked for, and a reply
        // does not end a sleep that has begun. So ask for none until the first has its reply.
        if !self.unanswered.is_empty() && self.is_backing_off.load(Ordering::Relaxed) {
            return Ok(false);
        }

        // The first append of a pipeline probes for the end of the follower's log and is never
        // delayed.
        while self.next.as_ref().is_none_or(|next| next.entries.is_empty() && self.lane.is_some()) {
            let request = match self.requests.poll_next_unpin(context) {
                Poll::Ready(Some(request)) => request,
                Poll::Ready(None) => break,
                Poll::Pending => {
                    return Ok(
                        self.next.is_some() && self.commit_due.poll_unpin(context).is_ready()
                    );
                }
            };

            if request.entries.is_empty() {
                self.check_not_purged(&request)?;
                // Send the commit index at once during a split, because the new partition has no
                // leader until the followers know that the split is committed.
                if self.peer.acknowledged.is_splitting() {
                    self.next = Some(request);
                    break;
                }
                if self.next.is_none() {
                    let wait = (self.round_trip * COMMIT_WAITS_ROUND_TRIPS)
                        .clamp(COMMIT_WAITS_MIN, COMMIT_WAITS_MAX);
                    self.commit_due.as_mut().reset(Instant::now() + wait);
                }
            }
            self.next = Some(request);
        }

        Ok(self.next.is_some())
    }

    /// Fails if a request is empty because its entries were purged. openraft would keep requesting
    /// them. The error makes it re-examine the log and send a snapshot.
    fn check_not_purged(&self, request: &AppendRequest) -> Result<(), TransportError> {
        if request.prev_log_id.map_or(0, |previous| previous.index + 1)
            < self.peer.log.first_index()
        {
            let why = "the entries that this replica lacks were purged from the leader's log; it \
                       gets a snapshot";
            return Err(TransportError::Unreachable(why.to_owned()));
        }
        Ok(())
    }

    /// Chooses between the shared link and this group's own for an append of this size. Switching
    /// requires waiting for all replies, so a group that has left the shared link returns only when
    /// it has far less data in flight.
    fn lane_for(&self, bytes: usize) -> Lane {
        let has_left = self.lane == Some(Lane::Single) && !self.unanswered.is_empty();
        let fits = self.unanswered_bytes + bytes
            <= limits::SHARED_BYTES_MAX / if has_left { 4 } else { 1 };
        if fits { Lane::Shared } else { Lane::Single }
    }

    /// Returns the link for an append of this size, or `None` while the append must wait for
    /// replies or for the connection.
    fn link_for(&mut self, bytes: usize, context: &Context<'_>) -> Option<&Link> {
        let peer = self.peer;
        let lane = self.lane_for(bytes);
        let link = if lane == Lane::Shared { &mut self.shared } else { &mut self.single };
        if self.unanswered.is_empty() {
            self.lane = Some(lane);
            link.take_if(|link| link.has_ended());
            return Some(link.get_or_insert_with(|| match lane {
                Lane::Shared => peer.links.shared(peer.to_node),
                Lane::Single => peer.links.single(peer.to_node, peer.address()),
            }));
        }
        let has_room = self.unanswered.len() < limits::APPENDS_UNANSWERED_MAX
            && self.unanswered_bytes < limits::APPEND_BYTES_UNANSWERED_MAX;
        // Unsent entries stay in the log, rather than in a queue, until the connection can take
        // them.
        link.as_deref().filter(|link| {
            has_room
                && self.lane == Some(lane)
                && (lane == Lane::Shared || link.is_drained(context))
        })
    }

    /// Sends the appends that are due, as long as the link has capacity.
    fn send_due(&mut self, context: &mut Context<'_>) -> Result<(), TransportError> {
        while self.poll_due(context)?
            && let Some(request) = self.next.take()
        {
            let peer = self.peer;
            let expected = Expected::of(&request);
            let bytes = append_bytes(&request);
            let Some(link) = self.link_for(bytes, context) else {
                self.next = Some(request);
                break;
            };
            peer.acknowledged.note_commit_sent(request.leader_commit);
            let first = request.prev_log_id.map_or(0, |previous| previous.index + 1);
            let at = Instant::now();
            let answer = link.send(peer.address(), request)?;
            self.unanswered.push_back(Sent { expected, at, bytes, first, answer });
            self.unanswered_bytes += bytes;
        }
        Ok(())
    }

    /// Polls for the reply to the oldest append. Returns `None` if no append is unanswered.
    fn poll_answer(&mut self, context: &mut Context<'_>) -> Poll<Option<AppendResult>> {
        let Some(Sent { expected, at, bytes, answer, .. }) = self.unanswered.front_mut() else {
            return Poll::Ready(None);
        };
        let answer = ready!(answer.poll_unpin(context));
        let answer = answer.unwrap_or_else(|_| {
            Err(TransportError::Unreachable("the link was dropped".to_owned()))
        });
        let answer = answer.and_then(|reply| self.peer.believable(expected, *at, reply));
        self.answered_at = Instant::now();
        self.round_trip = self.answered_at - *at;
        self.unanswered_bytes -= *bytes;
        self.unanswered.pop_front();
        Poll::Ready(Some(answer))
    }

    /// Fails if the follower is unresponsive and the entries in flight to it are scheduled for
    /// purging. Otherwise this pipeline would block the purge: the connection stays healthy if only
    /// the follower's disk hangs, and openraft never purges entries that are in flight. A missing
    /// reply alone is not an error, because the link may be slow.
    fn poll_given_up(&mut self, context: &mut Context<'_>) -> Poll<TransportError> {
        loop {
            ready!(self.next_check.poll_unpin(context));
            if let Some(oldest) = self.unanswered.front()
                && oldest.at.max(self.answered_at).elapsed() >= SILENT_AFTER
                && self.peer.acknowledged.is_to_be_purged(oldest.first)
            {
                let why = format!(
                    "{} has answered no append for {SILENT_AFTER:?}; it gets a snapshot",
                    self.peer.to_node
                );
                return Poll::Ready(TransportError::Unreachable(why));
            }
            self.next_check.as_mut().reset(Instant::now() + CHECK_EVERY);
        }
    }

    /// Sends the appends that are due, and polls for the next reply or error.
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Option<AppendResult>> {
        // Check for replies first. Polling openraft for requests costs more, and the next poll will
        // do it.
        if let answered @ Poll::Ready(Some(_)) = self.poll_answer(context) {
            return answered;
        }
        self.send_due(context)?;
        match self.poll_answer(context) {
            Poll::Ready(None) if !self.requests.is_done() => Poll::Pending,
            Poll::Pending => self.poll_given_up(context).map(|error| Some(Err(error))),
            answered => answered,
        }
    }
}

impl<S: Stream<Item = AppendRequest> + Unpin> Stream for Pipeline<'_, S> {
    type Item = AppendResult;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<AppendResult>> {
        // A replica that stops closes its replication streams, which wakes this task. If this
        // stream was already closed, the `next_check` timer wakes the task instead.
        if self.has_failed || self.peer.has_stopped() {
            return Poll::Ready(None);
        }
        let reply = ready!(self.poll_reply(context));
        if let Some(reply) = &reply {
            self.has_failed = reply.is_err();
            self.is_backing_off.store(reply.is_err(), Ordering::Relaxed);
        }
        Poll::Ready(reply)
    }
}

//! The client's sessions with the partitions. Each write has a sequence number in a session, so
//! that the partition applies a retried write only once.
//!
//! ```text
//!   Sessions ──> Slot { session, wait queue }    one per partition and namespace, shared by all callers
//!                  │ begin: a new sequence number, in the order of arrival; the first caller opens the session
//!                  v
//!                Ticket ── drop ──> the write is finished: `acknowledged_below` may advance, which lets as many callers begin
//! ```
//!
//! **Invariant:** each sequence number is assigned once, and always identifies the same write.
//!
//! **Invariant:** the span from the oldest outstanding sequence number to the newest is at most
//! `limits::SESSION_REPLIES_MAX`, and its replies take at most `limits::SESSION_BYTES_MAX`. A
//! session at either limit is full. A partition caches that much for each session, so it never
//! evicts a reply that a caller is still waiting for.
//!
//! Each namespace has a separate session with a partition. A write that is throttled by its
//! namespace's quota keeps its sequence number, so in a shared session it would block the writes of
//! other namespaces.
//!
//! A caller that drops its future releases its sequence number. If the write arrives later, the
//! partition rejects it as too old. A caller that only stops polling keeps its number, and the
//! session fills up. The client then opens another session for new writes, and the paused write can
//! still finish in the old one.

mod reply_size;
mod wait_queue;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kontiki_types::limits::SESSION_REPLIES_MAX;
use kontiki_types::{CallError, NamespaceId, PartitionId, RequestId, SessionId};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use self::reply_size::WINDOW_BYTES;
pub(super) use self::reply_size::{REPLY_BYTES_MIN, reply_bytes};
use self::wait_queue::{Arrival, RESERVED_FOR, WaitQueue};
use super::takeover::TAKE_OVER_AFTER;

/// A session that has had no free sequence number for this long is replaced, even if most of its
/// writes are still in progress. Before that, a full session blocks new writes, which is the
/// intended backpressure while its partition is slow.
const FULL_FOR_MAX: Duration = Duration::from_secs(5);

/// The sequence numbers of one session.
#[derive(Debug)]
struct Sequences {
    next: u64,
    /// The unfinished writes, each with the value of `total_bytes` before it began.
    outstanding: BTreeMap<u64, u64>,
    span_max: u64,
    /// The size of the replies to all writes so far.
    total_bytes: u64,
    /// The size of the reply to the latest write, which serves as the estimate for the next ones.
    last_bytes: u64,
    /// The time at which the session ran out of free sequence numbers, if it is still full.
    full_since: Option<Instant>,
}

impl Sequences {
    fn new(span_max: u64) -> Self {
        Self {
            next: 1,
            outstanding: BTreeMap::new(),
            span_max,
            total_bytes: 0,
            last_bytes: REPLY_BYTES_MIN,
            full_since: None,
        }
    }

    /// Returns the lowest sequence number whose write has not finished, or the next number if all
    /// have.
    fn floor(&self) -> u64 {
        self.outstanding.first_key_value().map_or(self.next, |(sequence, _)| *sequence)
    }

    /// Returns about how many writes may begin. If that is not zero, one may, whatever the size of
    /// its reply.
    fn free(&self) -> u64 {
        let (floor, bytes_before) =
            self.outstanding.first_key_value().unwrap_or((&self.next, &self.total_bytes));
        let free_bytes = WINDOW_BYTES.saturating_sub(self.total_bytes - bytes_before);
        (self.span_max - (self.next - floor)).min(free_bytes.div_ceil(self.last_bytes))
    }

    /// Returns about how many writes fit into the session at a time.
    fn capacity(&self) -> u64 {
        self.span_max.min(WINDOW_BYTES.div_ceil(self.last_bytes))
    }

    fn begin(&mut self, reply_bytes: u64) -> Option<u64> {
        if self.free() == 0 {
            return None;
        }

        let sequence = self.next;
        self.next += 1;
        self.outstanding.insert(sequence, self.total_bytes);
        self.total_bytes += reply_bytes;
        self.last_bytes = reply_bytes;
        if self.free() == 0 {
            self.full_since = Some(Instant::now());
        }
        Some(sequence)
    }

    /// Returns whether the session appears to be blocked by writes whose callers have stopped
    /// polling.
    fn is_blocked(&self) -> bool {
        let is_mostly_finished = self.outstanding.len() as u64 <= (self.next - self.floor()) / 2;
        let wait_max = if is_mostly_finished { TAKE_OVER_AFTER } else { FULL_FOR_MAX };
        self.full_since.is_some_and(|since| since.elapsed() >= wait_max)
    }

    fn finish(&mut self, sequence: u64) {
        self.outstanding.remove(&sequence);
        if self.full_since.is_some() && self.free() > 0 {
            self.full_since = None;
        }
    }
}

/// One open session.
#[derive(Debug)]
struct Session {
    id: SessionId,
    sequences: Sequences,
}

/// The sequence number of one write. Dropping it marks the number as finished, because no caller
/// waits for the reply any more.
#[derive(Debug)]
pub(crate) struct Ticket {
    slot: Arc<Slot>,
    session: SessionId,
    sequence: u64,
    /// How many times the session's whole span of numbers was used while the caller waited.
    pub(crate) spans_waited: u32,
}

impl Ticket {
    /// Returns the request id for the next attempt: the same sequence number, with the current
    /// `acknowledged_below`.
    pub(crate) fn request_id(&self) -> RequestId {
        let mut state = self.slot.0.lock();
        state.attempts += 1;
        let acknowledged_below = state.sequences_of(self.session).floor();
        RequestId { session: self.session, sequence: self.sequence, acknowledged_below }
    }

    /// The session that the number belongs to.
    pub(crate) fn session(&self) -> SessionId {
        self.session
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.slot.change(|state| {
            state.sequences_of(self.session).finish(self.sequence);
            state.retired.retain(|session| !session.sequences.outstanding.is_empty());
        });
    }
}

/// The session with one partition, and the callers that wait for it.
#[derive(Debug, Default)]
struct Slot(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    current: Option<Session>,
    /// The former sessions that still have writes in progress.
    retired: Vec<Session>,
    /// When a caller began to open a session, if one is doing so.
    opening_since: Option<Instant>,
    queue: WaitQueue,
    /// The number of attempts that all writes have made.
    attempts: u64,
}

impl Slot {
    /// Changes the state, and wakes the callers that can proceed afterwards.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.0.lock();
        let result = change(&mut state);
        if state.queue.has_waiters() {
            let free = state.free();
            let wakers = state.queue.reserve(free);
            drop(state);
            wakers.into_iter().for_each(Waker::wake);
        }
        result
    }
}

impl State {
    /// Returns how many callers can proceed. Without a session, one caller may open it. Another
    /// takes over if that one is slow, because it may never be polled again.
    fn free(&self) -> usize {
        match &self.current {
            Some(session) => session.sequences.free() as usize,
            None => {
                self.opening_since.is_none_or(|since| since.elapsed() >= TAKE_OVER_AFTER).into()
            }
        }
    }

    fn begin(&mut self, slot: &Arc<Slot>, reply_bytes: u64) -> Option<Ticket> {
        let session = self.current.as_mut()?;
        let sequence = session.sequences.begin(reply_bytes)?;
        Some(Ticket { slot: Arc::clone(slot), session: session.id, sequence, spans_waited: 0 })
    }

    fn sequences_of(&mut self, id: SessionId) -> &mut Sequences {
        let session =
            self.current.iter_mut().chain(&mut self.retired).find(|session| session.id == id);
        &mut session.expect("invariant: a session is kept while it has tickets").sequences
    }

    fn retire_if(&mut self, is_over: impl FnOnce(&mut Session) -> bool) {
        let over = self.current.take_if(is_over);
        self.retired.extend(over.filter(|session| !session.sequences.outstanding.is_empty()));
    }
}

/// A caller in the wait queue. Dropping it passes its turn on.
struct Waiter {
    slot: Arc<Slot>,
    place: Arrival,
    reply_bytes: u64,
    attempts_before: u64,
    /// When this caller began to open a session.
    opening_since: Option<Instant>,
}

impl Waiter {
    fn join(slot: Arc<Slot>, reply_bytes: u64) -> Self {
        let (place, attempts_before) = slot.change(|state| (state.queue.join(), state.attempts));
        Self { slot, place, reply_bytes, attempts_before, opening_since: None }
    }

    /// Returns a ticket, or `None` if this caller is to open the session.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<Option<Ticket>> {
        self.slot.change(|state| {
            state.retire_if(|session| session.sequences.is_blocked());
            let free = state.free();
            if !state.queue.take_turn(self.place, free, cx.waker()) {
                return Poll::Pending;
            }

            let Some(mut ticket) = state.begin(&self.slot, self.reply_bytes) else {
                self.opening_since = Some(Instant::now());
                state.opening_since = self.opening_since;
                return Poll::Ready(None);
            };
            let spans = (state.attempts - self.attempts_before)
                / state.sequences_of(ticket.session).capacity();
            ticket.spans_waited = spans.try_into().unwrap_or(u32::MAX);
            Poll::Ready(Some(ticket))
        })
    }

    /// Makes a newly opened session the current one, and takes its first number.
    fn install(&self, id: SessionId) -> Ticket {
        self.slot.change(|state| {
            state.retire_if(|_| true);
            state.current =
                Some(Session { id, sequences: Sequences::new(SESSION_REPLIES_MAX as u64) });
            state
                .begin(&self.slot, self.reply_bytes)
                .expect("invariant: a new session has free numbers")
        })
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.slot.change(|state| {
            state.queue.leave(self.place);
            if state.opening_since == self.opening_since {
                state.opening_since = None;
            }
        });
    }
}

/// The writes to one partition in one namespace share a session.
pub(crate) type SessionKey = (PartitionId, NamespaceId);

/// The sessions of one client.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    slots: Mutex<BTreeMap<SessionKey, Arc<Slot>>>,
}

impl Sessions {
    /// Like [`Sessions::begin`], but returns `None` instead of opening a session or waiting.
    pub(crate) fn try_begin(&self, place: SessionKey, reply_bytes: u64) -> Option<Ticket> {
        let slots = self.slots.lock();
        let slot = slots.get(&place)?;
        let mut state = slot.0.lock();
        if state.queue.admits_newcomer(state.free()) {
            state.begin(slot, reply_bytes)
        } else {
            None
        }
    }

    /// Assigns a sequence number in the client's session for `place`, to callers in the order of
    /// their arrival. Opens the session with `open` if there is none, and waits while the session
    /// has no free number. This has no deadline, and fails only if `open` fails.
    pub(crate) async fn begin<O>(
        &self,
        place: SessionKey,
        reply_bytes: u64,
        open: O,
    ) -> Result<Ticket, CallError>
    where
        O: AsyncFnOnce() -> Result<SessionId, CallError>,
    {
        let slot = Arc::clone(self.slots.lock().entry(place).or_default());

        // Nothing reports that the callers ahead are no longer polled, so look again from time to
        // time, and soon if they have left numbers unused.
        let has_unused = slot.0.lock().free() > 0;
        let mut look_after = if has_unused { RESERVED_FOR } else { TAKE_OVER_AFTER };
        let mut waiter = Waiter::join(slot, reply_bytes);
        loop {
            match timeout(look_after, poll_fn(|cx| waiter.poll_turn(cx))).await {
                Ok(Some(ticket)) => return Ok(ticket),
                Ok(None) => break,
                Err(_) => look_after = TAKE_OVER_AFTER,
            }
        }

        let opened = Box::pin(open()).await?;
        Ok(waiter.install(opened))
    }

    /// Stops using a session that the partition no longer knows. Its writes in progress run to
    /// completion, and the next write opens a new session.
    pub(crate) fn retire(&self, place: SessionKey, session: SessionId) {
        let Some(slot) = self.slots.lock().get(&place).cloned() else { return };
        slot.change(|state| state.retire_if(|current| current.id == session));
    }
}

#[cfg(test)]
mod tests;

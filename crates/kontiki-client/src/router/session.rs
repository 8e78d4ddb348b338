//! The client's sessions with the partitions. Each write has a sequence number in a session, so that the partition applies
//! a retried write only once.
//!
//! ```text
//!   Sessions -------------------> Session { id, book }        one per partition and namespace, opened by the first write
//!                                        |                    and shared by all callers; `sequences` tracks its sequence numbers
//!                                        | begin: a new sequence number
//!                                        v
//!                                      Ticket --drop--> the write is finished: `acknowledged_below` may advance past its number
//! ```
//!
//! **Invariant:** each sequence number is assigned once, and always identifies the same write.
//!
//! **Invariant:** the span from the oldest outstanding sequence number to the newest is at most `limits::SESSION_REPLIES_MAX`. A
//! session at that limit is full. A partition caches that many replies for each session, so it never evicts a reply that a caller
//! is still waiting for.
//!
//! Each namespace has a separate session with a partition. A write that is throttled by its namespace's quota keeps its sequence
//! number, so in a shared session it would block the writes of other namespaces.
//!
//! A caller that drops its future releases its sequence number. If the write arrives later, the partition rejects it as too old.
//! A caller that only stops polling keeps its number, and the session fills up. The client then opens another session for new
//! writes, and the paused write can still finish in the old one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::limits::SESSION_REPLIES_MAX;
use kontiki_types::{CallError, NamespaceId, PartitionId, RequestId, SessionId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::takeover::{TAKE_OVER_AFTER, TakeoverLock};

/// A session that has had no free sequence number for this long is replaced, even if most of its writes are still in progress.
/// Before that, a full session blocks new writes, which is the intended backpressure while its partition is slow.
const FULL_FOR_MAX: Duration = Duration::from_secs(5);

/// The sequence numbers of one session.
#[derive(Debug)]
struct Sequences {
    next: u64,
    outstanding: BTreeSet<u64>,
    span_max: u64,
    /// The time at which the session ran out of free sequence numbers, if it is still full.
    full_since: Option<Instant>,
}

impl Sequences {
    fn new(span_max: u64) -> Self {
        Self { next: 1, outstanding: BTreeSet::new(), span_max, full_since: None }
    }

    /// Returns the lowest sequence number whose write has not finished, or the next number if all have.
    fn floor(&self) -> u64 {
        self.outstanding.first().copied().unwrap_or(self.next)
    }

    fn begin(&mut self) -> Option<u64> {
        if self.next - self.floor() >= self.span_max {
            self.full_since.get_or_insert_with(Instant::now);
            return None;
        }
        self.full_since = None;
        let sequence = self.next;
        self.next += 1;
        self.outstanding.insert(sequence);
        Some(sequence)
    }

    /// Returns whether the session appears to be blocked by writes whose callers have stopped polling.
    fn is_blocked(&self) -> bool {
        let is_mostly_finished = self.outstanding.len() as u64 <= self.span_max / 2;
        let wait_max = if is_mostly_finished { TAKE_OVER_AFTER } else { FULL_FOR_MAX };
        self.full_since.is_some_and(|since| since.elapsed() >= wait_max)
    }

    fn finish(&mut self, sequence: u64) {
        self.outstanding.remove(&sequence);
    }
}

/// One open session.
#[derive(Debug)]
struct Session {
    id: SessionId,
    sequences: Mutex<Sequences>,
    /// Notified when a write finishes and releases its sequence number.
    room: Notify,
}

impl Session {
    fn begin(self: &Arc<Self>) -> Option<Ticket> {
        let sequence = self.sequences.lock().begin()?;
        Some(Ticket { session: Arc::clone(self), sequence })
    }
}

/// The sequence number of one write. Dropping it marks the number as finished, because no caller waits for the reply any
/// more.
#[derive(Debug)]
pub(crate) struct Ticket {
    session: Arc<Session>,
    sequence: u64,
}

impl Ticket {
    /// Returns the request id for the next attempt: the same sequence number, with the current `acknowledged_below`.
    pub(crate) fn request_id(&self) -> RequestId {
        let acknowledged_below = self.session.sequences.lock().floor();
        RequestId { session: self.session.id, sequence: self.sequence, acknowledged_below }
    }

    /// The session that the number belongs to.
    pub(crate) fn session(&self) -> SessionId {
        self.session.id
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.session.sequences.lock().finish(self.sequence);
        self.session.room.notify_waiters();
    }
}

/// The session with one partition, if there is one.
#[derive(Debug, Default)]
struct Slot {
    current: Mutex<Option<Arc<Session>>>,
    /// Held while a session is being opened, so that concurrent callers share one new session.
    opening: TakeoverLock,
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
    pub(crate) fn try_begin(&self, place: SessionKey) -> Option<Ticket> {
        self.slots.lock().get(&place)?.current.lock().as_ref()?.begin()
    }

    /// Assigns a sequence number in the client's session for `place`. Opens the session with `open` if there is none, and waits
    /// while the session has no free number. This has no deadline, and fails only if `open` fails.
    pub(crate) async fn begin<O>(&self, place: SessionKey, open: O) -> Result<Ticket, CallError>
    where
        O: AsyncFnOnce() -> Result<SessionId, CallError>,
    {
        let slot = Arc::clone(self.slots.lock().entry(place).or_default());
        let mut open = Some(open);
        loop {
            let session = slot.current.lock().clone();
            let session = match session {
                Some(session) => session,
                None => {
                    let _one = slot.opening.lock().await;
                    let opened = slot.current.lock().clone();
                    match (opened, open.take()) {
                        (Some(session), kept) => {
                            open = kept;
                            session
                        }
                        (None, Some(open)) => slot.install(open().await?),
                        (None, None) => return Err(CallError::unavailable("the newly opened session no longer exists")),
                    }
                }
            };
            if let Some(ticket) = session.begin() {
                return Ok(ticket);
            }

            // Register for the notification before trying again, so that a number released in between is not missed.
            let mut room = std::pin::pin!(session.room.notified());
            room.as_mut().enable();
            if let Some(ticket) = session.begin() {
                return Ok(ticket);
            }

            let is_blocked = session.sequences.lock().is_blocked();
            if is_blocked {
                self.retire(place, session.id);
            } else {
                let _ = timeout(TAKE_OVER_AFTER, room).await;
            }
        }
    }

    /// Stops using a session that is blocked by paused writes, or that the partition no longer knows. Its writes in progress run
    /// to completion, and the next write opens a new session.
    pub(crate) fn retire(&self, place: SessionKey, session: SessionId) {
        let Some(slot) = self.slots.lock().get(&place).cloned() else { return };
        let mut current = slot.current.lock();
        if let Some(gone) = current.take_if(|known| known.id == session) {
            gone.room.notify_waiters();
        }
    }
}

impl Slot {
    fn install(&self, id: SessionId) -> Arc<Session> {
        let sequences = Mutex::new(Sequences::new(SESSION_REPLIES_MAX as u64));
        let session = Arc::new(Session { id, sequences, room: Notify::new() });
        *self.current.lock() = Some(Arc::clone(&session));
        session
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::Version;
    use proptest::prelude::*;

    use super::*;

    const P: PartitionId = PartitionId(2);

    fn id(opened: u64) -> SessionId {
        SessionId { partition: P, opened: Version(opened) }
    }

    #[tokio::test]
    async fn callers_who_come_together_open_one_session() {
        let sessions = Sessions::default();
        let opened = std::sync::atomic::AtomicU64::new(0);
        let begin = || {
            sessions.begin((P, NamespaceId::DEFAULT), async || {
                tokio::task::yield_now().await;
                Ok(id(1 + opened.fetch_add(1, std::sync::atomic::Ordering::SeqCst)))
            })
        };
        let (a, b, c) = tokio::join!(begin(), begin(), begin());
        let mut numbers: Vec<_> = [&a, &b, &c].map(|t| t.as_ref().expect("opened").request_id().sequence).into();
        numbers.sort_unstable();
        assert_eq!((numbers, opened.into_inner()), (vec![1, 2, 3], 1));
    }

    #[tokio::test]
    async fn an_opening_that_fails_is_told_and_the_next_caller_opens() {
        let sessions = Sessions::default();
        let error =
            sessions.begin((P, NamespaceId::DEFAULT), async || Err(CallError::unavailable("no"))).await.expect_err("not opened");
        assert!(error.to_string().contains("no"));
        let ticket = sessions.begin((P, NamespaceId::DEFAULT), async || Ok(id(5))).await.expect("opened");
        assert_eq!(ticket.session(), id(5));
    }

    #[tokio::test]
    async fn acknowledged_below_is_the_oldest_that_is_still_waited_for() {
        let sessions = Sessions::default();
        let begin = || sessions.begin((P, NamespaceId::DEFAULT), async || Ok(id(1)));
        let first = begin().await.expect("1");
        let second = begin().await.expect("2");
        assert_eq!(second.request_id().acknowledged_below, 1);
        drop(first);
        assert_eq!(second.request_id(), RequestId { session: id(1), sequence: 2, acknowledged_below: 2 });
        drop(second);
        assert_eq!(begin().await.expect("3").request_id().acknowledged_below, 3);
    }

    #[tokio::test]
    async fn a_full_session_makes_callers_wait_for_the_oldest() {
        let sessions = Arc::new(Sessions::default());
        let mut held = Vec::new();
        for _ in 0..SESSION_REPLIES_MAX {
            held.push(sessions.begin((P, NamespaceId::DEFAULT), async || Ok(id(1))).await.expect("room"));
        }
        let waiting = tokio::spawn({
            let sessions = Arc::clone(&sessions);
            async move {
                sessions.begin((P, NamespaceId::DEFAULT), async || Ok(id(2))).await.map(|ticket| ticket.request_id().sequence)
            }
        });
        drop(held.pop());
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished(), "the oldest still holds the window");
        drop(held.remove(0));
        let sequence = waiting.await.expect("no panic").expect("room");
        assert_eq!(sequence, SESSION_REPLIES_MAX as u64 + 1);
    }

    #[tokio::test]
    async fn a_retired_session_is_replaced_and_its_waiters_move_on() {
        let sessions = Arc::new(Sessions::default());
        let mut held = Vec::new();
        for _ in 0..SESSION_REPLIES_MAX {
            held.push(sessions.begin((P, NamespaceId::DEFAULT), async || Ok(id(1))).await.expect("room"));
        }
        let waiting = tokio::spawn({
            let sessions = Arc::clone(&sessions);
            async move { sessions.begin((P, NamespaceId::DEFAULT), async || Ok(id(9))).await.map(|ticket| ticket.request_id()) }
        });
        tokio::task::yield_now().await;
        sessions.retire((P, NamespaceId::DEFAULT), id(7));
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished(), "another session's end is not ours");
        sessions.retire((P, NamespaceId::DEFAULT), id(1));
        let request = waiting.await.expect("no panic").expect("room");
        assert_eq!((request.session, request.sequence), (id(9), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn writes_that_are_not_polled_keep_no_other_write_waiting() {
        let sessions = Sessions::default();
        let place = (P, NamespaceId::DEFAULT);
        let begin = async |opened| {
            let begun = timeout(2 * FULL_FOR_MAX, sessions.begin(place, async || Ok(id(opened))));
            begun.await.expect("in time").expect("a number")
        };
        let mut opening = std::pin::pin!(sessions.begin(place, async || std::future::pending().await));
        assert!(futures::FutureExt::now_or_never(&mut opening).is_none());
        let paused = begin(1).await;
        for _ in 1..SESSION_REPLIES_MAX {
            assert_eq!(begin(2).await.session(), id(1));
        }
        let since = Instant::now();
        let mut all_paused = vec![begin(2).await];
        assert!(since.elapsed() < FULL_FOR_MAX && all_paused[0].session() == id(2));
        assert_eq!(paused.request_id(), RequestId { session: id(1), sequence: 1, acknowledged_below: 1 });
        for _ in 1..SESSION_REPLIES_MAX {
            all_paused.push(begin(3).await);
        }
        assert_eq!(begin(3).await.session(), id(3));
    }

    proptest! {
        #[test]
        fn numbers_are_never_given_twice_and_the_span_is_bounded(steps in proptest::collection::vec((any::<bool>(), any::<u8>()), 1..300)) {
            let mut sequences = Sequences::new(8);
            let mut given = BTreeSet::new();
            let mut open: Vec<u64> = Vec::new();
            for (begin, which) in steps {
                if begin {
                    if let Some(sequence) = sequences.begin() {
                        prop_assert!(given.insert(sequence));
                        open.push(sequence);
                    } else {
                        prop_assert!(!open.is_empty(), "an idle session has room");
                    }
                } else if !open.is_empty() {
                    sequences.finish(open.swap_remove(usize::from(which) % open.len()));
                }
                let floor = sequences.floor();
                prop_assert!(open.iter().all(|sequence| *sequence >= floor && *sequence < floor + 8));
                prop_assert!(floor <= sequences.next);
            }
        }
    }
}

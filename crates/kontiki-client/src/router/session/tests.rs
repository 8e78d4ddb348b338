//! Tests how sequence numbers are assigned, and how callers wait for them.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Wake;

use futures::future::LocalBoxFuture;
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
        sessions.begin((P, NamespaceId::DEFAULT), REPLY_BYTES_MIN, async || {
            tokio::task::yield_now().await;
            Ok(id(1 + opened.fetch_add(1, std::sync::atomic::Ordering::SeqCst)))
        })
    };
    let (a, b, c) = tokio::join!(begin(), begin(), begin());
    let mut numbers: Vec<_> =
        [&a, &b, &c].map(|t| t.as_ref().expect("opened").request_id().sequence).into();
    numbers.sort_unstable();
    assert_eq!((numbers, opened.into_inner()), (vec![1, 2, 3], 1));
}

#[tokio::test]
async fn an_opening_that_fails_is_told_and_the_next_caller_opens() {
    let sessions = Sessions::default();
    let error = sessions
        .begin((P, NamespaceId::DEFAULT), REPLY_BYTES_MIN, async || {
            Err(CallError::unavailable("no"))
        })
        .await
        .expect_err("not opened");
    assert!(error.to_string().contains("no"));
    let ticket = sessions
        .begin((P, NamespaceId::DEFAULT), REPLY_BYTES_MIN, async || Ok(id(5)))
        .await
        .expect("opened");
    assert_eq!(ticket.session(), id(5));
}

#[tokio::test]
async fn acknowledged_below_is_the_oldest_that_is_still_waited_for() {
    let sessions = Sessions::default();
    let begin = || sessions.begin((P, NamespaceId::DEFAULT), REPLY_BYTES_MIN, async || Ok(id(1)));
    let first = begin().await.expect("1");
    let second = begin().await.expect("2");
    assert_eq!(second.request_id().acknowledged_below, 1);
    drop(first);
    assert_eq!(
        second.request_id(),
        RequestId { session: id(1), sequence: 2, acknowledged_below: 2 }
    );
    drop(second);
    assert_eq!(begin().await.expect("3").request_id().acknowledged_below, 3);
}

#[tokio::test]
async fn a_full_session_makes_callers_wait_for_the_oldest() {
    let sessions = Arc::new(Sessions::default());
    let mut held = Vec::new();
    for _ in 0..SESSION_REPLIES_MAX {
        held.push(
            sessions
                .begin((P, NamespaceId::DEFAULT), REPLY_BYTES_MIN, async || Ok(id(1)))
                .await
                .expect("room"),
        );
    }
    let waiting = tokio::spawn({
        let sessions = Arc::clone(&sessions);
        async move {
            sessions
                .begin((P, NamespaceId::DEFAULT), REPLY_BYTES_MIN, async || Ok(id(2)))
                .await
                .map(|ticket| ticket.request_id().sequence)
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
        held.push(
            sessions
                .begin((P, NamespaceId::DEFAULT), REPLY_BYTES_MIN, async || Ok(id(1)))
                .await
                .expect("room"),
        );
    }
    let waiting = tokio::spawn({
        let sessions = Arc::clone(&sessions);
        async move {
            sessions
                .begin((P, NamespaceId::DEFAULT), REPLY_BYTES_MIN, async || Ok(id(9)))
                .await
                .map(|ticket| ticket.request_id())
        }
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
        let begun = timeout(
            2 * FULL_FOR_MAX,
            sessions.begin(place, REPLY_BYTES_MIN, async || Ok(id(opened))),
        );
        begun.await.expect("in time").expect("a number")
    };
    let mut opening = std::pin::pin!(
        sessions.begin(place, REPLY_BYTES_MIN, async || std::future::pending().await)
    );
    assert!(futures::FutureExt::now_or_never(&mut opening).is_none());
    let paused = begin(1).await;
    for _ in 1..SESSION_REPLIES_MAX {
        assert_eq!(begin(2).await.session(), id(1));
    }
    let since = Instant::now();
    let mut all_paused = vec![begin(2).await];
    assert!(since.elapsed() < FULL_FOR_MAX && all_paused[0].session() == id(2));
    assert_eq!(
        paused.request_id(),
        RequestId { session: id(1), sequence: 1, acknowledged_below: 1 }
    );
    for _ in 1..SESSION_REPLIES_MAX {
        all_paused.push(begin(3).await);
    }
    assert_eq!(begin(3).await.session(), id(3));
}

const PLACE: SessionKey = (P, NamespaceId::DEFAULT);

/// Counts the wake-ups of one caller.
#[derive(Default)]
struct WakeUps(AtomicUsize);

impl Wake for WakeUps {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Relaxed);
    }
}

/// A caller that is polled only on demand.
struct Caller<'a> {
    begin: LocalBoxFuture<'a, Result<Ticket, CallError>>,
    wake_ups: Arc<WakeUps>,
}

impl Caller<'_> {
    fn poll(&mut self) -> Option<Ticket> {
        let waker = Waker::from(self.wake_ups.clone());
        let Poll::Ready(ticket) = self.begin.as_mut().poll(&mut Context::from_waker(&waker)) else {
            return None;
        };
        Some(ticket.expect("a number"))
    }

    fn wake_ups(&self) -> usize {
        self.wake_ups.0.load(Relaxed)
    }
}

/// Takes all numbers of a session, and lets `count` more callers wait.
async fn crowd(sessions: &Sessions, count: usize) -> (Vec<Ticket>, Vec<Caller<'_>>) {
    let mut held = Vec::new();
    for _ in 0..SESSION_REPLIES_MAX {
        held.push(sessions.begin(PLACE, REPLY_BYTES_MIN, async || Ok(id(1))).await.expect("room"));
    }

    let wait = |_| {
        let begin = Box::pin(tokio::task::unconstrained(sessions.begin(
            PLACE,
            REPLY_BYTES_MIN,
            async || Ok(id(2)),
        )));
        let mut caller = Caller { begin, wake_ups: Arc::default() };
        assert!(caller.poll().is_none());
        caller
    };
    (held, (0..count).map(wait).collect())
}

#[tokio::test(start_paused = true)]
async fn each_caller_of_a_burst_is_woken_once_and_in_order() {
    let sessions = Sessions::default();
    let (held, mut callers) = crowd(&sessions, 3 * SESSION_REPLIES_MAX).await;
    let mut held = std::collections::VecDeque::from(held);

    for (caller, sequence) in callers.iter_mut().zip(SESSION_REPLIES_MAX as u64 + 1..) {
        assert_eq!(caller.wake_ups(), 0, "it cannot proceed yet");
        held.pop_front();
        assert_eq!(caller.wake_ups(), 1);
        assert!(
            sessions.try_begin(PLACE, REPLY_BYTES_MIN).is_none(),
            "a newcomer does not overtake it"
        );

        let ticket = caller.poll().expect("its turn");
        assert_eq!(ticket.request_id().sequence, sequence);
        held.push_back(ticket);
    }
    assert_eq!(held.back().expect("the last").spans_waited, 2);
}

#[tokio::test(start_paused = true)]
async fn callers_that_come_late_keep_their_turns() {
    let sessions = Sessions::default();
    let (held, mut callers) = crowd(&sessions, 3 * SESSION_REPLIES_MAX).await;
    drop(held);
    tokio::time::advance(2 * RESERVED_FOR).await;

    let tickets: Vec<_> = callers.iter_mut().map_while(Caller::poll).collect();
    assert_eq!(tickets.len(), SESSION_REPLIES_MAX);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_caller_passes_its_turn_on() {
    let sessions = Sessions::default();
    let (mut held, mut callers) = crowd(&sessions, 4).await;
    callers.remove(1);
    held.remove(0);
    callers.remove(0);

    assert_eq!(callers.iter().map(Caller::wake_ups).collect::<Vec<_>>(), [1, 0]);
    assert!(callers[1].poll().is_none() && callers[0].poll().is_some());
}

#[tokio::test(start_paused = true)]
async fn waiting_callers_that_are_not_polled_take_no_numbers() {
    let sessions = Sessions::default();
    let (held, mut paused) = crowd(&sessions, 10 * SESSION_REPLIES_MAX).await;
    drop(held);

    let since = Instant::now();
    let ticket =
        sessions.begin(PLACE, REPLY_BYTES_MIN, async || Ok(id(2))).await.expect("a number");
    assert!(since.elapsed() < 2 * RESERVED_FOR);
    assert_eq!(
        (ticket.session(), ticket.request_id().sequence),
        (id(1), SESSION_REPLIES_MAX as u64 + 1)
    );
    assert!(paused[0].poll().is_some(), "a paused caller keeps its place");
}

proptest! {
    #[test]
    fn the_unacknowledged_replies_fit_into_the_session(
        steps in proptest::collection::vec((any::<u8>(), 0..=8192_u64), 1..300)
    ) {
        let mut sequences = Sequences::new(SESSION_REPLIES_MAX as u64);
        let mut sizes = BTreeMap::new();
        let mut open = Vec::new();
        for (which, adds) in steps {
            let bytes = REPLY_BYTES_MIN + 16 * adds;
            if let Some(sequence) = sequences.begin(bytes) {
                sizes.insert(sequence, bytes);
                open.push(sequence);
            } else {
                prop_assert!(!open.is_empty(), "an idle session has room");
                sequences.finish(open.swap_remove(usize::from(which) % open.len()));
            }
            let kept: u64 = sizes.range(sequences.floor()..).map(|(_, bytes)| bytes).sum();
            prop_assert!(128 + kept <= kontiki_types::limits::SESSION_BYTES_MAX as u64);
        }
    }

    #[test]
    fn numbers_are_never_given_twice_and_the_span_is_bounded(
        steps in proptest::collection::vec((any::<bool>(), any::<u8>()), 1..300)
    ) {
        let mut sequences = Sequences::new(8);
        let mut given = BTreeSet::new();
        let mut open: Vec<u64> = Vec::new();
        for (begin, which) in steps {
            if begin {
                if let Some(sequence) = sequences.begin(REPLY_BYTES_MIN) {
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

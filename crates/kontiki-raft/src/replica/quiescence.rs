//! Quiescence of one replica: while its group has nothing to do, openraft's ticks are off. openraft wakes the core of
//! every replica twenty times a second, busy or not. That, not heartbeats, is what hundreds of idle groups cost.
//!
//! ```text
//!             the leader and its followers are idle              a write, a change of members, a silent leader
//!   Active ───────────────────────────────────────────> Resting ───────────────────────────────────────────> Waking
//!     ^ ^                                                  │                                                   │
//!     │ └── a follower hears from another replica ─────────┘                                                   │
//!     └──── at once on a follower; on a leader when a majority has answered ───────────────────────────────────┘
//! ```
//!
//! `upkeep/heartbeat.rs` finds out which replicas may rest.
//!
//! **Invariant:** safety does not depend on any of this. Votes, terms and logs are openraft's, and a replica that rests
//! answers for them as always.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_types::ReplicaId;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::{Duration, Instant, timeout};

use crate::adapter::raft::{Raft, run_to_completion};
use crate::base::type_config::LogId;

/// How long a leader that wakes waits for a majority. Without one, its writes are refused with that reason.
const AWAKE_WITHIN: Duration = Duration::from_secs(1);

/// Whether openraft's ticks are on. The drawing above says which state may follow.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The ticks are on.
    Active,
    /// The ticks are off.
    Resting,
    /// The ticks are on again, and a leader has yet to hear from a majority: openraft takes no write before.
    Waking,
}

impl State {
    fn ticks(self) -> bool {
        self != Self::Resting
    }
}

/// The quiescence of one replica.
pub(crate) struct Quiescence {
    raft: Raft,
    /// A leader takes no writes if no majority has answered it for this long.
    lease: Duration,
    /// Held while openraft is told.
    state: Mutex<State>,
    /// Whether the state is another than `Active`: for writes and appends, which take no lock.
    is_resting: AtomicBool,
    /// Whether ticks were needed since `idle_for` last looked.
    was_needed: AtomicBool,
    /// Held by the task that wakes a leader; others wait for the same majority.
    waking: tokio::sync::Mutex<()>,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// On a leader: where its log ended, and since when there is nothing to do.
    idle: Option<(LogId, Instant)>,
    /// On a leader: when the last heartbeat was sent that each follower has answered by resting.
    resting: HashMap<ReplicaId, Instant>,
    /// On a follower that rests: when it last heard a heartbeat.
    heard: Option<Instant>,
    /// On a leader: since when no majority answers.
    alone: Option<Instant>,
}

impl Quiescence {
    /// Of a replica that has just started: it is active.
    pub(crate) fn new(raft: Raft, lease: Duration) -> Arc<Self> {
        Arc::new(Self {
            raft,
            lease,
            state: Mutex::new(State::Active),
            is_resting: AtomicBool::new(false),
            was_needed: AtomicBool::new(true),
            waking: tokio::sync::Mutex::default(),
            seen: Mutex::default(),
        })
    }

    /// Whether the replica rests, or is still waking.
    pub(crate) fn is_resting(&self) -> bool {
        self.is_resting.load(Ordering::Acquire)
    }

    /// Wakes the replica if it rests. On a leader it returns when a majority has answered: openraft takes no write
    /// before.
    pub(crate) async fn ensure_active(&self) {
        self.was_needed.store(true, Ordering::Relaxed);
        if !self.is_resting() {
            return;
        }
        let _one_at_a_time = self.waking.lock().await;
        if self.is_resting() {
            self.begin_waking();
            if self.leads() {
                // If no majority answers, openraft refuses the write, and the caller is told why.
                let _ = timeout(AWAKE_WITHIN, self.renew_lease()).await;
            }
            let mut seen = self.seen.lock();
            *seen = Seen { alone: seen.alone, ..Seen::default() };
            drop(seen);
            self.enter(State::Active);
        }
    }

    /// Wakes the replica in the background.
    pub(crate) fn wake(self: &Arc<Self>) {
        let this = self.clone();
        tokio::spawn(async move { this.ensure_active().await });
    }

    /// Notes that openraft was sent a message by another replica: it needs its ticks.
    pub(crate) fn note_heard(self: &Arc<Self>) {
        match self.is_resting() {
            true if self.leads() => self.wake(),
            true => self.enter(State::Active),
            false => {}
        }
    }

    /// On a leader whose log ends at `last`: how long it has had nothing to do.
    pub(crate) fn idle_for(&self, last: LogId) -> Duration {
        let (now, was_needed) = (Instant::now(), self.was_needed.swap(false, Ordering::Relaxed));
        let mut seen = self.seen.lock();
        let idle = seen.idle.filter(|(ended, _)| *ended == last && !was_needed).unwrap_or((last, now));
        seen.idle = Some(idle);
        now.saturating_duration_since(idle.1)
    }

    /// On a leader: notes that a follower rests, by its answer to a heartbeat that was sent at `sent_at`.
    pub(crate) fn note_resting(&self, follower: ReplicaId, sent_at: Instant) {
        self.seen.lock().resting.insert(follower, sent_at);
    }

    /// On a leader without anything to do: rests if all these followers did no longer ago than `silent_after`, else
    /// wakes.
    pub(crate) fn rest_with(self: &Arc<Self>, mut followers: impl Iterator<Item = ReplicaId>, silent_after: Duration) {
        let all_rest = {
            let seen = self.seen.lock();
            followers.all(|follower| seen.resting.get(&follower).is_some_and(|at| at.elapsed() < silent_after))
        };
        if !all_rest {
            if self.is_resting() {
                self.wake();
            }
        } else if let Ok(_waking) = self.waking.try_lock() {
            // Unless a task wakes it just now.
            self.enter(State::Resting);
        }
    }

    /// On a follower: rests, because its leader has just said that there is nothing to do.
    pub(crate) fn rest(&self) {
        self.seen.lock().heard = Some(Instant::now());
        self.enter(State::Resting);
    }

    /// How long a leader goes on without an answer of a majority.
    pub(crate) fn lease(&self) -> Duration {
        self.lease
    }

    /// Whether this is a follower that rests.
    pub(crate) fn is_resting_follower(&self) -> bool {
        self.is_resting() && !self.leads()
    }

    /// On a follower that rests: how long ago it heard its leader.
    pub(crate) fn silence(&self) -> Option<Duration> {
        Some(self.seen.lock().heard?.elapsed())
    }

    /// On a leader: how long no majority has answered, if none does now.
    pub(crate) fn alone_for(&self, is_alone: bool) -> Option<Duration> {
        let mut seen = self.seen.lock();
        seen.alone = is_alone.then(|| seen.alone.unwrap_or_else(Instant::now));
        Some(seen.alone?.elapsed())
    }

    pub(crate) fn leads(&self) -> bool {
        self.raft.metrics().borrow_watched().state.is_leader()
    }

    async fn renew_lease(&self) {
        let mut metrics = self.raft.metrics();
        let mut was_asked = false;
        loop {
            {
                let now = metrics.borrow_watched();
                let is_alone = now.membership_config.voter_ids().eq([now.id]);
                let is_fresh = now.last_quorum_acked.is_some_and(|at| openraft::Instant::elapsed(&*at) < self.lease / 2);
                if is_alone || is_fresh || !now.state.is_leader() {
                    return;
                }
            }
            if !std::mem::replace(&mut was_asked, true)
                && run_to_completion(&self.raft, |raft| async move { raft.trigger().heartbeat().await }).await.is_err()
            {
                return;
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    fn begin_waking(&self) {
        let mut state = self.state.lock();
        if *state == State::Resting {
            *state = State::Waking;
            self.raft.runtime_config().tick(true);
        }
    }

    fn enter(&self, next: State) {
        let mut state = self.state.lock();
        self.is_resting.store(next != State::Active, Ordering::Release);
        if state.ticks() != next.ticks() {
            self.raft.runtime_config().tick(next.ticks());
        }
        *state = next;
    }
}

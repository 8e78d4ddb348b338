//! Quiescence of one replica: openraft's heartbeat and election timers are turned off while the
//! group is idle. The code calls a quiescent replica "resting". These timers and the messages that
//! they cause would be the main cost of hundreds of idle groups.
//!
//! ```text
//!             the leader and its followers are idle              a write, a membership change, a silent leader
//!   Active ───────────────────────────────────────────> Resting ───────────────────────────────────────────> Waking
//!     ^ ^                                                  │                                                   │
//!     │ └── a follower receives a Raft message ────────────┘                                                   │
//!     └──── at once on a follower; on a leader when a majority has answered ───────────────────────────────────┘
//! ```
//!
//! `upkeep/heartbeat.rs` decides which replicas may quiesce.
//!
//! **Invariant:** safety does not depend on quiescence. openraft still owns the votes, terms and
//! logs, and a quiescent replica handles messages about them as usual.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_types::ReplicaId;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::{Duration, Instant, sleep, timeout};

use crate::adapter::raft::Raft;
use crate::base::dormancy::Dormancy;
use crate::base::options::RaftOptions;
use crate::base::type_config::LogId;

/// How long a leader that wakes from quiescence waits for a majority to reply. After that, its
/// writes are refused for lack of a majority.
const WAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether openraft's timers are on. The diagram in the module documentation shows the transitions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The timers are on.
    Active,
    /// The timers are off.
    Resting,
    /// The timers are on again, but a leader is still waiting for replies from a majority. openraft
    /// accepts no write before that.
    Waking,
}

impl State {
    fn has_timers(self) -> bool {
        self != Self::Resting
    }
}

pub(crate) struct Quiescence {
    raft: Raft,
    dormancy: Dormancy,
    /// A leader accepts no writes if no majority has replied to it for this long.
    lease: Duration,
    /// How long a replica that wakes waits before it may start an election by itself.
    elects_after: Duration,
    /// Locked while openraft's timers are switched on or off.
    state: Mutex<State>,
    /// Whether the state is not `Active`. It lets writes and appends check the state without a
    /// lock.
    is_quiescent: AtomicBool,
    /// Whether any activity has needed openraft's timers since the last call of `idle_for`.
    was_needed: AtomicBool,
    /// Held by the task that wakes a leader. Other tasks wait on this lock, and so share that
    /// task's wait for a majority.
    waking: tokio::sync::Mutex<()>,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// On a leader: the end of its log, and since when it has been idle.
    idle: Option<(LogId, Instant)>,
    /// On a leader: for each follower, the send time of the last heartbeat whose reply reported
    /// that follower as quiescent.
    quiescent: HashMap<ReplicaId, Instant>,
    /// On a quiescent follower: when it last received a heartbeat.
    heard: Option<Instant>,
    /// On a leader: since when no majority has replied.
    alone: Option<Instant>,
}

impl Quiescence {
    /// Creates the state of a replica that has just started and is active.
    pub(crate) fn new(raft: Raft, options: &RaftOptions, dormancy: Dormancy) -> Arc<Self> {
        Arc::new(Self {
            raft,
            dormancy,
            lease: options.lease(),
            elects_after: options.tick(),
            state: Mutex::new(State::Active),
            is_quiescent: AtomicBool::new(false),
            was_needed: AtomicBool::new(true),
            waking: tokio::sync::Mutex::default(),
            seen: Mutex::default(),
        })
    }

    /// Returns whether the replica is quiescent or still waking.
    pub(crate) fn is_quiescent(&self) -> bool {
        self.is_quiescent.load(Ordering::Acquire)
    }

    /// Wakes the replica if it is quiescent. On a leader, waits for a majority to reply, because
    /// openraft accepts no write before that.
    pub(crate) async fn ensure_active(self: &Arc<Self>) {
        self.was_needed.store(true, Ordering::Relaxed);
        // A dormant node has no peers, so its own writes need no timers.
        if !self.is_quiescent() || self.dormancy.is_dormant() {
            return;
        }
        let _one_at_a_time = self.waking.lock().await;
        if self.is_quiescent() {
            self.begin_waking();
            if self.leads() {
                // If no majority replies, openraft refuses the write, and the caller gets the
                // reason.
                let _ = timeout(WAKE_TIMEOUT, self.renew_lease()).await;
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

    /// Records that openraft received a message from another replica, and therefore needs its
    /// timers.
    pub(crate) fn note_heard(self: &Arc<Self>) {
        match self.is_quiescent() {
            true if self.leads() => self.wake(),
            true => self.enter(State::Active),
            false => {}
        }
    }

    /// On a leader whose log ends at `last`: returns how long it has been idle.
    pub(crate) fn idle_for(&self, last: LogId) -> Duration {
        let now = Instant::now();
        let was_needed = self.was_needed.swap(false, Ordering::Relaxed);
        let mut seen = self.seen.lock();
        let idle =
            seen.idle.filter(|(ended, _)| *ended == last && !was_needed).unwrap_or((last, now));
        seen.idle = Some(idle);
        now.saturating_duration_since(idle.1)
    }

    /// On a leader: records that a follower is quiescent, according to its reply to a heartbeat
    /// sent at `sent_at`.
    pub(crate) fn note_quiescent(&self, follower: ReplicaId, sent_at: Instant) {
        self.seen.lock().quiescent.insert(follower, sent_at);
    }

    /// On an idle leader: quiesces if all these followers were reported quiescent within
    /// `silent_after`, and wakes otherwise.
    pub(crate) fn quiesce_with(
        self: &Arc<Self>,
        mut followers: impl Iterator<Item = ReplicaId>,
        silent_after: Duration,
    ) {
        let all_quiescent = {
            let seen = self.seen.lock();
            followers.all(|follower| {
                seen.quiescent.get(&follower).is_some_and(|at| at.elapsed() < silent_after)
            })
        };
        if !all_quiescent {
            if self.is_quiescent() {
                self.wake();
            }
        } else if let Ok(_waking) = self.waking.try_lock() {
            // Holding the lock ensures that no task is waking the replica right now.
            self.enter(State::Resting);
        }
    }

    /// On a follower: quiesces, because the leader has just reported that the group is idle.
    pub(crate) fn quiesce(self: &Arc<Self>) {
        self.seen.lock().heard = Some(Instant::now());
        self.enter(State::Resting);
    }

    /// Returns how long a leader keeps accepting writes without a reply from a majority.
    pub(crate) fn lease(&self) -> Duration {
        self.lease
    }

    pub(crate) fn is_quiescent_follower(&self) -> bool {
        self.is_quiescent() && !self.leads()
    }

    /// On a quiescent follower: returns how long ago it received its leader's last heartbeat.
    pub(crate) fn silence(&self) -> Option<Duration> {
        Some(self.seen.lock().heard?.elapsed())
    }

    /// On a leader: returns how long it has been without a majority, or `None` if it has one now.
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
                let is_fresh = now
                    .last_quorum_acked
                    .is_some_and(|at| openraft::Instant::elapsed(&*at) < self.lease / 2);
                if is_alone || is_fresh || !now.state.is_leader() {
                    return;
                }
            }
            if !std::mem::replace(&mut was_asked, true)
                && self.raft.trigger().heartbeat().await.is_err()
            {
                return;
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    fn begin_waking(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if *state == State::Resting {
            *state = State::Waking;
            self.start_timers();
        }
    }

    fn enter(self: &Arc<Self>, next: State) {
        let mut state = self.state.lock();
        self.is_quiescent.store(next != State::Active, Ordering::Release);
        match (state.has_timers(), next.has_timers()) {
            (false, true) => self.start_timers(),
            (true, false) => {
                self.raft.runtime_config().tick(false);
                self.raft.runtime_config().elect(false);
            }
            _ => {}
        }
        *state = next;
    }

    /// Turns on the heartbeat timer now, and the election timer after `elects_after`. openraft does
    /// not see the heartbeats of a quiescent group, so its election deadline has usually passed.
    /// Without the delay, this replica would campaign at once, competing with the target of a
    /// leadership transfer or with the next candidate in a fast failover.
    fn start_timers(self: &Arc<Self>) {
        self.raft.runtime_config().tick(true);
        let this = Arc::downgrade(self);
        let elects_after = self.elects_after;
        tokio::spawn(async move {
            sleep(elects_after).await;
            let Some(this) = this.upgrade() else { return };
            let state = this.state.lock();
            if state.has_timers() {
                this.raft.runtime_config().elect(true);
            }
        });
    }
}

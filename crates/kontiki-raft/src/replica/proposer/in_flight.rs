//! Lets the proposer wait for a place in its [`Window`], and lets a leadership transfer wait until
//! nothing is in flight.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use tokio::time::{Duration, Instant};

use super::window::Window;
use crate::base::latency::Latency;

/// The rounds that one group has in flight.
pub(super) struct InFlight {
    window: Mutex<Window>,
    latency: Latency,
    round_ended: Notify,
    /// Each round holds this lock shared, and a pause holds it exclusively. The lock is granted in
    /// FIFO order, so a steady stream of rounds cannot starve a pause.
    gate: Arc<RwLock<()>>,
}

/// One round's place in the window. Dropping it ends the round.
pub(super) struct RoundSlot {
    in_flight: Arc<InFlight>,
    number: u64,
    _passing: OwnedRwLockReadGuard<()>,
}

/// A guard that pauses proposing. New proposals are queued while it exists.
pub(crate) struct Paused {
    _closed: OwnedRwLockWriteGuard<()>,
}

impl InFlight {
    pub(super) fn new(latency: Latency) -> Self {
        Self { window: Mutex::default(), latency, round_ended: Notify::new(), gate: Arc::default() }
    }

    pub(super) fn window(&self) -> MutexGuard<'_, Window> {
        self.window.lock()
    }

    /// Waits until another round may begin. Only one task may call this at a time.
    pub(super) async fn place(self: Arc<Self>) -> RoundSlot {
        let passing = self.gate.clone().read_owned().await;
        loop {
            let begun = self.window().begin(Instant::now());
            match begun {
                Some(number) => return RoundSlot { in_flight: self, number, _passing: passing },
                None => self.round_ended.notified().await,
            }
        }
    }

    /// Waits until all rounds have ended. No round begins until the returned guard is dropped.
    pub(super) async fn hold(&self) -> Paused {
        Paused { _closed: self.gate.clone().write_owned().await }
    }
}

impl RoundSlot {
    /// Records how long one of the round's entries took to commit, and then to apply.
    pub(super) fn note_applied(&self, commit: Duration, apply: Duration) {
        self.window().note_applied(commit, apply, self.in_flight.latency.round_trip());
    }

    pub(super) fn window(&self) -> MutexGuard<'_, Window> {
        self.in_flight.window()
    }
}

impl Drop for RoundSlot {
    fn drop(&mut self) {
        self.window().end(self.number);
        self.in_flight.round_ended.notify_one();
    }
}

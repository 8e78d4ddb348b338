//! A FIFO queue of callers that wait for units of something scarce.
//!
//! A free unit wakes one caller, and is reserved for it. The caller takes the unit only when it is
//! polled, and the reservation lapses if that does not happen soon. A semaphore would leave the
//! unit with a caller that is never polled again.

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::Duration;

use tokio::time::Instant;

/// How long a unit stays reserved for a woken caller. The queue has no timer, so a lapse is noticed
/// at its next use.
pub(super) const RESERVED_FOR: Duration = Duration::from_millis(100);

/// A caller's position in the order of arrival.
pub(super) type Arrival = u64;

#[derive(Debug, Default)]
pub(super) struct WaitQueue {
    last_place: Arrival,
    waiting: BTreeMap<Arrival, Waker>,
    /// The callers that have a reservation, and when they were woken.
    woken: BTreeMap<Arrival, Instant>,
    /// The callers up to this place have been woken at least once.
    woken_through: Arrival,
}

impl WaitQueue {
    /// Returns whether a new caller may take one of the `free` units without overtaking another.
    pub(super) fn admits_newcomer(&self, free: usize) -> bool {
        self.waiting.is_empty() && free > self.woken.len()
    }

    pub(super) fn join(&mut self) -> Arrival {
        self.last_place += 1;
        self.last_place
    }

    /// Returns whether the caller may take one of the `free` units now. Otherwise it waits at its
    /// place.
    pub(super) fn take_turn(&mut self, place: Arrival, free: usize, waker: &Waker) -> bool {
        // A caller whose reservation has lapsed may use that of a later one. On a busy runtime, all
        // callers come late.
        self.woken.remove(&place);
        let was_woken = place <= self.woken_through;
        let is_first = self.waiting.first_key_value().is_none_or(|(first, _)| place <= *first);
        // The callers ahead may all be paused, so the one that notices a lapse gets the unit.
        let has_lapsed = self.forget_lapsed();

        let has_turn =
            if was_woken { free > 0 } else { free > self.woken.len() && (is_first || has_lapsed) };
        if has_turn {
            self.waiting.remove(&place);
        } else {
            self.waiting.insert(place, waker.clone());
        }
        has_turn
    }

    pub(super) fn leave(&mut self, place: Arrival) {
        self.waiting.remove(&place);
        self.woken.remove(&place);
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Reserves the `free` units for the first callers, and returns the wakers of those that had no
    /// reservation yet.
    pub(super) fn reserve(&mut self, free: usize) -> Vec<Waker> {
        self.forget_lapsed();

        let mut wakers = Vec::new();
        while self.woken.len() < free
            && let Some((place, waker)) = self.waiting.pop_first()
        {
            self.woken.insert(place, Instant::now());
            self.woken_through = self.woken_through.max(place);
            wakers.push(waker);
        }
        wakers
    }

    /// Ends the reservations that were not used in time, and returns whether there were any. Their
    /// callers keep their places.
    fn forget_lapsed(&mut self) -> bool {
        let before = self.woken.len();
        while let Some(first) =
            self.woken.first_entry().filter(|first| first.get().elapsed() >= RESERVED_FOR)
        {
            first.remove();
        }
        self.woken.len() < before
    }
}

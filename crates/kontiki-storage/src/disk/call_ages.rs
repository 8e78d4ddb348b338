//! Detects disk calls that hang, without reading a clock. A caller marks each call while it runs. A
//! watchdog checks at regular intervals, and each check increments the age of every marked call. A
//! paused process makes no checks, so its calls do not age.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;

/// Tracks how long each disk call of one kind has been in progress, measured in watchdog checks.
#[derive(Debug, Default)]
pub struct CallAges {
    /// A slot holds 0 between calls. During a call it holds 1 plus the number of checks since the
    /// call began. Slots are reused, so their number is the peak number of concurrent callers.
    slots: Mutex<Vec<Arc<AtomicU32>>>,
}

/// One caller's slot. Dropping it marks the current call as finished.
#[derive(Debug)]
pub struct CallSlot(Arc<AtomicU32>);

impl CallAges {
    /// Returns a slot for a series of calls: see [`CallSlot::during`].
    pub(crate) fn slot(&self) -> CallSlot {
        let mut slots = self.slots.lock();
        if let Some(free) = slots.iter().find(|slot| Arc::strong_count(slot) == 1) {
            return CallSlot(Arc::clone(free));
        }
        let slot = Arc::default();
        slots.push(Arc::clone(&slot));
        CallSlot(slot)
    }

    /// Marks a call as in progress until the returned slot is dropped.
    pub fn begin(&self) -> CallSlot {
        let slot = self.slot();
        slot.0.store(1, Ordering::Relaxed);
        slot
    }

    /// Increments the age of all calls in progress, and returns how many whole check intervals the
    /// oldest one has lasted.
    pub fn check(&self) -> u32 {
        let slots = self.slots.lock();
        let ages = slots.iter().filter_map(|slot| increment_age(slot));
        ages.max().map_or(0, |age| age - 1)
    }
}

/// Returns the earlier age of a slot's call, unless there is no call, or it has ended meanwhile.
fn increment_age(slot: &AtomicU32) -> Option<u32> {
    let age = Some(slot.load(Ordering::Relaxed)).filter(|age| *age > 0)?;
    slot.compare_exchange(age, age.saturating_add(1), Ordering::Relaxed, Ordering::Relaxed).ok()
}

impl CallSlot {
    /// Runs `call`, and marks it as in progress while it runs.
    pub fn during<T>(&self, call: impl FnOnce() -> T) -> T {
        self.0.store(1, Ordering::Relaxed);
        let result = call();
        self.0.store(0, Ordering::Relaxed);
        result
    }
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_ages_until_it_returns_and_a_series_of_short_calls_does_not() {
        let ages = CallAges::default();
        let series = ages.slot();
        assert_eq!([(); 3].map(|()| series.during(|| ages.check())), [0, 0, 0]);
        let stuck = ages.begin();
        assert_eq!([(); 3].map(|()| series.during(|| ages.check())), [0, 1, 2]);
        drop(stuck);
        assert_eq!(ages.check(), 0);
        drop(ages.begin());
        assert_eq!(ages.slots.lock().len(), 2, "the free slot is reused");
    }
}

//! Limits the reads of each partition that are in flight.
//!
//! Reads wait for a place in order of arrival. The reads that hold the places may wait for
//! something else, or may not be polled any more, so the number of places doubles for as long as
//! none is freed.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::PartitionId;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// Calls are stuck if they have made no progress for this long.
pub(crate) const STUCK_AFTER: Duration = Duration::from_millis(200);

/// The least number of places that a partition has.
const PLACES_MIN: usize = 128;
/// A read at the back of a long queue first looks for progress after this multiple of
/// [`STUCK_AFTER`].
const PATIENCE_MAX: usize = 16;

/// The places of all partitions.
pub(crate) struct Places {
    size_max: usize,
    windows: Mutex<BTreeMap<PartitionId, Arc<Window>>>,
}

/// The places of one partition.
struct Window {
    size: usize,
    free: Semaphore,
    state: Mutex<State>,
}

struct State {
    /// When a place was last taken, freed or added.
    moved_at: Instant,
    /// The number of places beyond the window's size. They end with the next reads that do.
    extra: usize,
}

/// The place of one read. Dropping it frees the place.
pub(crate) struct Place(Arc<Window>);

impl Places {
    /// Gives a partition `size_max` places, or a share of them if others are in use too.
    pub(crate) fn new(size_max: usize) -> Self {
        Self { size_max, windows: Mutex::default() }
    }

    /// Waits for a place. Returns `None` if there is none before the deadline.
    pub(crate) async fn take(&self, partition: PartitionId, deadline: Instant) -> Option<Place> {
        let window = self.window_of(partition);
        let mut acquire = pin!(window.free.acquire());

        // A long queue that moves must not wake its callers again and again, so those at its
        // front look first. Each read ahead holds a reference to the window.
        let rounds_ahead = Arc::strong_count(&window) / window.size;
        let mut look_after = STUCK_AFTER * rounds_ahead.clamp(1, PATIENCE_MAX) as u32;
        loop {
            let look_at = deadline.min(Instant::now() + look_after);
            if let Ok(permit) = timeout_at(look_at, &mut acquire).await {
                permit.expect("invariant: the semaphore is never closed").forget();
                window.state.lock().moved_at = Instant::now();
                return Some(Place(window.clone()));
            }
            if look_at == deadline {
                return None;
            }
            look_after = if window.widen_if_stuck() { STUCK_AFTER } else { 2 * look_after };
        }
    }

    fn window_of(&self, partition: PartitionId) -> Arc<Window> {
        let mut windows = self.windows.lock();
        if let Some(window) = windows.get(&partition) {
            return window.clone();
        }

        windows.retain(|_, window| Arc::strong_count(window) > 1);
        let size = (self.size_max / (windows.len() + 1)).max(PLACES_MIN);
        let state = Mutex::new(State { moved_at: Instant::now(), extra: 0 });
        let window = Arc::new(Window { size, free: Semaphore::new(size), state });
        windows.insert(partition, window.clone());
        window
    }
}

impl Window {
    fn widen_if_stuck(&self) -> bool {
        let mut state = self.state.lock();
        if state.moved_at.elapsed() < STUCK_AFTER {
            return false;
        }

        let more = self.size + state.extra;
        *state = State { moved_at: Instant::now(), extra: state.extra + more };
        self.free.add_permits(more);
        true
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.moved_at = Instant::now();
        match state.extra.checked_sub(1) {
            Some(extra) => state.extra = extra,
            None => self.0.free.add_permits(1),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const PARTITION: PartitionId = PartitionId(2);
    const PLACES: usize = PLACES_MIN;

    fn never() -> Instant {
        Instant::now() + Duration::from_secs(3600)
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_that_moves_keeps_to_its_places() {
        let reads = Places::new(PLACES);
        let in_flight = AtomicUsize::new(0);
        let read = async |_| {
            let _place = reads.take(PARTITION, never()).await;
            let count = in_flight.fetch_add(1, Relaxed) + 1;
            sleep(STUCK_AFTER / 3).await;
            in_flight.fetch_sub(1, Relaxed);
            count
        };
        assert_eq!(join_all((0..10 * PLACES).map(read)).await.into_iter().max(), Some(PLACES));
    }

    #[tokio::test(start_paused = true)]
    async fn reads_that_never_end_delay_their_partition_briefly_and_no_other() {
        let reads = Places::new(PLACES);
        let _stuck = join_all((0..PLACES).map(|_| reads.take(PARTITION, never()))).await;

        let since = Instant::now();
        reads.take(PartitionId(3), never()).await;
        assert!(since.elapsed().is_zero());
        reads.take(PARTITION, never()).await;
        assert!((STUCK_AFTER..2 * STUCK_AFTER).contains(&since.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_waits_only_until_its_deadline() {
        let reads = Places::new(PLACES);
        let _stuck = join_all((0..PLACES).map(|_| reads.take(PARTITION, never()))).await;

        let deadline = Instant::now() + STUCK_AFTER / 2;
        assert!(reads.take(PARTITION, deadline).await.is_none());
        assert!(deadline.elapsed() <= Duration::from_millis(1));
    }
}

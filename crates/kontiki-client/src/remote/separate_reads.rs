//! Limits the reads of each partition that are in flight as separate gRPC calls. HTTP/2 interleaves the responses of such calls, so
//! if a burst were sent at once, all its reads would finish late, and most would time out.
//!
//! Reads wait for a place in order of arrival. The reads that hold the places may wait for something else, or may not be polled any
//! more, so the number of places doubles for as long as none is freed.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use kontiki_types::PartitionId;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::pipeline::STUCK_AFTER;

/// So many large responses fill the connection's flow-control window.
const PLACES: usize = 128;

/// The places of each partition at one node.
#[derive(Default)]
pub(super) struct SeparateReads(Mutex<BTreeMap<PartitionId, Arc<Places>>>);

struct Places {
    free: Semaphore,
    state: Mutex<State>,
}

struct State {
    /// When a place was last taken, freed or added.
    moved_at: Instant,
    /// The number of places beyond `PLACES`. They end with the next reads that do.
    extra: usize,
}

/// The place of one read. Dropping it frees the place.
pub(super) struct Place(Arc<Places>);

impl SeparateReads {
    /// Waits for a place.
    pub(super) async fn take(&self, partition: PartitionId) -> Place {
        let places = self.of(partition);
        let mut acquire = pin!(places.free.acquire());
        let mut look_after = STUCK_AFTER;
        loop {
            if let Ok(permit) = timeout(look_after, &mut acquire).await {
                permit.expect("invariant: the semaphore is never closed").forget();
                places.state.lock().moved_at = Instant::now();
                return Place(places.clone());
            }
            // A long queue that moves must not wake its callers again and again.
            look_after = if places.widen_if_stuck() { STUCK_AFTER } else { 2 * look_after };
        }
    }

    fn of(&self, partition: PartitionId) -> Arc<Places> {
        let mut all = self.0.lock();
        if let Some(places) = all.get(&partition) {
            return places.clone();
        }

        all.retain(|_, places| Arc::strong_count(places) > 1);
        let state = Mutex::new(State { moved_at: Instant::now(), extra: 0 });
        all.entry(partition).or_insert(Arc::new(Places { free: Semaphore::new(PLACES), state })).clone()
    }
}

impl Places {
    fn widen_if_stuck(&self) -> bool {
        let mut state = self.state.lock();
        if state.moved_at.elapsed() < STUCK_AFTER {
            return false;
        }

        let more = PLACES + state.extra;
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

    #[tokio::test(start_paused = true)]
    async fn a_burst_that_moves_keeps_to_its_places() {
        let reads = SeparateReads::default();
        let in_flight = AtomicUsize::new(0);
        let read = async |_| {
            let _place = reads.take(PARTITION).await;
            let count = in_flight.fetch_add(1, Relaxed) + 1;
            sleep(STUCK_AFTER / 3).await;
            in_flight.fetch_sub(1, Relaxed);
            count
        };
        assert_eq!(join_all((0..10 * PLACES).map(read)).await.into_iter().max(), Some(PLACES));
    }

    #[tokio::test(start_paused = true)]
    async fn reads_that_never_end_delay_their_partition_briefly_and_no_other() {
        let reads = SeparateReads::default();
        let _stuck = join_all((0..PLACES).map(|_| reads.take(PARTITION))).await;

        let since = Instant::now();
        reads.take(PartitionId(3)).await;
        assert!(since.elapsed().is_zero());
        reads.take(PARTITION).await;
        assert!((STUCK_AFTER..2 * STUCK_AFTER).contains(&since.elapsed()));
    }
}

//! Limits the resources that callers can tie up when they stop reading or polling.
//!
//! A stream whose caller does not read holds no admission slot, but it holds its buffers, so
//! [`PausedStreams`] limits the number of such streams. An embedded call runs inside its caller's
//! future, which is cheap, but it then keeps its slot if the caller stops polling. [`InlineBudget`]
//! limits such calls to a fraction of the slots.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The streams of one kind whose callers have stopped reading.
pub(crate) struct PausedStreams {
    max: usize,
    /// The last sequence number given to a stream, and the streams that are still paused. Dropping
    /// a stream's sender evicts that stream.
    streams: Mutex<(u64, BTreeMap<u64, oneshot::Sender<()>>)>,
}

impl PausedStreams {
    pub(crate) fn new(max: usize) -> Self {
        Self { max, streams: Mutex::default() }
    }

    /// Counts a stream as paused while this future is awaited. When too many are paused, the future
    /// completes for the stream that has been paused longest, which must then end.
    pub(crate) async fn evicted(&self) {
        let (evict, evicted) = oneshot::channel();
        let _paused = {
            let (last, streams) = &mut *self.streams.lock();
            *last += 1;
            streams.insert(*last, evict);
            if streams.len() > self.max {
                streams.pop_first();
            }
            DropGuard::new(*last, |number| {
                self.streams.lock().1.remove(&number);
            })
        };
        let _ = evicted.await;
    }
}

/// The part of an admission limit that calls may use while they run inside their callers' futures.
pub(crate) struct InlineBudget {
    max: usize,
    taken: Arc<AtomicUsize>,
}

/// One call's share of an [`InlineBudget`], released on drop.
pub(crate) struct InlineShare(Option<Arc<AtomicUsize>>, usize);

impl InlineShare {
    /// For a call that the node polls itself, which needs no budget.
    pub(crate) const FREE: Self = Self(None, 0);
}

impl Drop for InlineShare {
    fn drop(&mut self) {
        if let Some(taken) = &self.0 {
            taken.fetch_sub(self.1, Ordering::Relaxed);
        }
    }
}

impl InlineBudget {
    /// The budget for an admission limit: a quarter of it.
    pub(crate) fn of(limit: usize) -> Self {
        Self { max: limit / 4, taken: Arc::default() }
    }

    /// Takes `amount` of the budget. `None` means that the call must run in a task of its own.
    pub(crate) fn take(&self, amount: usize) -> Option<InlineShare> {
        let before = self.taken.fetch_add(amount, Ordering::Relaxed);
        // Dropping a refused share gives its amount back.
        let share = InlineShare(Some(self.taken.clone()), amount);
        (before + amount <= self.max).then_some(share)
    }

    /// Returns whether another call may run inside its caller's future, through
    /// [`InlineBudget::count_if_waiting`].
    pub(crate) fn has_room(&self) -> bool {
        self.taken.load(Ordering::Relaxed) < self.max
    }

    /// Awaits a call, which takes a share only once it has to wait. Until then its caller cannot
    /// stop polling it. The budget can thus be exceeded by one call for each thread.
    pub(crate) fn count_if_waiting<F: Future>(
        &self,
        call: Pin<&mut F>,
    ) -> impl Future<Output = F::Output> {
        hold_if_waiting(call, || {
            self.taken.fetch_add(1, Ordering::Relaxed);
            InlineShare(Some(self.taken.clone()), 1)
        })
    }
}

/// Awaits a call. If it has to wait, the result of `take` is held from then until the returned
/// future is dropped.
pub(super) fn hold_if_waiting<F: Future, T>(
    mut call: Pin<&mut F>,
    take: impl Fn() -> T,
) -> impl Future<Output = F::Output> {
    let mut held = None;
    poll_fn(move |cx| {
        let polled = call.as_mut().poll(cx);
        if polled.is_pending() {
            held.get_or_insert_with(&take);
        }
        polled
    })
}

//! Admission control, which limits the number of concurrent requests on this node. A request is
//! either admitted or rejected immediately with a retry delay, because a queue in front of an
//! overloaded node only makes all callers late. Raft messages bypass admission control, so that
//! they never wait behind user load.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kontiki_types::limits::SCAN_ROWS_MAX;
use kontiki_types::read::{Changes, Scan};
use kontiki_types::{NamespaceId, Read, Retry};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::base::options::AdmissionOptions;
use crate::state::paused::{InlineBudget, PausedStreams, hold_if_waiting};
use crate::state::tenants::{Crowd, Tenants};

/// The retry delay for a rejected caller, in ms. It is a few times the duration of a request on a
/// busy node.
const RETRY_AFTER_MS: u64 = 50;

/// A large scan page counts as this many small ones, which have at most `SMALL_ROWS_MAX` rows.
const SMALL_PAGES: usize = 16;
pub(crate) const SMALL_ROWS_MAX: u32 = SCAN_ROWS_MAX / SMALL_PAGES as u32;

/// A forwarded call's admission slots: one in the node's limit, and one in its namespace's limit.
pub(crate) type ForwardPlace = (OwnedSemaphorePermit, Option<Arc<()>>);

/// The admission limits and their current usage.
pub(crate) struct Admission {
    options: AdmissionOptions,
    /// Set when the node begins to stop. Every call asks, and a cancellation token would take a
    /// lock.
    is_closed: AtomicBool,
    reads: Slots,
    scans: Slots,
    write_bytes: Slots,
    forwards: Arc<Semaphore>,
    paused_scans: PausedStreams,
    pub(crate) inline_reads: InlineBudget,
    pub(crate) inline_write_bytes: InlineBudget,
}

impl Admission {
    pub(crate) fn new(options: AdmissionOptions) -> Self {
        Self {
            is_closed: AtomicBool::new(false),
            reads: Slots::new(options.reads_max),
            scans: Slots::new(options.scans_max * SMALL_PAGES),
            write_bytes: Slots::new(options.write_bytes_max),
            forwards: Arc::new(Semaphore::new(options.forwards_max)),
            paused_scans: PausedStreams::new(options.forwards_max),
            inline_reads: InlineBudget::of(options.reads_max),
            inline_write_bytes: InlineBudget::of(options.write_bytes_max),
            options,
        }
    }

    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// Returns whether the node is stopping, and must refuse new calls.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    pub(crate) fn read(&self, read: &Read) -> Result<Admitted<'_>, Retry> {
        Ok(self.room_for(read)?.take())
    }

    /// Checks that there is room for a read, without taking it yet. The limit can thus be exceeded
    /// by one read for each thread.
    pub(crate) fn room_for(&self, read: &Read) -> Result<Room<'_>, Retry> {
        match read {
            Read::Scan(Scan { rows_max, .. })
            | Read::Count(Scan { rows_max, .. })
            | Read::Changes(Changes { rows_max, .. }) => {
                let count = if *rows_max <= SMALL_ROWS_MAX { 1 } else { SMALL_PAGES };
                self.scans
                    .room(count)
                    .ok_or_else(|| full("concurrent scan pages", self.options.scans_max))
            }
            Read::Get { .. } | Read::Clock => {
                self.reads.room(1).ok_or_else(|| full("concurrent reads", self.options.reads_max))
            }
        }
    }

    /// Admits a write with this payload size. A write that has only conditions still takes at least
    /// one byte of the limit.
    pub(crate) fn write(&self, size_bytes: usize) -> Result<Admitted<'_>, Retry> {
        // Only a change to a pinned namespace can be larger than a message. Such a change reserves
        // at most three quarters of the limit, because a steady flow of small writes would
        // otherwise starve it.
        let most = self.options.write_bytes_max;
        let most =
            if size_bytes > kontiki_types::limits::MESSAGE_BYTES_MAX { most / 4 * 3 } else { most };
        let permits = size_bytes.min(most).max(1);
        self.write_bytes
            .take(permits)
            .ok_or_else(|| full("bytes of concurrent writes", self.options.write_bytes_max))
    }

    /// Admits a call that this node forwards for its caller.
    pub(crate) fn forward(&self) -> Result<OwnedSemaphorePermit, Retry> {
        let place = self.forwards.clone().try_acquire_owned();
        place.map_err(|_| full("concurrently forwarded calls", self.options.forwards_max))
    }

    /// Like [`Admission::forward`], for a call in a namespace. One namespace gets at most half of
    /// the slots, because its calls could otherwise fill all slots while its quota delays them.
    pub(crate) fn forward_in(
        &self,
        tenants: &Tenants,
        id: NamespaceId,
    ) -> Result<ForwardPlace, Retry> {
        let half = self.options.forwards_max.div_ceil(2);
        let own = tenants.is_used().then(|| tenants.join(id, Crowd::Forwarded, half));
        let own = own
            .map(|own| {
                own.ok_or_else(|| full("concurrently forwarded calls of one namespace", half))
            })
            .transpose()?;
        Ok((self.forward()?, own))
    }

    /// Counts a stream as paused while this future is awaited. A paused stream holds no slot, but
    /// keeps its pages in memory. So when too many are paused, the future completes for the stream
    /// that has been paused longest, which must then end.
    pub(crate) async fn evicted(&self) -> Retry {
        self.paused_scans.evicted().await;
        full("scans whose callers have stopped reading", self.options.forwards_max)
    }

    /// Returns whether no admitted call is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        let Self { options, reads, scans, write_bytes, forwards, .. } = self;
        let is_unused = |slots: &Slots| slots.taken.load(Ordering::Acquire) == 0;
        is_unused(reads)
            && is_unused(scans)
            && is_unused(write_bytes)
            && forwards.available_permits() == options.forwards_max
    }
}

/// A limit for which no call waits. A semaphore would lock its list of waiters for each release.
#[derive(Debug)]
struct Slots {
    max: usize,
    taken: AtomicUsize,
}

impl Slots {
    fn new(max: usize) -> Self {
        Self { max, taken: AtomicUsize::new(0) }
    }

    fn take(&self, count: usize) -> Option<Admitted<'_>> {
        let add = |taken: usize| taken.checked_add(count).filter(|taken| *taken <= self.max);
        self.taken.try_update(Ordering::Acquire, Ordering::Relaxed, add).ok()?;
        Some(Admitted { slots: self, count })
    }

    fn room(&self, count: usize) -> Option<Room<'_>> {
        (self.taken.load(Ordering::Relaxed) + count <= self.max)
            .then_some(Room { slots: self, count })
    }
}

/// Slots that were free a moment ago.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Room<'a> {
    slots: &'a Slots,
    count: usize,
}

impl<'a> Room<'a> {
    fn take(self) -> Admitted<'a> {
        let Self { slots, count } = self;
        slots.taken.fetch_add(count, Ordering::Acquire);
        Admitted { slots, count }
    }

    /// Awaits a call, which takes the slots only once it has to wait. A call that never waits is
    /// limited by the number of threads, and so need not write to a counter that they all share.
    pub(crate) fn take_if_waiting<F: Future>(
        self,
        call: Pin<&mut F>,
    ) -> impl Future<Output = F::Output> {
        hold_if_waiting(call, move || self.take())
    }
}

/// The slots of an admitted call, released on drop.
#[derive(Debug)]
#[must_use]
pub(crate) struct Admitted<'a> {
    slots: &'a Slots,
    count: usize,
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.slots.taken.fetch_sub(self.count, Ordering::Release);
    }
}

fn full(what: &str, limit: usize) -> Retry {
    Retry::Overloaded { what: what.to_owned(), limit: limit as u64, retry_after_ms: RETRY_AFTER_MS }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use futures::FutureExt as _;
    use kontiki_types::KeyRange;

    use super::*;

    #[test]
    fn a_full_bound_refuses_at_once_and_a_finished_request_makes_room() {
        let admission = Admission::new(AdmissionOptions {
            reads_max: 1,
            write_bytes_max: 10,
            ..AdmissionOptions::default()
        });
        let first = admission.read(&Read::Clock).expect("room for one");
        let error = admission.read(&Read::Clock).expect_err("full");
        assert_eq!(
            error.to_string(),
            "overloaded: concurrent reads is at its limit of 1; try again in 50 ms"
        );
        drop(first);
        assert!(admission.read(&Read::Clock).is_ok());
        let large = admission.write(8).expect("8 of 10 bytes");
        assert!(admission.write(3).is_err() && admission.write(2).is_ok());
        assert!(!admission.is_idle());
        drop(large);
        assert!(admission.is_idle() && admission.write(10).is_ok());
        let larger = admission.write(11).expect("it takes all the room");
        assert!(admission.write(1).is_err());
        drop(larger);
    }

    #[test]
    fn a_read_holds_its_slot_only_while_it_waits() {
        let admission =
            Admission::new(AdmissionOptions { reads_max: 1, ..AdmissionOptions::default() });
        let room = admission.room_for(&Read::Clock).expect("room for one");
        assert_eq!(
            room.take_if_waiting(pin!(async { admission.is_idle() })).now_or_never(),
            Some(true)
        );

        let call = pin!(pending::<()>());
        let mut waiting = room.take_if_waiting(call);
        assert!((&mut waiting).now_or_never().is_none() && (&mut waiting).now_or_never().is_none());
        assert!(admission.room_for(&Read::Clock).is_err());
        drop(waiting);
        assert!(admission.is_idle());
    }

    #[test]
    fn small_pages_take_less_of_the_room_than_large_ones() {
        let admission =
            Admission::new(AdmissionOptions { scans_max: 2, ..AdmissionOptions::default() });
        let page = |rows_max| {
            Read::Scan(Scan {
                range: KeyRange::default(),
                reverse: false,
                keys_only: false,
                rows_max,
                bytes_max: 1,
            })
        };
        let large = admission.read(&page(SCAN_ROWS_MAX)).expect("the first of two");
        let small: Vec<_> =
            std::iter::from_fn(|| admission.read(&page(SMALL_ROWS_MAX)).ok()).collect();
        assert_eq!(small.len(), SMALL_PAGES);
        drop(large);
        assert!(admission.read(&page(SMALL_ROWS_MAX + 1)).is_ok());
    }
}

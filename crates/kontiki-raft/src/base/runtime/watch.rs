//! Watch channels for openraft. A Raft core publishes up to ten values each time it runs, usually
//! with no task waiting. Tokio's watch takes eight locks per update to spread waiters over threads.
//! This implementation takes one.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Poll, Waker};

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use slab::Slab;

/// The list of waiting receivers is not shrunk below this capacity, because openraft clones and
/// drops a receiver for each append.
const SLOTS_KEPT: usize = 8;

pub(crate) struct Watched;

struct Shared<T> {
    value: RwLock<T>,
    /// Counts the updates. It is incremented while the value's write lock is held.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    /// One slot for each receiver that has ever waited.
    waiting: Mutex<Slab<Option<Waker>>>,
}

pub(crate) struct Sender<T>(Arc<Shared<T>>);

pub(crate) struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
    place: Option<usize>,
}

impl<T> Shared<T> {
    fn wake_all(&self) {
        // Wake outside the lock, because waking may drop a task that owns a receiver.
        let waiting: Vec<Waker> =
            self.waiting.lock().iter_mut().filter_map(|(_, waker)| waker.take()).collect();
        waiting.into_iter().for_each(Waker::wake);
    }

    fn receiver(self: &Arc<Self>, seen: u64) -> Receiver<T> {
        self.receivers.fetch_add(1, Ordering::Relaxed);
        Receiver { shared: self.clone(), seen, place: None }
    }
}

impl<T> Receiver<T> {
    /// Returns the number of updates so far.
    pub(crate) fn version(&self) -> u64 {
        self.shared.version.load(Ordering::Acquire)
    }
}

impl Watch for Watched {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (Sender<T>, Receiver<T>) {
        let shared = Shared {
            value: value.into(),
            version: 0.into(),
            senders: 1.into(),
            receivers: 0.into(),
            waiting: Mutex::default(),
        };
        let shared = Arc::new(shared);
        (Sender(shared.clone()), shared.receiver(0))
    }
}

impl<T: Send + Sync> WatchSender<Watched, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Relaxed) == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        let is_modified = modify(&mut value);
        if is_modified {
            self.0.version.fetch_add(1, Ordering::Release);
            drop(value);
            self.0.wake_all();
        }
        is_modified
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        self.0.receiver(self.0.version.load(Ordering::Acquire))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::Relaxed);
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.wake_all();
        }
    }
}

impl<T: Send + Sync> WatchReceiver<Watched, T> for Receiver<T> {
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        poll_fn(|context| {
            // A sender takes this lock after its change, so either this code sees the change or the
            // sender sees the waker.
            let mut waiting = self.shared.waiting.lock();
            // Read `senders` before `version`, so that the last value sent before the channel
            // closed is not missed.
            let is_closed = self.shared.senders.load(Ordering::Acquire) == 0;
            let version = self.shared.version.load(Ordering::Acquire);
            if std::mem::replace(&mut self.seen, version) != version {
                return Poll::Ready(Ok(()));
            }
            if is_closed {
                return Poll::Ready(Err(RecvError(())));
            }
            let place = *self.place.get_or_insert_with(|| waiting.insert(None));
            super::register(&mut waiting[place], context.waker());
            Poll::Pending
        })
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.value.read();
        self.seen = self.shared.version.load(Ordering::Acquire);
        value
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.receiver(self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, Ordering::Relaxed);
        if let Some(place) = self.place {
            let mut waiting = self.shared.waiting.lock();
            waiting.remove(place);
            // Shrink the slab, because a sender iterates over vacant slots too.
            if waiting.capacity() > SLOTS_KEPT
                && (waiting.len().is_power_of_two() || waiting.is_empty())
            {
                waiting.shrink_to_fit();
            }
        }
    }
}

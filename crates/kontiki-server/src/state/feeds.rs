//! The state of this node's watched replicas. Each has a `Feed`, which tracks its progress and its
//! subscriptions (`SharedSubscription`). A subscription records when its range was last written. A
//! feed holds no events and no queue, so a watcher that is behind costs it nothing.

mod subscriptions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_storage::machine::MachineReader;
use kontiki_storage::mvcc::BacklogBudget;
use kontiki_types::limits::WATCHES_MAX;
use kontiki_types::watch::Subscription;
use kontiki_types::{CallError, PartitionId, Retry, Version};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

pub(crate) use self::subscriptions::SharedSubscription;
use self::subscriptions::{Hits, SubscriptionIndex};

/// The maximum number of watches without a route, which this node runs through its own client.
/// Other nodes may send each watch as much data as its flow control credit allows, and that data is
/// buffered here.
const UNROUTED_MAX: usize = 16 * 1024;
/// The maximum number of history pages that are read concurrently.
const PAGES_MAX: usize = 4;

/// The feeds of all watched replicas, and the limits that their watches share.
pub(crate) struct Feeds {
    pub(crate) all: Mutex<BTreeMap<PartitionId, Arc<Feed>>>,
    slots: Arc<Semaphore>,
    unrouted: Arc<Semaphore>,
    pub(crate) pages: Semaphore,
    /// The node's own runtime, for tasks that watchers share. An embedded watcher's runtime may be
    /// paused, so the tasks must not run there.
    pub(crate) runtime: Handle,
    /// How long old versions are kept.
    pub(crate) retention: Duration,
    /// The total size of all feeds' event buffers, which keep the newest rows in memory.
    pub(crate) event_buffer_bytes: usize,
    /// The memory in which ordered watches sort the keys of their backlogs.
    pub(crate) backlogs: Arc<BacklogBudget>,
}

impl Feeds {
    pub(crate) fn new(retention: Duration, event_buffer_bytes: usize) -> Self {
        let [slots, unrouted] =
            [WATCHES_MAX, UNROUTED_MAX].map(|most| Arc::new(Semaphore::new(most)));
        Self {
            all: Mutex::default(),
            slots,
            unrouted,
            pages: Semaphore::new(PAGES_MAX),
            runtime: Handle::current(),
            retention,
            event_buffer_bytes,
            backlogs: BacklogBudget::new(event_buffer_bytes),
        }
    }

    /// Takes admission slots for watches that this node's replicas serve.
    pub(crate) fn admit(&self, slots: usize) -> Result<OwnedSemaphorePermit, Retry> {
        take(&self.slots, slots, "the number of watches of this node", WATCHES_MAX)
    }

    /// Takes admission slots for watches that name no partition (have no route), which this node
    /// runs on behalf of its callers.
    pub(crate) fn admit_unrouted(&self, slots: usize) -> Result<OwnedSemaphorePermit, Retry> {
        take(
            &self.unrouted,
            slots,
            "the number of this node's watches without a route",
            UNROUTED_MAX,
        )
    }
}

fn take(
    of: &Arc<Semaphore>,
    slots: usize,
    what: &str,
    limit: usize,
) -> Result<OwnedSemaphorePermit, Retry> {
    let full =
        |_| Retry::Overloaded { what: what.to_owned(), limit: limit as u64, retry_after_ms: 500 };
    of.clone().try_acquire_many_owned(u32::try_from(slots).unwrap_or(u32::MAX)).map_err(full)
}

/// The state of one watched replica. It is valid for one range epoch, that is, until the next split
/// or merge.
pub(crate) struct Feed {
    pub(crate) reader: MachineReader,
    pub(crate) range_epoch: u64,
    state: RwLock<State>,
    /// Notified whenever the closed version advances.
    advanced: Notify,
}

struct State {
    progress: Progress,
    subscriptions: SubscriptionIndex,
    /// When a subscription was last removed, or the feed was created.
    idle_since: Instant,
}

/// A feed's progress.
#[derive(Clone, Default)]
pub(crate) struct Progress {
    /// The closed version, at or below which no further write can appear. The subscriptions have
    /// recorded every write up to it.
    pub(crate) closed: Version,
    /// A freshness guarantee, as an instant and a closed version. No write that was acknowledged
    /// before the instant has a higher version.
    pub(crate) freshness: Option<(Instant, Version)>,
    /// Incremented when every watcher should be sent its resume token.
    pub(crate) ticks: u64,
    /// The error that ended the feed, if any.
    pub(crate) ended: Option<Arc<CallError>>,
}

impl Feed {
    pub(crate) fn new(reader: MachineReader, range_epoch: u64, closed: Version) -> Self {
        let state = State {
            progress: Progress { closed, ..Progress::default() },
            subscriptions: SubscriptionIndex::default(),
            idle_since: Instant::now(),
        };
        Self { reader, range_epoch, state: RwLock::new(state), advanced: Notify::new() }
    }

    /// Returns the subscription for a watch, which identical watches share. The watch releases it
    /// with [`Feed::unsubscribe`].
    pub(crate) fn subscribe(&self, asked: &Subscription) -> Arc<SharedSubscription> {
        let mut state = self.state.write();
        let closed = state.progress.closed;
        state.subscriptions.add(asked, closed)
    }

    pub(crate) fn unsubscribe(&self, subscription: &Arc<SharedSubscription>) {
        let mut state = self.state.write();
        state.subscriptions.remove(subscription);
        state.idle_since = Instant::now();
    }

    /// Returns how long the feed has had no subscription.
    pub(crate) fn idle_for(&self) -> Duration {
        let state = self.state.read();
        if state.subscriptions.is_empty() { state.idle_since.elapsed() } else { Duration::ZERO }
    }

    /// Returns the feed's progress, and the versions at which the subscription's range was written
    /// up to that point.
    pub(crate) fn progress_of(&self, subscription: &SharedSubscription) -> (Progress, Hits) {
        let state = self.state.read();
        (state.progress.clone(), subscription.hits())
    }

    /// Waits until the closed version is above `version`.
    pub(crate) async fn closed_above(&self, version: Version) {
        loop {
            let advanced = self.advanced.notified();
            if self.state.read().progress.closed > version {
                return;
            }
            advanced.await;
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state.read().progress.ended.is_some()
    }

    /// Advances the feed to version `closed`, and wakes the watchers whose ranges were written up
    /// to that version. With `ticks`, it wakes all watchers.
    pub(crate) fn advance(
        &self,
        closed: Version,
        freshness: Option<(Instant, Version)>,
        ticks: bool,
    ) {
        let mut state = self.state.write();
        let State { progress, subscriptions, .. } = &mut *state;
        let before = progress.closed;
        let mut woken = Vec::new();
        if closed > before && !subscriptions.is_empty() {
            let hit = |key: &[u8], version| {
                woken.extend(
                    subscriptions
                        .of_key(key)
                        .filter(|subscription| subscription.hit(before, version, version))
                        .cloned(),
                )
            };
            if !self.reader.tail_keys(before, closed, hit) {
                woken.extend(
                    subscriptions
                        .all()
                        .filter(|subscription| {
                            subscription.hit(before, Version(before.0 + 1), closed)
                        })
                        .cloned(),
                );
            }
        }
        progress.closed = closed.max(before);
        progress.freshness = freshness.or(progress.freshness);
        if ticks {
            progress.ticks += 1;
            woken = subscriptions.all().cloned().collect();
        }
        drop(state);
        woken.iter().for_each(|subscription| subscription.wake.notify_waiters());
        if closed > before {
            self.advanced.notify_waiters();
        }
    }

    /// Ends all of the feed's watches with an error.
    pub(crate) fn end(&self, why: CallError) {
        let mut state = self.state.write();
        state.progress.ended.get_or_insert(Arc::new(why));
        state.subscriptions.all().for_each(|subscription| subscription.wake.notify_waiters());
    }
}

//! Keeps interrupted snapshot transfers for about a minute, so that they can be resumed. The sender
//! keeps the engine snapshot (called a view), and the receiver keeps the chunks that have arrived.
//! Neither is kept longer, because a view retains overwritten data on disk and the chunks take
//! extra space.
//!
//! **Invariant:** a view is released if no target makes progress with it, no matter how often a
//! target accepts it. A receiver with a full disk keeps accepting and then failing, and the view
//! would otherwise retain the log and the overwritten data indefinitely.
//!
//! openraft requests a snapshot again at every attempt, and assumes afterwards that the target has
//! that snapshot's log position. The state machine therefore returns the retained view again, for
//! any target. Each target has its own position in the view.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kontiki_storage::machine::{Export, Import};
use kontiki_types::{Epoch, ReplicaId};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::wire::{Totals, TransferId};
use crate::base::type_config::{LogId, StoredMembership};

/// A point-in-time view of a replica that is retained for sending as a snapshot, and each target's
/// progress through it.
pub(crate) struct Pin {
    pub(crate) id: TransferId,
    pub(crate) export: Export,
    pub(crate) last: LogId,
    pub(crate) membership: StoredMembership,
    targets: Mutex<HashMap<u64, Target>>,
}

#[derive(Default)]
struct Target {
    /// The start position of each chunk, from the first unacknowledged one up to and including the
    /// next one to send.
    starts: VecDeque<ChunkStart>,
    /// Whether the receiver must restart from the beginning, because it requested a chunk that is
    /// unknown here.
    must_restart: bool,
    /// The highest number of chunks that the target has acknowledged in any attempt.
    furthest: u64,
}

/// Where a chunk begins, and the totals of all chunks before it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChunkStart {
    pub(crate) from: Bytes,
    pub(crate) before: Totals,
}

impl Pin {
    pub(crate) fn new(
        id: TransferId,
        export: Export,
        last: LogId,
        membership: StoredMembership,
    ) -> Arc<Self> {
        Arc::new(Self { id, export, last, membership, targets: Mutex::default() })
    }

    /// Returns whether a target must discard the chunks that it has received, and start over.
    pub(crate) fn must_restart(&self, target: ReplicaId) -> bool {
        self.targets.lock().get(&target.0).is_some_and(|target| target.must_restart)
    }

    /// Returns where to resume when the receiver requests chunk `next`, which begins at `from`.
    /// Returns `None` if that chunk is unknown here.
    pub(crate) fn resume(&self, target: ReplicaId, next: u64, from: &Bytes) -> Option<ChunkStart> {
        let mut targets = self.targets.lock();
        let target = targets.entry(target.0).or_default();
        if next == 0 {
            *target = Target { furthest: target.furthest, ..Target::default() };
            target.starts.push_back(ChunkStart::default());
            return Some(ChunkStart::default());
        }
        let start = target
            .starts
            .iter()
            .find(|start| start.before.chunks == next && start.from == *from)
            .cloned();
        target.must_restart = start.is_none();
        start
    }

    /// Records that a chunk was sent, and where the next one begins.
    pub(crate) fn sent(&self, target: ReplicaId, next: &ChunkStart) {
        let mut targets = self.targets.lock();
        let starts = &mut targets.entry(target.0).or_default().starts;
        starts.retain(|start| start.before.chunks < next.before.chunks);
        starts.push_back(next.clone());
    }

    /// Records that the receiver has stored a chunk. Returns whether the receiver has now got
    /// further than in any earlier attempt.
    pub(crate) fn acknowledged(&self, target: ReplicaId, number: u64) -> bool {
        let mut targets = self.targets.lock();
        let target = targets.entry(target.0).or_default();
        target.starts.retain(|start| start.before.chunks > number);
        let further = number >= target.furthest;
        target.furthest = target.furthest.max(number.saturating_add(1));
        further
    }
}

/// Holds the engine snapshot (view) that a group's snapshot transfers read from, while any of them
/// is unfinished.
#[derive(Default)]
pub(crate) struct Outgoing {
    held: Mutex<Option<Registration>>,
    views: AtomicU64,
}

struct Registration {
    pin: Arc<Pin>,
    used: Instant,
    unfinished: HashSet<u64>,
}

impl Outgoing {
    /// Allocates a sequence number for the next engine snapshot.
    pub(crate) fn number(&self) -> u64 {
        self.views.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the retained snapshot view if it is still usable. The entries after it must still be
    /// in the log (`purged` is the last purged index). The view must also have the partition's
    /// current epoch, because a replica that joined later knows the newer descriptor and refuses an
    /// older state.
    pub(crate) fn held(&self, purged: Option<u64>, epoch: Epoch) -> Option<Arc<Pin>> {
        let mut held = self.held.lock();
        let is_of_use = |pin: &Pin| {
            purged.is_none_or(|purged| pin.last.index >= purged)
                && pin.export.header().descriptor.epoch == epoch
        };
        if held.as_ref().is_some_and(|held| !is_of_use(&held.pin)) {
            *held = None;
        }
        held.as_ref().map(|held| held.pin.clone())
    }

    /// Records that a target has accepted a snapshot, and retains its view. If another view is
    /// already retained, that one is kept instead, and this view lives only as long as its transfer
    /// attempt. Do not call this before the target accepts: openraft retries a down target
    /// indefinitely, and a retained view blocks log trimming.
    pub(crate) fn begin(&self, pin: &Arc<Pin>, target: ReplicaId) {
        let mut held = self.held.lock();
        let held = held.get_or_insert_with(|| Registration {
            pin: pin.clone(),
            used: Instant::now(),
            unfinished: HashSet::new(),
        });
        if Arc::ptr_eq(&held.pin, pin) && held.unfinished.insert(target.0) {
            held.used = Instant::now();
        }
    }

    /// Records that a target has installed the snapshot or no longer needs it.
    pub(crate) fn finish(&self, pin: &Arc<Pin>, target: ReplicaId) {
        let mut held = self.held.lock();
        if let Some(found) = held.as_mut().filter(|held| Arc::ptr_eq(&held.pin, pin)) {
            found.unfinished.remove(&target.0);
            if found.unfinished.is_empty() {
                *held = None;
            }
        }
    }

    /// Records that a target has made new progress.
    pub(crate) fn touch(&self, pin: &Arc<Pin>) {
        if let Some(held) = self.held.lock().as_mut().filter(|held| Arc::ptr_eq(&held.pin, pin)) {
            held.used = Instant::now();
        }
    }

    /// Returns the first index that the snapshot's recipients will need from the log.
    pub(crate) fn floor(&self) -> Option<u64> {
        self.held.lock().as_ref().map(|held| held.pin.last.index + 1)
    }

    /// Releases the retained engine snapshot.
    pub(crate) fn clear(&self) {
        *self.held.lock() = None;
    }

    /// Releases the retained engine snapshot if no target has made progress with it for the
    /// duration of `after`.
    pub(crate) fn sweep(&self, after: Duration) {
        let mut held = self.held.lock();
        if held.as_ref().is_some_and(|held| held.used.elapsed() >= after) {
            *held = None;
        }
    }
}

/// The part of a snapshot that has been received so far.
pub(crate) struct Staged {
    pub(crate) id: TransferId,
    pub(crate) import: Import,
    pub(crate) totals: Totals,
    /// The CRC of the last staged chunk, to recognize a duplicate of it.
    pub(crate) last_crc: Option<u32>,
    pub(crate) used: Instant,
}

/// Holds the partly received snapshot of a group, one at a time. A later valid transfer attempt
/// takes over from the current one.
#[derive(Default)]
pub(crate) struct Incoming {
    present: Mutex<CancellationToken>,
    pub(crate) staged: tokio::sync::Mutex<Option<Staged>>,
}

impl Incoming {
    /// Cancels the current transfer attempt and returns the cancellation token of the new one.
    pub(crate) fn take_over(&self) -> CancellationToken {
        let token = CancellationToken::new();
        std::mem::replace(&mut *self.present.lock(), token.clone()).cancel();
        token
    }

    /// Cancels the current transfer attempt and returns the received chunks, which must be dropped
    /// on a blocking thread.
    pub(crate) async fn clear(&self) -> Option<Staged> {
        self.take_over();
        self.staged.lock().await.take()
    }

    /// Removes and returns the received chunks if none has been added for the duration of `after`.
    /// The chunks must be dropped on a blocking thread.
    pub(crate) fn sweep(&self, after: Duration) -> Option<Staged> {
        self.staged.try_lock().ok()?.take_if(|staged| staged.used.elapsed() >= after)
    }
}

//! Applies the committed entries of all groups: those of one turn in one engine batch. Each batch is a task of its
//! own, so that the worker never waits for the engine, and several batches use several processors.
//!
//! A state machine lends its `Machine` for that time.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_storage::machine::{self, Applied, Held, Machine};
use kontiki_types::{Fault, limits};
use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::base::disk_waits::DiskWaits;
use crate::base::type_config::{Entry, StoredMembership};
use crate::base::{codec, worker};

/// A machine that is away from its replica.
pub(super) struct Lent {
    pub(super) machine: Box<Machine>,
    /// A replica that stops waits until this watch closes, and so for the machine.
    pub(super) _applied: watch::Sender<u64>,
}

type Outcome = (Lent, Result<Result<Applied, Held>, Fault>);

struct Job {
    lent: Lent,
    entries: Vec<Prepared>,
    done: oneshot::Sender<Outcome>,
}

/// The applier of one node.
pub(crate) struct Applier {
    pub(super) waits: Arc<DiskWaits>,
    /// The jobs of the next batch, and the bytes of their commands.
    gathered: Mutex<(Vec<Job>, usize)>,
}

impl Applier {
    pub(crate) fn new(waits: Arc<DiskWaits>) -> Self {
        Self { waits, gathered: Mutex::default() }
    }

    /// Applies entries as [`Machine::apply_now`] does, and returns the machine.
    pub(super) fn apply(self: &Arc<Self>, lent: Lent, entries: Vec<Prepared>) -> oneshot::Receiver<Outcome> {
        let bytes: usize = entries.iter().filter_map(|entry| entry.command.as_ref()).map(Bytes::len).sum();
        let (done, outcome) = oneshot::channel();
        let job = Job { lent, entries, done };
        if bytes > limits::SHARED_BYTES_MAX {
            self.start(vec![job]);
            return outcome;
        }
        let mut gathered = self.gathered.lock();
        gathered.0.push(job);
        gathered.1 += bytes;
        let (is_first, is_full) = (gathered.0.len() == 1, gathered.1 > limits::SHARED_BYTES_MAX);
        drop(gathered);
        if is_full {
            self.start_gathered();
        } else if is_first {
            let this = self.clone();
            worker::defer(move || this.start_gathered());
        }
        outcome
    }

    fn start_gathered(&self) {
        let (jobs, _) = std::mem::take(&mut *self.gathered.lock());
        self.start(jobs);
    }

    fn start(&self, mut jobs: Vec<Job>) {
        let waits = self.waits.clone();
        tokio::spawn(async move {
            let mut work: Vec<_> = jobs.iter_mut().map(|job| (&mut *job.lent.machine, as_entries(&job.entries))).collect();
            let results = waits.during(|| Machine::apply_together(&mut work));
            for (job, result) in jobs.into_iter().zip(results) {
                let _ = job.done.send((job.lent, result));
            }
        });
    }
}

/// The membership that an entry sets.
pub(super) fn membership_of(entry: &Entry) -> Option<StoredMembership> {
    match &entry.payload {
        EntryPayload::Membership(membership) => Some(StoredMembership::new(Some(entry.log_id), membership.clone())),
        EntryPayload::Blank | EntryPayload::Normal(_) => None,
    }
}

/// An entry's stored forms, owned while the borrowed `machine::Entry` lives.
pub(crate) struct Prepared {
    index: u64,
    position: Bytes,
    membership: Option<Bytes>,
    command: Option<Bytes>,
}

impl Prepared {
    pub(crate) fn new(entry: &Entry) -> Self {
        let (membership, command) = match &entry.payload {
            EntryPayload::Blank => (None, None),
            EntryPayload::Normal(payload) => (None, Some(payload.0.clone())),
            EntryPayload::Membership(_) => (membership_of(entry).as_ref().map(codec::encode_stored_membership), None),
        };
        Self { index: entry.log_id.index, position: codec::encode_log_id(&entry.log_id), membership, command }
    }

    pub(crate) fn as_entry(&self) -> machine::Entry<'_> {
        machine::Entry {
            index: self.index,
            position: &self.position,
            membership: self.membership.as_deref(),
            command: self.command.as_deref(),
        }
    }
}

pub(super) fn as_entries(prepared: &[Prepared]) -> Vec<machine::Entry<'_>> {
    prepared.iter().map(Prepared::as_entry).collect()
}

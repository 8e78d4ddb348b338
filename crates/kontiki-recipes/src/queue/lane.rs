//! Caches the oldest jobs of one lane (queue shard) that this worker has claimed, and tracks which of them may run. This module
//! does no I/O.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kontiki_types::Version;

use super::stored::Stored;

/// More jobs of a lane are read while fewer than this many are in memory. This is also the maximum number of jobs in one read.
pub(super) const WINDOW_JOBS: u32 = 512;
/// Like `WINDOW_JOBS`, but for the total size of the jobs in bytes.
pub(super) const WINDOW_BYTES: u32 = 512 * 1024;

/// The in-memory state of one lane (queue shard) that this worker has claimed.
pub(super) struct Lane {
    /// The version of the key with which this worker claimed the lane.
    pub(super) claim: Version,
    /// The key at which the next read starts, or `None` while a read is in progress.
    unread: Option<Bytes>,
    /// Whether there may be unread jobs.
    pub(super) has_more: bool,
    /// The jobs by order key. The first job of each order key is ready, running, or backing off after a failure.
    waiting: BTreeMap<Bytes, VecDeque<Stored>>,
    /// The order keys whose first job may run, indexed by that job's number.
    ready: BTreeMap<u128, Bytes>,
    pub(super) running: usize,
    jobs: usize,
    bytes: usize,
}

impl Lane {
    pub(super) fn new(claim: Version, prefix: Bytes) -> Self {
        let waiting = BTreeMap::new();
        let ready = BTreeMap::new();
        Self { claim, unread: Some(prefix), has_more: true, waiting, ready, running: 0, jobs: 0, bytes: 0 }
    }

    /// Starts a read if one is needed, and returns the key to read from.
    pub(super) fn begin_read(&mut self) -> Option<Bytes> {
        let is_due = self.has_more && self.jobs < WINDOW_JOBS as usize && self.bytes < WINDOW_BYTES as usize;
        self.unread.take_if(|_| is_due).inspect(|_| self.has_more = false)
    }

    pub(super) fn end_read(&mut self, jobs: Vec<Stored>, unread: Bytes, has_more: bool) {
        self.unread = Some(unread);
        self.has_more |= has_more;
        for stored in jobs {
            self.jobs += 1;
            self.bytes += stored.size_bytes();
            let fifo = self.waiting.entry(stored.job.order_key.clone()).or_default();
            if fifo.is_empty() {
                self.ready.insert(stored.job.number, stored.job.order_key.clone());
            }
            fifo.push_back(stored);
        }
    }

    /// The number of the oldest job that may run.
    pub(super) fn oldest_ready(&self) -> Option<u128> {
        self.ready.first_key_value().map(|(number, _)| *number)
    }

    /// Takes the oldest job that may run.
    pub(super) fn begin_run(&mut self) -> Option<Stored> {
        let stored = self.waiting.get(&self.ready.pop_first()?.1)?.front()?.clone();
        self.running += 1;
        Some(stored)
    }

    /// Records that an attempt at the first job of an order key has finished. If the job is `kept` for a retry, it does not run
    /// again until [`Lane::wake`] is called.
    pub(super) fn end_run(&mut self, order_key: &Bytes, kept: Option<Stored>) {
        self.running -= 1;
        let Some(fifo) = self.waiting.get_mut(order_key) else { return };
        self.bytes -= fifo.pop_front().map_or(0, |stored| stored.size_bytes());
        if let Some(kept) = kept {
            self.bytes += kept.size_bytes();
            return fifo.push_front(kept);
        }
        self.jobs -= 1;
        if fifo.is_empty() {
            self.waiting.remove(order_key);
        }
        self.wake(order_key);
    }

    /// Marks the first job of an order key as ready to run.
    pub(super) fn wake(&mut self, order_key: &Bytes) {
        if let Some(first) = self.waiting.get(order_key).and_then(VecDeque::front) {
            self.ready.insert(first.job.number, order_key.clone());
        }
    }
}

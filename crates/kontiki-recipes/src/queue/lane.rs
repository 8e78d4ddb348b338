//! The jobs of one lane (queue shard) that this worker has claimed, and which of them may run. This module does no I/O.
//!
//! A lane usually holds a small window of its oldest jobs. If none of those may run, it reads on, and keeps only the numbers of
//! the jobs that do not fit in its cache. Such a job is read again when it is about to run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use kontiki_types::Version;

use super::stored::Stored;

/// More jobs of a lane are read while it knows fewer than this many. This is also the maximum number of jobs in one read.
pub(super) const WINDOW_JOBS: u32 = 512;
/// Like `WINDOW_JOBS`, but for the total size of the jobs in bytes.
pub(super) const WINDOW_BYTES: u32 = 512 * 1024;
/// The cache has room for a nearly full window and one more read.
const CACHE_JOBS: usize = 2 * WINDOW_JOBS as usize;
const CACHE_BYTES: usize = 2 * WINDOW_BYTES as usize;
/// A job that is read again is read together with up to this many of its successors, which saves them a round trip each.
const PREFETCH_JOBS_MAX: usize = 64;
const PREFETCH_BYTES_MAX: usize = WINDOW_BYTES as usize;
/// The memory for a job that is not cached, and for an order key with its backoff timer. Both include spare capacity.
const WAITING_JOB_BYTES: usize = 64;
const ORDER_KEY_BYTES: usize = 512;

/// What a lane remembers of every job that it has read.
struct Waiting {
    number: u128,
    size_bytes: usize,
}

/// A job that is about to run.
pub(super) struct Next {
    pub(super) number: u128,
    pub(super) order_key: Bytes,
    pub(super) cached: Option<Stored>,
    /// The numbers of the later jobs to read with this one, if it is not cached.
    pub(super) prefetch: Vec<u128>,
}

/// The in-memory state of one lane (queue shard) that this worker has claimed.
pub(super) struct Lane {
    /// The version of the key with which this worker claimed the lane.
    pub(super) claim: Version,
    /// The key at which the next read starts, or `None` while a read is in progress.
    unread: Option<Bytes>,
    /// Whether there may be unread jobs.
    pub(super) has_more: bool,
    /// The jobs by order key. The first job of each order key is ready, running, parked, or backing off after a failure.
    waiting: BTreeMap<Bytes, VecDeque<Waiting>>,
    /// The order keys whose first job may run, indexed by that job's number.
    ready: BTreeMap<u128, Bytes>,
    /// The jobs that were running when this worker claimed the lane. They are not cached, because those runs change them.
    inherited: BTreeSet<u128>,
    /// Like `ready`, but for inherited jobs whose runs may not have ended.
    parked: BTreeMap<u128, Bytes>,
    cache: BTreeMap<u128, Stored>,
    cache_bytes: usize,
    /// The number and the total size of the jobs in `waiting`, and the memory for its order keys.
    jobs: usize,
    job_bytes: usize,
    order_key_bytes: usize,
}

impl Lane {
    pub(super) fn new(claim: Version, prefix: Bytes, inherited: BTreeSet<u128>) -> Self {
        Self {
            claim,
            unread: Some(prefix),
            has_more: true,
            waiting: BTreeMap::new(),
            ready: BTreeMap::new(),
            inherited,
            parked: BTreeMap::new(),
            cache: BTreeMap::new(),
            cache_bytes: 0,
            jobs: 0,
            job_bytes: 0,
            order_key_bytes: 0,
        }
    }

    /// Estimates the lane's memory, without its cache.
    pub(super) fn backlog_bytes(&self) -> usize {
        self.jobs * WAITING_JOB_BYTES + self.order_key_bytes
    }

    /// Starts a read if one is needed, and returns the key to read from. The lane exceeds its window only if it `may_grow`.
    pub(super) fn begin_read(&mut self, may_grow: bool) -> Option<Bytes> {
        let has_room = self.jobs < WINDOW_JOBS as usize && self.job_bytes < WINDOW_BYTES as usize;
        let is_due = self.has_more && (has_room || (may_grow && self.ready.is_empty()));
        self.unread.take_if(|_| is_due).inspect(|_| self.has_more = false)
    }

    pub(super) fn end_read(&mut self, jobs: Vec<Stored>, unread: Bytes, has_more: bool) {
        self.unread = Some(unread);
        self.has_more |= has_more;
        for stored in jobs {
            let number = stored.job.number;
            let order_key = &stored.job.order_key;
            let is_inherited = self.inherited.contains(&number);
            let fifo = self.waiting.entry(order_key.clone()).or_insert_with(|| VecDeque::with_capacity(1));
            if fifo.is_empty() {
                let firsts = if is_inherited { &mut self.parked } else { &mut self.ready };
                firsts.insert(number, order_key.clone());
                self.order_key_bytes += ORDER_KEY_BYTES + order_key.len();
            }

            // A job behind an uncached one would occupy the cache for long, and leave no room to prefetch its predecessors.
            let runs_soon = fifo.len() <= 1 || fifo.back().is_some_and(|last| self.cache.contains_key(&last.number));
            fifo.push_back(Waiting { number, size_bytes: stored.size_bytes() });
            self.jobs += 1;
            self.job_bytes += stored.size_bytes();
            if runs_soon && !is_inherited {
                self.cache_if_room(stored);
            }
        }
    }

    fn cache_if_room(&mut self, stored: Stored) {
        if self.cache.len() < CACHE_JOBS && self.cache_bytes < CACHE_BYTES && !self.cache.contains_key(&stored.job.number) {
            self.cache_bytes += stored.size_bytes();
            self.cache.insert(stored.job.number, stored);
        }
    }

    /// Lets the inherited jobs run that are no longer `running` elsewhere.
    pub(super) fn unpark(&mut self, running: &BTreeSet<u128>) {
        self.parked.retain(|number, order_key| {
            if !running.contains(number) {
                self.ready.insert(*number, order_key.clone());
            }
            running.contains(number)
        });
    }

    /// The number of the oldest job that may run.
    pub(super) fn oldest_ready(&self) -> Option<u128> {
        self.ready.first_key_value().map(|(number, _)| *number)
    }

    /// Takes the oldest job that may run.
    pub(super) fn begin_run(&mut self) -> Option<Next> {
        let (number, order_key) = self.ready.pop_first()?;
        let cached = self.cache.remove(&number);
        self.cache_bytes -= cached.as_ref().map_or(0, Stored::size_bytes);
        let prefetch = if cached.is_some() { Vec::new() } else { self.to_prefetch(&order_key) };
        Some(Next { number, order_key, cached, prefetch })
    }

    fn to_prefetch(&self, order_key: &Bytes) -> Vec<u128> {
        let jobs_max = (CACHE_JOBS - self.cache.len()).min(PREFETCH_JOBS_MAX);
        let mut room_bytes = CACHE_BYTES.saturating_sub(self.cache_bytes).min(PREFETCH_BYTES_MAX);
        let successors = self.waiting.get(order_key).into_iter().flatten().skip(1).take(jobs_max);
        let uncached = successors.filter(|job| !self.cache.contains_key(&job.number));
        let fitting = uncached.map_while(|job| {
            room_bytes = room_bytes.checked_sub(job.size_bytes)?;
            Some(job.number)
        });
        fitting.collect()
    }

    /// Records that the first job of an order key has left the queue.
    pub(super) fn remove_first(&mut self, order_key: &Bytes, prefetched: Vec<Stored>) {
        let Some(fifo) = self.waiting.get_mut(order_key) else { return };
        self.job_bytes -= fifo.pop_front().map_or(0, |job| job.size_bytes);
        self.jobs -= 1;
        if fifo.is_empty() {
            self.waiting.remove(order_key);
            self.order_key_bytes -= ORDER_KEY_BYTES + order_key.len();
        } else if fifo.len() * 3 < fifo.capacity() {
            fifo.shrink_to_fit();
        }

        prefetched.into_iter().for_each(|stored| self.cache_if_room(stored));
        self.wake(order_key);
    }

    /// Records that the first job of an order key has failed. It does not run again until [`Lane::wake`] is called, so its
    /// successors leave the cache to other jobs.
    pub(super) fn back_off(&mut self, order_key: &Bytes) {
        self.cache.retain(|_, stored| stored.job.order_key != order_key);
        self.cache_bytes = self.cache.values().map(Stored::size_bytes).sum();
    }

    /// Marks the first job of an order key as ready to run.
    pub(super) fn wake(&mut self, order_key: &Bytes) {
        if let Some(first) = self.waiting.get(order_key).and_then(VecDeque::front) {
            self.ready.insert(first.number, order_key.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_client::WriteBatch;
    use kontiki_types::Row;

    use super::super::stored::new_value;
    use super::*;

    /// Reads pages of five large jobs of one order key for as long as the lane asks, but no more than `pages_max`.
    fn read(lane: &mut Lane, may_grow: bool, pages_max: usize) -> usize {
        let value = new_value(b"key", &[0; 100_000]).unwrap();
        for page in 0..pages_max {
            let Some(from) = lane.begin_read(may_grow) else { return page };
            let version = Version(lane.jobs as u64 + 1);
            let row = |index| Row { key: WriteBatch::appended("q/", version, index), value: value.clone(), version };
            lane.end_read((0..5).map(|index| Stored::read(0, &row(index)).unwrap()).collect(), from, true);
        }
        pages_max
    }

    #[test]
    fn a_lane_reads_past_its_window_only_to_find_work_and_then_caches_no_more() {
        let mut lane = Lane::new(Version(1), Bytes::new(), BTreeSet::new());
        assert_eq!(read(&mut lane, true, 100), 2);

        let first = lane.begin_run().unwrap();
        assert_eq!((read(&mut lane, false, 100), read(&mut lane, true, 100)), (0, 100));
        assert_eq!((lane.cache.len(), lane.backlog_bytes()), (11, 510 * WAITING_JOB_BYTES + ORDER_KEY_BYTES + 3));

        lane.back_off(&first.order_key);
        lane.wake(&first.order_key);
        let again = lane.begin_run().unwrap();
        assert_eq!((lane.cache_bytes, again.number, again.cached, again.prefetch.len()), (0, first.number, None, 5));
    }

    #[test]
    fn the_end_of_a_backlog_leaves_the_cache_to_the_jobs_that_run_next() {
        let mut lane = Lane::new(Version(1), Bytes::new(), BTreeSet::new());
        read(&mut lane, true, 2);
        for _ in 0..12 {
            let job = lane.begin_run().unwrap();
            assert!(job.cached.is_some());
            read(&mut lane, true, 4);
            lane.remove_first(&job.order_key, Vec::new());
        }

        let uncached = lane.begin_run().unwrap();
        assert_eq!((uncached.cached, uncached.prefetch.len()), (None, 5));
    }
}

//! Records the calls of all clients, timed by one monotonic clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_checker::history::{ListOp, Operation, Outcome, Recorder, Ticket};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The history of a run. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Record(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    began: Instant,
    recorder: Mutex<Recorder>,
    wrong: Mutex<Vec<String>>,
    views: Mutex<Vec<Vec<ListOp>>>,
    calls: AtomicU64,
    acknowledged: AtomicU64,
}

impl Record {
    /// Creates a record whose clock starts now.
    pub fn begin_now() -> Self {
        Self(Arc::new(Inner {
            began: Instant::now(),
            recorder: Mutex::default(),
            wrong: Mutex::default(),
            views: Mutex::default(),
            calls: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
        }))
    }

    /// Returns the time since the record began.
    pub fn now_us(&self) -> u64 {
        self.0.began.elapsed().as_micros() as u64
    }

    /// Records the start of a call.
    pub fn begin(&self, operation: Operation) -> Ticket {
        self.0.calls.fetch_add(1, Ordering::Relaxed);
        // Read the clock under the lock, so that the record is in time order.
        let mut recorder = self.0.recorder.lock();
        recorder.begin(operation, self.now_us())
    }

    /// Records the upper bound on staleness that the response to a stale read reports.
    pub fn state_age(&self, ticket: &Ticket, age_us: u64) {
        self.0.recorder.lock().mark(ticket, |operation| operation.age_us = Some(age_us));
    }

    /// Records that a call has returned or that its caller has given up.
    pub fn end(&self, ticket: Ticket, outcome: Outcome) {
        if matches!(outcome, Outcome::Ok { .. }) {
            self.0.acknowledged.fetch_add(1, Ordering::Relaxed);
        }
        let mut recorder = self.0.recorder.lock();
        recorder.end(ticket, outcome, self.now_us());
    }

    /// Calls `work` with the recorder and the current time.
    pub fn with<T>(&self, work: impl FnOnce(&mut Recorder, u64) -> T) -> T {
        work(&mut self.0.recorder.lock(), self.now_us())
    }

    /// Records a response that is wrong regardless of the rest of the history.
    pub fn wrong(&self, what: String) {
        self.0.wrong.lock().push(what);
    }

    /// Records the lists that one run of a transaction's closure has read so far.
    pub fn add_view(&self, reads: &[ListOp]) {
        self.0.views.lock().push(reads.to_vec());
    }

    /// Returns the views that `add_view` recorded.
    pub fn views(&self) -> Vec<Vec<ListOp>> {
        self.0.views.lock().clone()
    }

    /// Returns the numbers of calls made and of calls acknowledged.
    pub fn counts(&self) -> (u64, u64) {
        (self.0.calls.load(Ordering::Relaxed), self.0.acknowledged.load(Ordering::Relaxed))
    }

    /// Returns all operations so far.
    pub fn operations(&self) -> Vec<Operation> {
        self.0.recorder.lock().operations().to_vec()
    }

    /// Returns the violations that `wrong` recorded.
    pub fn wrongs(&self) -> Vec<String> {
        self.0.wrong.lock().clone()
    }
}

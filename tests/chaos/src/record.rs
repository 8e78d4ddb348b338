//! The record of a run: the calls of all clients, by one monotonic clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_checker::history::{Operation, Outcome, Recorder, Ticket};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The record; its clones are the same one.
#[derive(Clone, Debug)]
pub struct Record(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    began: Instant,
    recorder: Mutex<Recorder>,
    wrong: Mutex<Vec<String>>,
    calls: AtomicU64,
    acknowledged: AtomicU64,
}

impl Record {
    /// One that begins now.
    pub fn begin_now() -> Self {
        Self(Arc::new(Inner {
            began: Instant::now(),
            recorder: Mutex::default(),
            wrong: Mutex::default(),
            calls: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
        }))
    }

    /// Now, us since it began.
    pub fn now_us(&self) -> u64 {
        self.0.began.elapsed().as_micros() as u64
    }

    /// A call is made.
    pub fn begin(&self, operation: Operation) -> Ticket {
        self.0.calls.fetch_add(1, Ordering::Relaxed);
        // The moment is taken under the lock: the record is in the order of its times.
        let mut recorder = self.0.recorder.lock();
        recorder.begin(operation, self.now_us())
    }

    /// The answer to a stale read states how old it is at most.
    pub fn state_age(&self, ticket: &Ticket, age_us: u64) {
        self.0.recorder.lock().mark(ticket, |operation| operation.age_us = Some(age_us));
    }

    /// Its caller knows how it ended, or has given it up.
    pub fn end(&self, ticket: Ticket, outcome: Outcome) {
        if matches!(outcome, Outcome::Ok { .. }) {
            self.0.acknowledged.fetch_add(1, Ordering::Relaxed);
        }
        let mut recorder = self.0.recorder.lock();
        recorder.end(ticket, outcome, self.now_us());
    }

    /// Hands over the recorder, with the time.
    pub fn with<T>(&self, work: impl FnOnce(&mut Recorder, u64) -> T) -> T {
        work(&mut self.0.recorder.lock(), self.now_us())
    }

    /// A client saw something that is wrong by itself.
    pub fn wrong(&self, what: String) {
        self.0.wrong.lock().push(what);
    }

    /// How many calls were made, and how many acknowledged.
    pub fn counts(&self) -> (u64, u64) {
        (self.0.calls.load(Ordering::Relaxed), self.0.acknowledged.load(Ordering::Relaxed))
    }

    /// Everything so far.
    pub fn operations(&self) -> Vec<Operation> {
        self.0.recorder.lock().operations().to_vec()
    }

    /// What clients saw that is wrong by itself.
    pub fn wrongs(&self) -> Vec<String> {
        self.0.wrong.lock().clone()
    }
}

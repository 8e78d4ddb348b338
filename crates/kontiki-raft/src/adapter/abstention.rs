//! Keeps a replica from campaigning for a while after it has resigned. Its log may be the longest,
//! so it would often be elected again.
//!
//! **Invariant:** the replica still votes, and still accepts a leadership transfer.

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

/// The time until which a replica sends no pre-vote request.
#[derive(Default)]
pub(crate) struct Abstention(Mutex<Option<Instant>>);

impl Abstention {
    pub(crate) fn begin(&self, lasts: Duration) {
        *self.0.lock() = Some(Instant::now() + lasts);
    }

    pub(super) fn holds(&self) -> bool {
        self.0.lock().is_some_and(|until| Instant::now() < until)
    }
}

//! A lock that lets concurrent calls share one piece of work, such as refreshing the map. Its
//! holder is an application's future, which may never be polled again, so a waiter takes the lock
//! over after a while. The work may then be done twice.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;

/// How long a call waits for another call, which may be paused, before it takes over.
pub(super) const TAKE_OVER_AFTER: Duration = Duration::from_secs(1);

/// A lock that a paused holder cannot hold indefinitely.
#[derive(Debug, Default)]
pub(crate) struct TakeoverLock(parking_lot::Mutex<Arc<Mutex<()>>>);

impl TakeoverLock {
    /// Acquires the lock. If several waiters time out, one of them takes the lock over, and the
    /// others wait for the new holder.
    pub(crate) async fn lock(&self) -> OwnedMutexGuard<()> {
        loop {
            let awaited = Arc::clone(&self.0.lock());
            if let Ok(guard) = timeout(TAKE_OVER_AFTER, Arc::clone(&awaited).lock_owned()).await {
                return guard;
            }
            let mut current = self.0.lock();
            if Arc::ptr_eq(&current, &awaited) {
                *current = Arc::default();
            }
        }
    }
}

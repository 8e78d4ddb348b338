//! Makes the transactions of one client retry in FIFO order after a conflict on the same key. With backoff alone they would keep
//! aborting each other, and the oldest transaction would retry least often. The queues affect only fairness, not correctness.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::key;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{sleep, timeout};

use super::Client;

/// The queue of each contended key.
#[derive(Default)]
pub(super) struct Queues {
    by_key: BTreeMap<Bytes, Weak<Mutex<()>>>,
    /// The number of queues that were left after unused ones were last purged.
    len_after_purge: usize,
}

impl Queues {
    fn of(&mut self, key: Bytes) -> Arc<Mutex<()>> {
        if self.by_key.len() > 2 * self.len_after_purge {
            self.by_key.retain(|_, queue| queue.strong_count() > 0);
            self.len_after_purge = self.by_key.len();
        }

        let queue = self.by_key.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        self.by_key.insert(key, Arc::downgrade(&queue));
        queue
    }
}

/// The conflict state of one transaction. Dropping it lets the next transaction in the queue run.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Contention {
    conflicts: u32,
    head: Option<OwnedMutexGuard<()>>,
}

impl Contention {
    /// Delays the transaction's retry after a conflict on `key`, by at most `within`. After its first conflict, the transaction
    /// waits to reach the head of the key's queue. After later conflicts, it backs off for a random time.
    pub async fn wait(&mut self, client: &Client, key: Bytes, within: Duration) {
        self.conflicts += 1;
        if self.conflicts > 1 {
            return sleep(client.router().backoff(self.conflicts - 1).min(within)).await;
        }
        let key = key::internal(client.namespace, &key);
        let queue = client.shared.contended.lock().of(key);
        self.head = timeout(within, queue.lock_owned()).await.ok();
    }
}

//! Sends the small writes of concurrent callers as one write. It has no task and no timer: a caller yields to the runtime once, the
//! callers that run meanwhile join it, and any of them drives the write.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, WeakShared};
use kontiki_client::{Client, WriteBatch};
use kontiki_types::{Error, Version};
use parking_lot::Mutex;

/// Larger groups would save little, and delay other writes.
const GROUP_OPS_MAX: usize = 256;
const GROUP_BYTES_MAX: usize = 256 * 1024;

type Writing = BoxFuture<'static, Result<Version, Error>>;

struct Group {
    /// `None` once the write has been sent.
    batch: Arc<Mutex<Option<WriteBatch>>>,
    size_bytes: usize,
    /// Weak, so that the write is never sent if all its callers have given up.
    writing: WeakShared<Writing>,
}

pub(super) struct Combiner {
    client: Client,
    /// The conditions of every write.
    guard: WriteBatch,
    open: Mutex<Option<Group>>,
}

impl Combiner {
    pub(super) fn new(client: &Client, guard: WriteBatch) -> Self {
        Self { client: client.clone(), guard, open: Mutex::default() }
    }

    /// Returns the version of the write, and the index in it of the batch's first operation. No batch may change a key on which
    /// another one has a condition.
    pub(super) async fn write(&self, batch: WriteBatch, size_bytes: usize) -> Result<(Version, u16), Error> {
        let (writing, index) = self.join(batch.clone(), size_bytes);
        match writing.await {
            // Another caller's batch may have been refused.
            Err(error) if !error.is_transient() && !error.may_have_applied() => {
                Ok((self.client.write(self.guard.clone().and(batch)).boxed().await?.version, 0))
            }
            written => Ok((written?, index)),
        }
    }

    fn join(&self, own: WriteBatch, size_bytes: usize) -> (Shared<Writing>, u16) {
        let mut open = self.open.lock();
        if let Some(group) = &mut *open
            && group.size_bytes + size_bytes <= GROUP_BYTES_MAX
            && let Some(writing) = group.writing.upgrade()
            && let Some(batch) = &mut *group.batch.lock()
            && batch.len() < GROUP_OPS_MAX
        {
            let index = batch.len() as u16;
            *batch = std::mem::take(batch).and(own);
            group.size_bytes += size_bytes;
            return (writing, index);
        }

        let batch = Arc::new(Mutex::new(Some(self.guard.clone().and(own))));
        let (client, joined) = (self.client.clone(), Arc::clone(&batch));
        let writing = async move {
            tokio::task::yield_now().await;
            let batch = joined.lock().take().unwrap_or_default();
            Ok(client.write(batch).await?.version)
        };
        let writing = writing.boxed().shared();
        *open = writing.downgrade().map(|writing| Group { batch, size_bytes, writing });
        (writing, 0)
    }
}

//! Sends the small writes of concurrent callers as one write. It has no task and no timer: each
//! caller joins the open group and yields to the runtime once, and then any of them drives the
//! write.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, WeakShared};
use kontiki_client::toolkit::is_in_transaction;
use kontiki_client::{Client, WriteBatch};
use kontiki_types::{Error, PartitionId, Version, key};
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

/// The open groups. Each partition has its own, so that its outage delays no other's writes.
#[derive(Default)]
pub(super) struct Combiner(Mutex<BTreeMap<Option<PartitionId>, Group>>);

impl Combiner {
    /// Writes a batch for the partition of `key`. Returns the version of the write, and the index
    /// in it of the batch's first operation. No batch may change a key on which another one has a
    /// condition.
    pub(super) async fn write(
        &self,
        client: &Client,
        key: &[u8],
        batch: WriteBatch,
        size_bytes: usize,
    ) -> Result<(Version, u16), Error> {
        // A transaction refuses the writes that its closure drives, so these must be its own.
        if !is_in_transaction(client) {
            let (writing, index) = self.join(client, key, batch.clone(), size_bytes);
            tokio::task::yield_now().await;
            match writing.await {
                // The refusal may be that of another caller's batch.
                Err(error) if !error.is_transient() && !error.may_have_applied() => {}
                written => return Ok((written?, index)),
            }
        }
        Ok((client.write(batch).boxed().await?.version, 0))
    }

    fn join(
        &self,
        client: &Client,
        key: &[u8],
        own: WriteBatch,
        size_bytes: usize,
    ) -> (Shared<Writing>, u16) {
        let partition = client
            .map()
            .lookup(&key::internal(client.namespace_id(), key))
            .map(|partition| partition.id);
        let mut open = self.0.lock();
        if let Some(group) = open.get_mut(&partition)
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

        let batch = Arc::new(Mutex::new(Some(own)));
        let (client, joined) = (client.clone(), Arc::clone(&batch));
        let writing = async move {
            let batch = joined.lock().take().unwrap_or_default();
            Ok(client.write(batch).await?.version)
        };
        let writing = writing.boxed().shared();
        open.extend(
            writing.downgrade().map(|writing| (partition, Group { batch, size_bytes, writing })),
        );
        (writing, 0)
    }
}

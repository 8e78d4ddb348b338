//! Writes rows in key order into namespaces, in batches that stay inside one partition.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki::{Client, NamespaceId, WriteBatch, key};
use kontiki_etcd::import::Target;
use tokio::sync::mpsc;

use super::versions::first_revision;
use crate::expiry::{Pinned, SavedRow};
use crate::failure::Failure;

/// The maximum size of one write, chosen so that several fit into a log entry.
const BATCH_BYTES: usize = 512 * 1024;
/// The maximum number of rows in one write.
const BATCH_ROWS: usize = 2048;
/// The number of concurrent writes, which share fsyncs.
const WRITES_AT_ONCE: usize = 16;

/// A row, with the id of its namespace in the old cluster.
pub type Found = Result<(NamespaceId, SavedRow), Failure>;

/// Writes rows until the channel closes or a row fails. `target` returns the client for a namespace's rows. Reports progress by
/// calling `took` with the number of durable rows.
pub async fn fill(
    mut rows: mpsc::Receiver<Found>,
    pinned: &Pinned,
    mut target: impl AsyncFnMut(NamespaceId) -> Result<Client, Failure>,
    mut took: impl FnMut(u64),
) -> Result<u64, Failure> {
    let mut imports = BTreeMap::new();
    for (id, revision) in pinned {
        let client = target(*id).await?;
        let first = first_revision(&client, *revision).await?;
        imports.insert(*id, Target::begin(client, 0, first).await?);
    }
    let (mut open, mut under_way, mut count) = (None::<(NamespaceId, Batch)>, FuturesUnordered::new(), 0);
    while let Some(row) = rows.recv().await {
        let (namespace, row) = row?;
        if let Some(import) = imports.get_mut(&namespace) {
            // Finish the writes in flight first. Nothing would poll them while this row is pushed to the import, and they could
            // time out.
            while let Some(rows) = under_way.next().await {
                count += rows?;
            }
            import.push(row.into_pair().ok_or_else(|| Failure::bad_file("a row of a pinned namespace is truncated"))?).await?;
            count += 1;
            continue;
        }
        let batch = match open.take() {
            Some((of, batch)) if of == namespace && batch.takes(&row) => batch,
            full => {
                under_way.extend(full.map(|(_, batch)| batch.write()));
                Batch::from(target(namespace).await?, &row.key)
            }
        };
        open = Some((namespace, batch.with(row)));
        while under_way.len() > WRITES_AT_ONCE {
            count += under_way.next().await.transpose()?.unwrap_or_default();
            took(count);
        }
    }
    under_way.extend(open.map(|(_, batch)| batch.write()));
    while let Some(rows) = under_way.next().await {
        count += rows?;
        took(count);
    }
    for mut import in imports.into_values() {
        import.flush().await?;
        import.finish().await?;
    }
    Ok(count)
}

struct Batch {
    client: Client,
    /// The end key of the batch's partition, if that key is inside the namespace. A batch stops there, because a batch that spans
    /// partitions would need a slower distributed transaction.
    cut: Option<Bytes>,
    puts: WriteBatch,
    bytes: usize,
}

impl Batch {
    fn from(client: Client, first: &[u8]) -> Self {
        let (id, map) = (client.namespace_id(), client.map());
        let end = map.lookup(&key::internal(id, first)).map(|home| &home.range.end).filter(|end| key::namespace_of(end) == id);
        Self { cut: end.map(|end| end.slice(key::NAMESPACE_PREFIX_BYTES..)), client, puts: WriteBatch::new(), bytes: 0 }
    }

    fn takes(&self, row: &SavedRow) -> bool {
        let has_room = self.puts.len() < BATCH_ROWS && self.bytes + row.key.len() + row.value.len() <= BATCH_BYTES;
        has_room && self.cut.as_ref().is_none_or(|cut| row.key < cut)
    }

    fn with(self, row: SavedRow) -> Self {
        Self { bytes: self.bytes + row.key.len() + row.value.len(), puts: row.put(self.puts), ..self }
    }

    async fn write(self) -> Result<u64, Failure> {
        let rows = self.puts.len() as u64;
        self.client.write(self.puts).await?;
        Ok(rows)
    }
}

/// Sends the rows of a blocking iterator to a channel, stopping after the first error. Call it on a thread that may block.
pub fn send(rows: impl Iterator<Item = Found>, to: &mpsc::Sender<Found>) {
    for row in rows {
        let failed = row.is_err();
        if to.blocking_send(row).is_err() || failed {
            return;
        }
    }
}

//! Writes rows in key order into namespaces, in batches that stay inside one partition.
#![cfg_attr(
    not(feature = "rocksdb"),
    allow(dead_code, reason = "only a new cluster gets several namespaces")
)]

pub(crate) mod namespaces;
pub(crate) mod versions;

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use kontiki_client::{Client, WriteBatch};
use kontiki_etcd::import::Target;
use kontiki_types::{Error, NamespaceId, key};

use self::namespaces::Targets;
use self::versions::first_revision;
use crate::error::bad_file;
use crate::format::feed::Rows;
use crate::format::row::SavedRow;
use crate::report::{Copied, Reporter};

/// The maximum size of one write, chosen so that several fit into a log entry.
const BATCH_BYTES: usize = 512 * 1024;
/// The maximum number of rows in one write.
const BATCH_ROWS: usize = 2048;
/// The number of concurrent writes, which share fsyncs.
const WRITES_AT_ONCE: usize = 16;

/// A write in flight.
type Writing = BoxFuture<'static, Result<Copied, Error>>;

/// Writes all rows into their namespaces, and returns their number. Reports the durable rows as
/// progress.
pub(crate) async fn load(
    mut rows: Rows,
    targets: &mut Targets,
    reporter: &Reporter,
) -> Result<u64, Error> {
    let mut imports = BTreeMap::new();
    for (id, revision) in targets.pinned.clone() {
        let client = targets.for_rows(id, reporter).await?;
        let first = first_revision(&client, revision).await?;
        imports.insert(id, Target::begin(client, 0, first).await?);
    }

    let mut open = None::<(NamespaceId, Batch)>;
    let mut under_way = FuturesUnordered::<Writing>::new();
    let mut copied = Copied::default();
    while let Some((namespace, row)) = next_row(&mut rows, &mut under_way, &mut copied).await? {
        if let Some(import) = imports.get_mut(&namespace) {
            // Finish the writes in flight first. Nothing would poll them while this row is pushed
            // to the import of its pinned (etcd-compatible) namespace, and they could time out.
            while let Some(written) = under_way.next().await {
                copied += written?;
            }
            copied += row.size();
            import
                .push(
                    row.into_pair()
                        .ok_or_else(|| bad_file("a row of a pinned namespace is truncated"))?,
                )
                .await?;
            continue;
        }

        let batch = match open.take() {
            Some((of, batch)) if of == namespace && batch.takes(&row) => batch,
            full => {
                under_way.extend(full.map(|(_, batch)| batch.write()));
                Batch::from(targets.for_rows(namespace, reporter).await?, &row.key)
            }
        };
        open = Some((namespace, batch.with(row)));

        while under_way.len() > WRITES_AT_ONCE {
            copied += under_way.next().await.transpose()?.unwrap_or_default();
            reporter.progress(copied);
        }
    }

    under_way.extend(open.map(|(_, batch)| batch.write()));
    while let Some(written) = under_way.next().await {
        copied += written?;
        reporter.progress(copied);
    }

    for mut import in imports.into_values() {
        import.flush().await?;
        import.finish().await?;
    }

    reporter.progress(copied);
    Ok(copied.rows)
}

/// Waits for the next row, and keeps the writes in flight going. They would time out during an
/// outage of the backup's store.
async fn next_row(
    rows: &mut Rows,
    under_way: &mut FuturesUnordered<Writing>,
    copied: &mut Copied,
) -> Result<Option<(NamespaceId, SavedRow)>, Error> {
    let mut next = std::pin::pin!(rows.next());
    loop {
        tokio::select! {
            biased;
            row = &mut next => return row,
            Some(written) = under_way.next() => *copied += written?,
        }
    }
}

struct Batch {
    client: Client,
    /// The end key of the batch's partition, if that key is inside the namespace. A batch stops
    /// there, because a batch that spans partitions would need a slower distributed transaction.
    partition_end: Option<Bytes>,
    puts: WriteBatch,
    bytes: usize,
}

impl Batch {
    fn from(client: Client, first: &[u8]) -> Self {
        Self {
            partition_end: partition_end(&client, first),
            client,
            puts: WriteBatch::new(),
            bytes: 0,
        }
    }

    fn takes(&self, row: &SavedRow) -> bool {
        let has_room = self.puts.len() < BATCH_ROWS
            && self.bytes + row.key.len() + row.value.len() <= BATCH_BYTES;
        has_room && self.partition_end.as_ref().is_none_or(|partition_end| row.key < partition_end)
    }

    fn with(self, row: SavedRow) -> Self {
        Self {
            bytes: self.bytes + row.key.len() + row.value.len(),
            puts: row.put(self.puts),
            ..self
        }
    }

    fn write(self) -> Writing {
        let Self { client, puts, bytes, .. } = self;
        let copied = Copied { rows: puts.len() as u64, bytes: bytes as u64 };
        Box::pin(async move { client.write(puts).await.map(|_| copied) })
    }
}

/// Returns the end of the partition that holds a key, unless the namespace ends first.
fn partition_end(client: &Client, user: &[u8]) -> Option<Bytes> {
    let id = client.namespace_id();
    let end = client.map().lookup(&key::internal(id, user))?.range.end.clone();
    (!end.is_empty() && key::namespace_of(&end) == id)
        .then(|| end.slice(key::NAMESPACE_PREFIX_BYTES..))
}

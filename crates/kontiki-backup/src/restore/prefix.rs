//! Makes the keys under a prefix of a running cluster equal to those of a backup, for example to
//! bring one table back.
//!
//! ```text
//!   read the whole backup --> close its tables --> walk both in key order: put and delete --> put back the schema records
//! ```
//!
//! **Invariant:** nothing is changed before every byte of the backup has been checked. No table of
//! the backup can be written, nor its indexes read, while rows and entries may differ. The
//! indexes of a newer table are closed before it is deleted.

use std::collections::BTreeMap;
use std::fmt;
use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use kontiki_client::{Client, Page, ScanOptions, WriteBatch};
use kontiki_recipes::inspect::{
    QUEUE_MARKER, TableKey, TablePart, TableView, close_indexes_in, queue_exists,
};
use kontiki_types::lease::Lifetime;
use kontiki_types::{Error, NamespaceId, key};

use super::Restore;
use super::namespace::choose;
use crate::error::{ErrorExt as _, cancelled, usage};
use crate::format::chain::Chain;
use crate::format::feed::Rows;
use crate::format::merge;
use crate::format::row::{SavedRow, lifetimes};
use crate::load::versions::raise_clocks;
use crate::report::{Copied, Reporter};
use crate::summary::Summary;

/// The maximum number of keys in one page of the cluster's keys, and in one write.
const BATCH_ROWS: usize = 1024;
/// The size at which a write is sent.
const BATCH_BYTES: usize = 512 * 1024;

/// A restore of the keys under one prefix into a running cluster. The client needs to read and
/// write only that prefix.
///
/// Keys that the backup lacks are deleted, except those attached to a lease. Keys that already have
/// their value are not written.
///
/// The restore is not atomic, and readers by key see it proceed. Until it is complete, versioned
/// tables answer writes and index lookups with `ErrorKind::Unavailable`. After a failure they stay
/// so, until a restore with [`replace`](Self::replace) succeeds. Other writers are not held back.
#[must_use = "a restore does nothing until it is run"]
pub struct PrefixRestore {
    restore: Restore,
    client: Client,
    namespace: String,
    scope: Scope,
    replace: bool,
    cancel: BoxFuture<'static, ()>,
}

impl fmt::Debug for PrefixRestore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PrefixRestore")
            .field("restore", &self.restore)
            .field("prefix", &self.scope.prefix)
            .finish_non_exhaustive()
    }
}

/// The keys that are restored.
#[derive(Clone)]
struct Scope {
    prefix: Bytes,
    /// Whether the keys of a queue or a lock with the table's name are left out.
    is_table: bool,
}

impl Scope {
    fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix) && (!self.is_table || TableKey::parse(key).is_some())
    }
}

/// The result of a [`PrefixRestore`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoredPrefix {
    /// The backup that was restored.
    pub backup: Summary,
    /// The number of keys that the backup has under the prefix.
    pub rows: u64,
    /// The number of keys that were deleted, because the backup lacks them.
    pub deleted: u64,
}

impl Restore {
    /// Restores the keys that start with `prefix` in the backup's namespace of this name, into the
    /// cluster's namespace of the same name.
    pub fn into_prefix(
        self,
        client: &Client,
        namespace: impl Into<String>,
        prefix: impl AsRef<[u8]>,
    ) -> PrefixRestore {
        let cancel = Box::pin(std::future::pending());
        PrefixRestore {
            restore: self,
            client: client.clone(),
            namespace: namespace.into(),
            scope: Scope { prefix: Bytes::copy_from_slice(prefix.as_ref()), is_table: false },
            replace: false,
            cancel,
        }
    }

    /// Like [`Restore::into_prefix`], for one table with its indexes and its version. A queue or a
    /// lock of the same name stays as it is.
    pub fn into_table(
        self,
        client: &Client,
        namespace: impl Into<String>,
        table: &str,
    ) -> PrefixRestore {
        let mut restore = self.into_prefix(client, namespace, format!("{table}/."));
        restore.scope.is_table = true;
        restore
    }
}

impl PrefixRestore {
    /// Allows the restore although the cluster has keys under the prefix.
    pub fn replace(self) -> Self {
        Self { replace: true, ..self }
    }

    /// Stops the restore if `cancel` completes.
    pub fn cancel_on(self, cancel: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { cancel: Box::pin(cancel), ..self }
    }

    /// Restores the keys.
    pub async fn run(self) -> Result<RestoredPrefix, Error> {
        let Self { restore, client, namespace, scope, replace, mut cancel } = self;
        let plan = tokio::select! {
            biased;
            () = &mut cancel => Err(cancelled().with_advice("nothing was changed")),
            plan = Plan::new(&restore, &client, &namespace, scope, replace) => plan,
        }?;

        let deleted = tokio::select! {
            biased;
            () = cancel => Err(cancelled()),
            deleted = plan.carry_out(&restore.reporter) => deleted,
        };
        let deleted = deleted.map_err(|error| {
            error.partly_applied(
                "the keys may be restored in part, and their tables closed: run the command again \
                 with --replace",
            )
        })?;

        let newest = plan.chain.newest();
        Ok(RestoredPrefix {
            backup: Summary::of(&newest.dir, &newest.manifest),
            rows: plan.rows,
            deleted,
        })
    }
}

/// A restore that has passed all checks.
struct Plan {
    client: Client,
    chain: Arc<Chain>,
    source: NamespaceId,
    scope: Scope,
    rows: u64,
    /// Whether the backup has keys of a queue in the scope.
    has_jobs: bool,
    /// Each table of the backup by the key of its schema record, with that record unless the table
    /// is plain.
    tables: BTreeMap<Bytes, (TableView, Option<Bytes>)>,
}

impl Plan {
    async fn new(
        restore: &Restore,
        client: &Client,
        namespace: &str,
        scope: Scope,
        replace: bool,
    ) -> Result<Self, Error> {
        let prefix = scope.prefix.clone();
        let name = prefix.strip_suffix(b"/.").and_then(|name| str::from_utf8(name).ok());
        let table = name.map(|name| TableView::new(client, name));
        let table = if scope.is_table { table.transpose()? } else { table.and_then(Result::ok) };
        let shown = key::escape(&prefix);
        if prefix.is_empty() {
            return Err(usage(
                "the prefix is empty; give one, or restore a whole namespace with --into",
            ));
        }
        if prefix[..prefix.len() - 1]
            .windows(QUEUE_MARKER.len())
            .any(|part| part == QUEUE_MARKER.as_bytes())
        {
            return Err(usage(format!(
                "`{shown}` is only a part of a queue; end the prefix with `{QUEUE_MARKER}`"
            )));
        }

        let chain = Arc::new(restore.open().await?);
        let manifest = &chain.newest().manifest;
        let source = choose(manifest.namespaces(), Some(namespace))?.id;
        if manifest.pinned().contains_key(&source) {
            return Err(usage(format!(
                "the namespace {namespace} is pinned, so it can only be restored whole, with --into"
            )));
        }

        let client = client.namespace(namespace).await?;
        let keys = client.scan(ScanOptions::prefix(prefix.clone()).keys_only());
        if !replace
            && let Some(row) =
                keys.try_filter(|row| ready(scope.contains(&row.key))).try_next().await?
        {
            return Err(usage(format!(
                "the cluster has keys under `{shown}`, such as `{}`, and a restore overwrites \
                 nothing by default; add --replace, which also deletes those that the backup lacks",
                key::escape(&row.key)
            )));
        }

        let mut plan = Self {
            client,
            chain,
            source,
            scope,
            rows: 0,
            has_jobs: false,
            tables: BTreeMap::new(),
        };
        plan.survey().await?;
        if let Some(table) = table.filter(|_| !plan.scope.is_table && !plan.tables.is_empty())
            && (plan.has_jobs || queue_exists(&plan.client, table.name().as_bytes()).await?)
        {
            let name = key::escape(table.name().as_bytes());
            return Err(usage(format!(
                "`{shown}` covers both the table and the queue `{name}`; restore the table with \
                 --table {name}, or the queue with --prefix {name}{QUEUE_MARKER}"
            )));
        }
        if plan.rows == 0 {
            return Err(usage(format!(
                "the backup has no key under `{shown}` in the namespace {namespace}, or only \
                 expired ones; nothing was changed"
            )));
        }
        Ok(plan)
    }

    /// Streams the backup's rows under the prefix. The other rows are read and checked too.
    fn saved_rows(&self, reporter: Option<Reporter>) -> Rows {
        let (chain, source, scope) = (Arc::clone(&self.chain), self.source, self.scope.clone());
        Rows::read(move |feed| {
            let is_wanted = || feed.is_open();
            let mut expired = 0;
            let count = |row: &SavedRow| expired += u64::from(scope.contains(&row.key));
            let rows = merge::rows(&chain, [source].into(), None, &is_wanted, count)?;
            let is_witness =
                |key: &[u8]| TableKey::parse(key).is_some_and(|key| key.part == TablePart::Witness);
            let is_restored = |row: &SavedRow| scope.contains(&row.key) && !is_witness(&row.key);
            feed.send(
                rows.filter(|found| found.as_ref().map_or(true, |(_, row)| is_restored(row))),
            )?;
            if let Some(reporter) = reporter {
                reporter.note_expired(expired);
            }
            Ok(())
        })
    }

    /// Counts the rows, and finds the tables.
    async fn survey(&mut self) -> Result<(), Error> {
        let mut saved = self.saved_rows(None);
        let mut current = None::<TableView>;
        while let Some((_, row)) = saved.next().await? {
            self.rows += 1;
            self.has_jobs |=
                row.key[self.scope.prefix.len()..].starts_with(&QUEUE_MARKER.as_bytes()[2..]);
            let Some(TableKey { table: name, .. }) = TableKey::parse(&row.key) else { continue };
            let table = match current.take() {
                Some(table) if table.name() == name => table,
                _ => self.add_table(name)?,
            };
            if row.key == table.schema_key() {
                self.tables.insert(
                    table.schema_key(),
                    (table.clone(), Some(Bytes::copy_from_slice(&row.value))),
                );
            }
            current = Some(table);
        }
        Ok(())
    }

    fn add_table(&mut self, name: &str) -> Result<TableView, Error> {
        let table = TableView::new(&self.client, name)?;
        if !table.prefix().starts_with(&self.scope.prefix) {
            return Err(usage(format!(
                "`{}` is only a part of a table, whose rows and indexes belong together; restore \
                 it with --table {}",
                key::escape(&self.scope.prefix),
                key::escape(name.as_bytes())
            )));
        }
        self.tables.entry(table.schema_key()).or_insert_with(|| (table.clone(), None));
        Ok(table)
    }

    /// Returns the number of deleted keys.
    async fn carry_out(&self, reporter: &Reporter) -> Result<u64, Error> {
        let manifest = &self.chain.newest().manifest;
        if self.client.cluster() != Some(manifest.cluster) {
            // The keys of jobs contain versions, and the clocks of the backup's cluster may have
            // been ahead.
            raise_clocks(&self.client, manifest.version).await?;
        }

        let prefix = &self.scope.prefix;
        if !self.scope.is_table {
            close_indexes_in(&self.client, prefix, &key::prefix_end(prefix)).await?;
        }

        let mut versions = Vec::new();
        for (table, _) in self.tables.values() {
            versions.push(table.schema().await.ok().flatten().map(|schema| schema.version));
            table.close_for_restore().await?;
        }

        let deleted = self.write_differences(reporter).await?;

        for ((key, (table, record)), before) in self.tables.iter().zip(versions) {
            let batch = WriteBatch::new();
            let batch = match record {
                Some(record) => batch.put(key.clone(), record.clone()),
                None => batch.delete(key.clone()),
            };
            self.client.write(batch).await?;

            if before > table.schema().await.ok().flatten().map(|schema| schema.version) {
                let name = table.name();
                reporter.note(format!(
                    "the backup is older than an upgrade of the table `{name}`; call \
                     `Table::upgrade` again"
                ));
            }
        }
        Ok(deleted)
    }

    /// Reads each page of the cluster's keys at a version of its own, so that a long restore
    /// outlasts the retention.
    async fn write_differences(&self, reporter: &Reporter) -> Result<u64, Error> {
        let mut saved = self.saved_rows(Some(reporter.clone()));
        let mut next = saved.next().await?;
        let mut writes = Writes { client: &self.client, batch: WriteBatch::new(), bytes: 0 };
        let mut copied = Copied::default();
        let mut deleted = 0;

        let mut start = Some(self.scope.prefix.clone());
        while let Some(from) = start {
            let options = ScanOptions::range(from, key::prefix_end(&self.scope.prefix))
                .limit(BATCH_ROWS as u64)
                .not_resumable();
            let page = self.client.scan_pages(options).try_next().await?;
            start = page.as_ref().and_then(|page| page.resume.clone());
            let mut live = self.live_keys(page).await?;

            while let Some((_, row)) =
                next.take_if(|(_, row)| start.as_ref().is_none_or(|page_end| row.key < page_end))
            {
                copied += row.size();
                let is_equal = row.ttl_ms.is_none()
                    && live.get(&row.key).is_some_and(|value| value.as_ref() == Some(&row.value));
                live.remove(&row.key);
                if !is_equal && !self.tables.contains_key(&row.key) {
                    writes.put(row).await?;
                }
                if copied.rows.is_multiple_of(BATCH_ROWS as u64) {
                    reporter.progress(copied);
                }
                next = saved.next().await?;
            }

            for key in live.into_keys().filter(|key| !self.tables.contains_key(key)) {
                writes.delete(key).await?;
                deleted += 1;
            }
            writes.send().await?;
        }

        reporter.progress(copied);
        Ok(deleted)
    }

    /// Returns the keys of a page that have no lease, each with its value unless it expires.
    async fn live_keys(&self, page: Option<Page>) -> Result<BTreeMap<Bytes, Option<Bytes>>, Error> {
        let Some(page) = page else { return Ok(BTreeMap::new()) };
        let lifetimes = lifetimes(
            &self.client,
            page.rows.iter().map(|row| row.key.clone()).collect(),
            page.version,
        )
        .await?;
        let rows = page.rows.into_iter().filter(|row| self.scope.contains(&row.key));
        let live = rows.filter_map(|row| {
            match lifetimes.get(&row.key).map(|expiring| expiring.remaining(0)) {
                None => Some((row.key, Some(row.value))),
                Some(Lifetime::Timed { .. }) => Some((row.key, None)),
                Some(Lifetime::Leased(_)) => None,
            }
        });
        Ok(live.collect())
    }
}

/// Collects changes into writes of a bounded size.
struct Writes<'c> {
    client: &'c Client,
    batch: WriteBatch,
    bytes: usize,
}

impl Writes<'_> {
    async fn put(&mut self, row: SavedRow) -> Result<(), Error> {
        self.bytes += row.key.len() + row.value.len();
        self.batch = row.put(std::mem::take(&mut self.batch));
        self.send_if_full().await
    }

    async fn delete(&mut self, key: Bytes) -> Result<(), Error> {
        self.bytes += key.len();
        self.batch = std::mem::take(&mut self.batch).delete(key);
        self.send_if_full().await
    }

    async fn send_if_full(&mut self) -> Result<(), Error> {
        if self.batch.len() >= BATCH_ROWS || self.bytes >= BATCH_BYTES {
            self.send().await
        } else {
            Ok(())
        }
    }

    async fn send(&mut self) -> Result<(), Error> {
        if std::mem::take(&mut self.bytes) > 0 {
            self.client.write(std::mem::take(&mut self.batch)).await?;
        }
        Ok(())
    }
}

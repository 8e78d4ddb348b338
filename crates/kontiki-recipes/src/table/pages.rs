//! Reads whole ranges of a table, page by page, from one snapshot. If that expires, the reading
//! goes on at a newer one, so it can run for longer than history is retained.

use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use kontiki_types::{Error, ErrorKind, ReadLevel, Row, Version, limits};
use tokio::time::{Instant, sleep};

use super::layout::{Boxed, RawTable, Span};
use crate::calls::RETRY_AFTER;

const PAGE_KEYS_MAX: u32 = 2048;

pub(super) type Pages<'a, T> = BoxStream<'a, Result<Vec<T>, Error>>;

/// Converts the keys of a page, given the version at which they were read.
type Examine<'a, T> = Box<dyn Fn(Vec<Row>, Version) -> Boxed<'a, Vec<T>> + Send + Sync + 'a>;

struct Reader<'a, T> {
    table: &'a RawTable,
    unread: Vec<Span>,
    snapshot: Option<Version>,
    examine: Examine<'a, T>,
}

impl RawTable {
    /// Reads each span in turn. A page is read and examined again if either step fails, for as long
    /// as `patience` waits for the end of an outage.
    pub(super) fn pages<'a, T: Send + 'a>(
        &'a self,
        spans: Vec<Span>,
        patience: Duration,
        examine: impl Fn(Vec<Row>, Version) -> Boxed<'a, Vec<T>> + Send + Sync + 'a,
    ) -> Pages<'a, T> {
        let examine = Box::new(examine);
        let reader = Reader { table: self, unread: spans, snapshot: None, examine };
        let pages = stream::try_unfold(reader, move |mut reader| async move {
            Ok(reader.next(patience).await?.map(|page| (page, reader)))
        });
        pages.boxed()
    }
}

impl<T> Reader<'_, T> {
    async fn next(&mut self, patience: Duration) -> Result<Option<Vec<T>>, Error> {
        self.unread.retain(|span| !span.is_empty());
        let mut failing_since = None;
        while !self.unread.is_empty() {
            let error = match self.read().await {
                Ok(page) => return Ok(Some(page)),
                Err(error) => error,
            };

            let is_first = failing_since.is_none();
            let is_patient = failing_since.get_or_insert_with(Instant::now).elapsed() < patience;
            if error.kind() == ErrorKind::Version && (is_first || is_patient) {
                self.snapshot = None;
            } else if error.is_transient() && is_patient {
                sleep(RETRY_AFTER).await;
            } else {
                return Err(error);
            }
        }
        Ok(None)
    }

    async fn read(&mut self) -> Result<Vec<T>, Error> {
        let table = self.table;
        let version = match self.snapshot {
            Some(version) => version,
            None => *self.snapshot.insert(table.snapshot_version(table.entries.clone()).await?),
        };

        let span = &mut self.unread[0];
        let options = span.options().level(ReadLevel::Snapshot(version));
        let options =
            options.limit(PAGE_KEYS_MAX.into()).page(PAGE_KEYS_MAX, limits::SCAN_PAGE_BYTES_MAX);
        let page = table.client.scan_pages(options).try_next().await?;
        let (rows, resume) = page.map(|page| (page.rows, page.resume)).unwrap_or_default();

        let items = (self.examine)(rows, version).await?;
        span.start = resume.unwrap_or_else(|| span.end.clone());
        Ok(items)
    }
}

//! Reads the cluster's side of a comparison. It does not use the reader of backups, so that a bug
//! there cannot hide itself.

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions};
use kontiki_types::pinned::{Call, Freshness, Op, Query, Range, Refusal, Revision};
use kontiki_types::{Error, ErrorKind, NamespaceId, ReadLevel, Row, Version, key};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Depth;
use crate::error::{bad_file, internal};
use crate::format::part::{Entry, size_of_entries};
use crate::format::row::{SavedRow, lifetimes};
use crate::pace::Pace;

/// The revision that selects the newest state of a pinned (etcd-compatible) namespace.
const NEWEST: Revision = 0;

/// The next rows of the cluster, with internal keys.
pub(super) struct Page {
    pub entries: Vec<Entry>,
    /// The namespace that ends with this page.
    pub ends: Option<NamespaceId>,
    /// Whether the cluster may have had further rows here, which it can no longer show.
    pub is_partial: bool,
}

/// Reads one namespace.
pub(super) struct Reader {
    pub client: Client,
    pub pages: mpsc::Sender<Page>,
    pub pace: Pace,
}

impl Reader {
    /// Sends the rows at `version`, or those at `revision` if the namespace is pinned.
    pub(super) async fn read(
        &self,
        version: Version,
        revision: Option<Revision>,
        depth: Depth,
    ) -> Result<(), Error> {
        let read = match revision {
            Some(revision) => self.pairs(revision).await,
            None => self.rows(version, depth).await.map(|()| false),
        };
        let is_partial = read.or_else(|error| {
            if error.kind() == ErrorKind::NoNamespace { Ok(true) } else { Err(error) }
        })?;
        self.send(
            Page { entries: Vec::new(), ends: Some(self.client.namespace_id()), is_partial },
            Instant::now(),
        )
        .await;
        Ok(())
    }

    async fn rows(&self, version: Version, depth: Depth) -> Result<(), Error> {
        let all = ScanOptions::all().level(ReadLevel::Snapshot(version));
        let mut pages =
            self.client.scan_pages(if depth == Depth::Versions { all.keys_only() } else { all });
        loop {
            let asked = Instant::now();
            let Some(page) = pages.try_next().await? else { return Ok(()) };
            let keys = page.rows.iter().map(|row| row.key.clone()).collect();
            let mut lifetimes = lifetimes(&self.client, keys, version).await?;
            let entry = |Row { key, value, version }| {
                let lifetime = lifetimes.remove(&key).map(|row| row.lifetime);
                Some(self.entry(SavedRow::of(key, value, lifetime)?, version))
            };
            let entries = page.rows.into_iter().filter_map(entry).collect();
            self.send(Page { entries, ends: None, is_partial: false }, asked).await;
        }
    }

    /// Sends the pairs at `revision`. Kubernetes compacts every five minutes, so once that revision
    /// is gone, this continues with the pairs that have not changed since, and returns `true`.
    async fn pairs(&self, revision: Revision) -> Result<bool, Error> {
        let mut range = Range::first_page(revision);
        loop {
            let asked = Instant::now();
            let is_partial = range.revision != revision;
            let query = Query::Read(Op::Range(range.clone()).into());
            let answer =
                self.client.rpc().pinned(Call::Query(query, Freshness::Linearizable)).await?;
            range = match (answer.into_page(), range.smaller_page()) {
                (Ok(page), _) => {
                    let next = range.next_page(&page);
                    let unchanged = page.pairs.into_iter().filter(|pair| pair.modified <= revision);
                    let entries = unchanged
                        .filter_map(SavedRow::of_pair)
                        .map(|row| self.entry(row, Version::ZERO))
                        .collect();
                    self.send(Page { entries, ends: None, is_partial }, asked).await;
                    let Some(next) = next else { return Ok(is_partial) };
                    next
                }
                (Err(Refusal::AnswerTooLarge), Some(smaller)) => smaller,
                (Err(Refusal::Compacted), _) if range.revision != NEWEST => {
                    Range { revision: NEWEST, ..range }
                }
                (Err(Refusal::FutureRevision), _) => {
                    return Err(bad_file(format!(
                        "the backup holds etcd's revision {revision}, which the cluster has not \
                         reached"
                    )));
                }
                (Err(refusal), _) => {
                    return Err(internal(format!(
                        "reading a pinned namespace was refused: {refusal:?}"
                    )));
                }
            };
        }
    }

    fn entry(&self, row: SavedRow, version: Version) -> Entry {
        Entry { key: key::internal(self.client.namespace_id(), &row.key), version, ..row.into() }
    }

    async fn send(&self, page: Page, asked: Instant) {
        let copied = size_of_entries(&page.entries);
        let waited = asked.elapsed();
        // The channel closes early only if reading the chain has failed, and that error ends the
        // comparison.
        let _ = self.pages.send(page).await;
        self.pace.after_page(copied, waited).await;
    }
}

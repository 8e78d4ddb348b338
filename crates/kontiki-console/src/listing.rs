//! Lists one page of the keys and folders under a prefix. A folder is a longer prefix that ends
//! with `/`. The listing skips from a folder's first key to its end, so the work depends on the
//! size of the page, not on the number of keys.
//!
//! Each scan stays within one partition. A scan across several partitions would first write to
//! their Raft logs to agree on a version.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use kontiki_client::admin::{KeyRange, key};
use kontiki_client::{Client, Error, Page, ReadLevel, Row, ScanOptions, Version};
use tokio::time::Instant;

use crate::text;

const ENTRIES_MAX: usize = 50;
/// The maximum number of partitions that are read at once.
const WIDTH_MAX: usize = 64;
/// After this time, a listing that has found at least one entry stops early and returns a partial
/// page.
const BUDGET: Duration = Duration::from_millis(150);
/// After this time, a listing stops even if it has found no entry. Skipping deleted keys can take
/// any amount of time.
const EMPTY_BUDGET: Duration = Duration::from_secs(1);

pub(crate) struct Entry {
    /// The whole key, or the prefix of a folder.
    pub(crate) key: Bytes,
    /// The version of the key, or `None` for a folder.
    pub(crate) version: Option<Version>,
}

pub(crate) struct Listing {
    pub(crate) entries: Vec<Entry>,
    /// The first key that has not been examined, or `None` if the listing is complete.
    pub(crate) next: Option<Bytes>,
    /// An upper bound on the staleness of the entries.
    pub(crate) age_ms: u64,
}

impl Listing {
    /// Lists one page of the entries under `prefix`, starting at the key that consists of `prefix`
    /// followed by `from`.
    pub(crate) async fn read(
        client: &Client,
        prefix: &[u8],
        from: &[u8],
        level: &ReadLevel,
    ) -> Result<Self, Error> {
        let mut listing =
            Self { entries: Vec::new(), next: Some([prefix, from].concat().into()), age_ms: 0 };
        let end = key::prefix_end(prefix);
        let started = Instant::now();
        let mut width = 1;
        while let Some(start) = listing.next.clone() {
            let budget = if listing.entries.is_empty() { EMPTY_BUDGET } else { BUDGET };
            if listing.entries.len() == ENTRIES_MAX || started.elapsed() > budget {
                break;
            }

            let mut scans = FuturesOrdered::new();
            for piece in pieces(client, start, &end, width) {
                scans.push_back(scan(client, piece, level));
            }

            // Scan more partitions concurrently in the next round, as long as each yields only a
            // few entries.
            width = (width * 4).min(WIDTH_MAX);
            while let Some((piece, page)) = scans.next().await {
                if listing.is_in(&piece) {
                    listing.take(prefix, &piece, page?);
                }
                if listing.is_in(&piece) || listing.entries.len() == ENTRIES_MAX {
                    width = 1;
                    break;
                }
            }
        }

        Ok(listing)
    }

    fn is_in(&self, piece: &KeyRange) -> bool {
        self.next.as_ref().is_some_and(|next| piece.contains(next))
    }

    fn take(&mut self, prefix: &[u8], piece: &KeyRange, page: Option<Page>) {
        let (rows, resume, age_ms) =
            page.map_or((Vec::new(), None, 0), |page| (page.rows, page.resume, page.age_ms));
        self.age_ms = self.age_ms.max(age_ms);
        for Row { key, version, .. } in rows {
            if self.next.as_ref().is_none_or(|next| key < *next) {
                continue;
            }
            if self.entries.len() == ENTRIES_MAX {
                self.next = Some(key);
                return;
            }
            let folder = (prefix.len()..text::path_bytes(&key))
                .find(|at| key[*at] == b'/')
                .map(|at| key.slice(..=at));
            self.skip_to(
                prefix,
                folder
                    .as_ref()
                    .map_or_else(|| key::successor(&key), |folder| key::prefix_end(folder)),
            );
            self.entries.push(Entry {
                version: folder.is_none().then_some(version),
                key: folder.unwrap_or(key),
            });
        }
        self.skip_to(prefix, resume.unwrap_or_else(|| piece.end.clone()));
    }

    /// Advances the position to `key`, unless it is already past that key. An empty key means the
    /// end of the key space.
    fn skip_to(&mut self, prefix: &[u8], key: Bytes) {
        let is_inside = !key.is_empty() && key.starts_with(prefix);
        self.next = self.next.take().filter(|_| is_inside).map(|next| next.max(key));
    }
}

/// Divides `[start, end)` at the partition boundaries, and returns the first `count` pieces as
/// ranges of user keys. An outdated partition map does no harm, because the pieces cover the range
/// wherever it is divided.
fn pieces(client: &Client, start: Bytes, end: &Bytes, count: usize) -> Vec<KeyRange> {
    let map = client.map();
    let whole = KeyRange::in_namespace(client.namespace_id(), &start, end);
    let split_keys = map.partitions.iter().map(|descriptor| &descriptor.range.start);
    let split_keys = split_keys
        .filter(|split_key| **split_key > whole.start && whole.contains(split_key))
        .map(|split_key| split_key.slice(key::NAMESPACE_PREFIX_BYTES..));
    let bounds: Vec<Bytes> =
        [start].into_iter().chain(split_keys).chain([end.clone()]).take(count + 1).collect();
    bounds.windows(2).map(|pair| KeyRange::new(pair[0].clone(), pair[1].clone())).collect()
}

/// Reads the first keys of `piece`, a range within one partition.
async fn scan(
    client: &Client,
    piece: KeyRange,
    level: &ReadLevel,
) -> (KeyRange, Result<Option<Page>, Error>) {
    let options = ScanOptions::range(piece.start.clone(), piece.end.clone()).level(level.clone());
    // Read one extra key, to learn whether there is a next page.
    let page = client.scan_pages(options.keys_only().limit(ENTRIES_MAX as u64 + 1)).next().await;
    (piece, page.transpose())
}

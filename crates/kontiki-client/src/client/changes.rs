//! Reads the changes since a version, for incremental backups. All partitions that overlap the
//! range are read at one version.
//!
//! ```text
//!   state at `after`  +  changes(after, T)  =  state at T
//! ```
//!
//! Unlike a scan, this does not prefetch the next page, because a page may have to examine many
//! keys to return a few changes.

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use kontiki_proto::{convert, v1};
use kontiki_types::limits::{SCAN_PAGE_BYTES_MAX, SCAN_ROWS_MAX};
use kontiki_types::namespace::Remembered;
use kontiki_types::read::{Change, Changes, ReadData};
use kontiki_types::{CallError, Error, KeyRange, Read, ReadLevel, Reject, Token, Version, limits};

use super::Client;
use super::key::copied;
use super::keys::user;

/// A builder that selects the changes for `Client::changes`. By default it selects the changes of
/// all keys, up to now.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "options do nothing until they are given to Client::changes"]
pub struct ChangesOptions {
    /// `start` and `end` are user keys: they have no namespace prefix.
    start: Bytes,
    end: Bytes,
    after: Version,
    version: Option<Version>,
    page_rows_max: u32,
    page_bytes_max: u32,
}

impl ChangesOptions {
    /// Selects the changes after this version.
    pub fn after(version: Version) -> Self {
        let start = Bytes::new();
        let end = Bytes::new();
        let page_rows_max = SCAN_ROWS_MAX;
        let page_bytes_max = SCAN_PAGE_BYTES_MAX;
        Self { start, end, after: version, version: None, page_rows_max, page_bytes_max }
    }

    /// Selects only changes to keys in `[start, end)`. An empty `end` means no upper bound.
    pub fn range(mut self, start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
        self.start = copied(start);
        self.end = copied(end);
        self
    }

    /// Selects changes up to this version, which must come from a response of the cluster. The
    /// default is the newest version of all partitions.
    pub fn at(mut self, version: Version) -> Self {
        self.version = Some(version);
        self
    }

    /// Sets the page size. The default and the maximum are `limits::SCAN_ROWS_MAX` rows and
    /// `limits::SCAN_PAGE_BYTES_MAX` bytes.
    pub fn page(mut self, rows_max: u32, bytes_max: u32) -> Self {
        self.page_rows_max = rows_max.clamp(1, SCAN_ROWS_MAX);
        self.page_bytes_max = bytes_max.clamp(1, SCAN_PAGE_BYTES_MAX);
        self
    }
}

/// Builds the options from a gRPC `Kv.Changes` request that is not addressed to a particular
/// partition.
pub fn changes_options(request: v1::ChangesRequest) -> Result<ChangesOptions, Reject> {
    let (at, changes) =
        convert::read_of_changes(v1::ChangesRequest { route: None, ..request })?.body;
    let Changes { range, after, rows_max, bytes_max } = changes;
    let asked = ChangesOptions::after(after).range(user(&range.start), user(&range.end));
    let version = (at > Version::ZERO).then_some(at);
    Ok(ChangesOptions { version, page_rows_max: rows_max, page_bytes_max: bytes_max, ..asked })
}

/// Changes.
impl Client {
    /// Reads the newest write of each key that has changed since a version, for an incremental
    /// backup. The pages are in key order, and all read at one version. The stream ends after an
    /// error.
    pub fn changes(
        &self,
        options: ChangesOptions,
    ) -> BoxStream<'static, Result<ChangesPage, Error>> {
        let ChangesOptions { start, end, after, version, page_rows_max, page_bytes_max } = options;
        let range = KeyRange::in_namespace(self.namespace, &start, &end);
        let done = range.is_empty() && !range.is_reversed();
        let left = Changes { range, after, rows_max: page_rows_max, bytes_max: page_bytes_max };
        let pager = Pager { client: self.clone(), left, version, done };
        stream::try_unfold(pager, |mut pager| async move {
            if pager.done {
                return Ok(None);
            }
            let page = pager.page().await.map_err(|error| pager.client.failed(error))?;
            Ok(Some((page, pager)))
        })
        .boxed()
    }
}

/// One page of changes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangesPage {
    /// The changes, in key order. May be empty.
    pub changes: Vec<Change>,
    /// The key at which the next page starts, or `None` on the last page.
    pub resume: Option<Bytes>,
    /// The version at which the page was read.
    pub version: Version,
    /// A read token with the partition versions observed by reading this page.
    pub token: Token,
}

struct Pager {
    client: Client,
    /// The request for the changes that are still unread. The next page begins at the start of its
    /// range.
    left: Changes,
    version: Option<Version>,
    done: bool,
}

impl Pager {
    async fn page(&mut self) -> Result<ChangesPage, CallError> {
        limits::check_range(&self.left.range)?;
        if let Some(version) = self.version {
            Remembered::Snapshot(version).check(self.client.named_at)?;
        }
        Remembered::After(self.left.after).check(self.client.named_at)?;

        let router = self.client.router();
        let version = match self.version {
            Some(version) => version,
            None => {
                let newest = router
                    .common_version(&self.left.range, &ReadLevel::Linearizable, self.client.call())
                    .await?;
                *self.version.insert(newest)
            }
        };

        // No write has version zero, and the protocol would interpret zero as "the newest version".
        if version == Version::ZERO && self.left.after == Version::ZERO {
            self.done = true;
            return Ok(ChangesPage {
                changes: Vec::new(),
                resume: None,
                version,
                token: Token::default(),
            });
        }

        let level = ReadLevel::Snapshot(version);
        let read = |range| Read::Changes(Changes { range, ..self.left.clone() });
        let (served, subrange) =
            router.page(&self.left.range, false, read, &level, self.client.call()).await?;
        let partition = served.partition;
        let seen = served.seen(&level);
        let ReadData::Changes { changes, resume } = served.reply.data else {
            return Err(CallError::unavailable(
                "the node answered with something other than changes",
            ));
        };

        self.left.range.start = resume.unwrap_or(subrange.end);
        self.done = self.left.range.start.is_empty() || self.left.range.is_empty();
        self.client.observe(partition, seen);

        let token = self.client.token_of(partition, seen);
        let changes =
            changes.into_iter().map(|change| Change { key: user(&change.key), ..change }).collect();
        let resume = if self.done { None } else { Some(user(&self.left.range.start)) };
        Ok(ChangesPage { changes, resume, version, token })
    }
}

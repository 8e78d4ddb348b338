//! What a watch asks for.

use bytes::Bytes;
use kontiki_proto::v1::create_watch;
use kontiki_proto::{convert, v1};
use kontiki_types::watch::{Filters, Mark};
use kontiki_types::{Reject, Version, key};

/// Where a watch begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Now,
    Mark(Mark),
    Version(Version),
}

/// What to watch. Built step by step; by default every put and delete from now on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "options do nothing until they are given to Client::watch"]
pub struct WatchOptions {
    pub(super) start: Bytes,
    pub(super) end: Bytes,
    pub(super) from: Start,
    pub(super) rows_first: bool,
    pub(super) in_order: bool,
    pub(super) filters: Filters,
}

impl WatchOptions {
    /// The keys of `[start, end)`; an empty end means to the last key.
    pub fn range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self {
            start: start.into(),
            end: end.into(),
            from: Start::Now,
            rows_first: false,
            in_order: false,
            filters: Filters::default(),
        }
    }

    /// Every key.
    pub fn all() -> Self {
        Self::range("", "")
    }

    /// The keys that begin with a prefix.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let prefix = prefix.into();
        let end = key::prefix_end(&prefix);
        Self::range(prefix, end)
    }

    /// One key.
    pub fn key(key: impl Into<Bytes>) -> Self {
        let key = key.into();
        let end = key::successor(&key);
        Self::range(key, end)
    }

    /// Goes on behind the mark of a watch of the same keys.
    pub fn after(self, mark: Mark) -> Self {
        Self { from: Start::Mark(mark), ..self }
    }

    /// Tells the writes above a version, which must be that of a scan of these keys.
    pub fn after_version(self, version: Version) -> Self {
        Self { from: Start::Version(version), ..self }
    }

    /// Begins with all rows, at one version, unless it goes on behind a mark or a version. Begins anew with them if the
    /// history behind its mark is gone.
    pub fn rows_first(self) -> Self {
        Self { rows_first: true, ..self }
    }

    /// Lets versions rise over the whole range, and tells what one version has written in one update. First rows come in
    /// key order. Over several partitions an event may wait a second for those that are idle.
    pub fn in_order(self) -> Self {
        Self { in_order: true, ..self }
    }

    /// Lets a watcher that is behind miss values that were overwritten, never the last one.
    pub fn newest_only(mut self) -> Self {
        self.filters.newest_only = true;
        self
    }

    /// Leaves values out.
    pub fn keys_only(mut self) -> Self {
        self.filters.keys_only = true;
        self
    }

    /// Leaves puts out.
    pub fn without_puts(mut self) -> Self {
        self.filters.without_puts = true;
        self
    }

    /// Leaves deletions out.
    pub fn without_deletes(mut self) -> Self {
        self.filters.without_deletes = true;
        self
    }

    /// Adds the row before each write. Costs a read for each event.
    pub fn with_previous(mut self) -> Self {
        self.filters.with_previous = true;
        self
    }

    /// What a watch without a route asks.
    pub fn from_request(create: &v1::CreateWatch) -> Result<Self, Reject> {
        if create.until_version != 0 {
            return Err(Reject::invalid(
                "until_version needs a route; leave it out, and cancel the watch when its mark is there",
            ));
        }
        let from = match &create.from {
            None => Start::Now,
            Some(create_watch::From::Mark(mark)) => Start::Mark(Mark::from_bytes(mark)?),
            Some(create_watch::From::AfterVersion(version)) => Start::Version(Version(*version)),
        };
        let (start, end) = convert::watch::bounds(create)?;
        Ok(Self {
            start,
            end,
            from,
            rows_first: create.rows_first,
            in_order: create.in_order,
            filters: convert::watch::filters(create),
        })
    }

    /// Refuses options that contradict each other.
    pub(super) fn check(&self) -> Result<(), Reject> {
        let Filters { without_puts, without_deletes, newest_only, .. } = self.filters;
        let wrong = [
            (without_puts && without_deletes, "it leaves out puts and deletions, and would tell nothing"),
            (without_puts && self.rows_first, "it asks for first rows, which are puts, and leaves puts out"),
            (newest_only && self.in_order, "it asks for whole versions in order, and for the newest values only"),
        ];
        let why = wrong.into_iter().find(|(is_so, _)| *is_so);
        why.map_or(Ok(()), |(_, why)| Err(Reject::invalid(format!("the watch contradicts itself: {why}; drop one of the two"))))
    }
}

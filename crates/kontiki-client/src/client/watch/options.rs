//! The options of a watch.

use bytes::Bytes;
use kontiki_proto::v1::create_watch;
use kontiki_proto::{convert, v1};
use kontiki_types::watch::{Filters, Mark};
use kontiki_types::{Reject, Version, key};

use crate::client::key::copied;

/// The position from which a watch starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Now,
    ResumeToken(Mark),
    Version(Version),
}

/// A builder that describes a watch. By default, the watch delivers every put and delete from now
/// on, in version order and with whole transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "options do nothing until they are given to Client::watch"]
pub struct WatchOptions {
    pub(super) start: Bytes,
    pub(super) end: Bytes,
    pub(super) from: Start,
    pub(super) rows_first: bool,
    in_order: bool,
    pub(super) may_reload: bool,
    pub(super) filters: Filters,
}

impl WatchOptions {
    /// Watches the keys in `[start, end)`. An empty `end` means no upper bound.
    pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
        Self::between(copied(start), copied(end))
    }

    pub(crate) fn between(start: Bytes, end: Bytes) -> Self {
        Self {
            start,
            end,
            from: Start::Now,
            rows_first: false,
            in_order: true,
            may_reload: false,
            filters: Filters::default(),
        }
    }

    /// Watches all keys.
    pub fn all() -> Self {
        Self::range("", "")
    }

    /// Watches the keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let end = key::prefix_end(prefix.as_ref());
        Self::between(copied(prefix), end)
    }

    /// Watches a single key.
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        let end = key::successor(key.as_ref());
        Self::between(copied(key), end)
    }

    /// Resumes after a resume token, which must come from a watch of the same keys.
    #[doc(alias = "resume_token", alias = "resume_after")]
    pub fn after(self, resume_token: Mark) -> Self {
        Self { from: Start::ResumeToken(resume_token), ..self }
    }

    /// Delivers the writes after `version`, which must be the version of a scan of these keys.
    #[doc(alias = "start_revision")]
    pub fn after_version(self, version: Version) -> Self {
        Self { from: Start::Version(version), ..self }
    }

    /// Starts with an initial snapshot: all rows of the range at one version. The snapshot is
    /// skipped when resuming after a resume token or a version.
    ///
    /// If the history after the watch's position is no longer retained, the watch restarts with a
    /// new snapshot instead of failing.
    #[doc(alias = "initial_snapshot", alias = "initial_scan")]
    pub fn rows_first(self) -> Self {
        Self { rows_first: true, ..self }
    }

    /// Delivers events in version order across the whole range, with all writes of one version in
    /// the same update. The initial snapshot is delivered in key order.
    ///
    /// This is the default, and the opposite of [`WatchOptions::unordered`].
    pub fn in_order(self) -> Self {
        Self { in_order: true, ..self }
    }

    /// Delivers each partition's events without waiting for the others, even while some are
    /// unavailable. Only the events of the same key are then in order, and a transaction may be
    /// spread over several updates.
    ///
    /// Use it if the keys are independent of each other, as in a cache, or if the events only wake
    /// you up.
    pub fn unordered(self) -> Self {
        Self { in_order: false, ..self }
    }

    /// Combines `rows_first` and `in_order` for a caller that keeps a consistent copy, and does not
    /// need every event.
    ///
    /// If the watch would have to sort a backlog that is larger than both 16 MiB and its last
    /// snapshot, it restarts with a new snapshot. It may buffer that much.
    pub fn in_order_or_reload(self) -> Self {
        Self { rows_first: true, in_order: true, may_reload: true, ..self }
    }

    /// Allows a watch that is lagging to skip values that have been overwritten. The latest value
    /// is always delivered.
    ///
    /// An ordered watch skips only within an update. With [`WatchOptions::unordered`], the nodes do
    /// not even read those values.
    #[doc(alias = "coalesce")]
    pub fn newest_only(mut self) -> Self {
        self.filters.newest_only = true;
        self
    }

    /// Omits the values from events.
    pub fn keys_only(mut self) -> Self {
        self.filters.keys_only = true;
        self
    }

    /// Omits put events.
    pub fn without_puts(mut self) -> Self {
        self.filters.without_puts = true;
        self
    }

    /// Omits delete events.
    pub fn without_deletes(mut self) -> Self {
        self.filters.without_deletes = true;
        self
    }

    /// Includes the previous row in each event. This costs one read per event.
    #[doc(alias = "prev_kv")]
    pub fn with_previous(mut self) -> Self {
        self.filters.with_previous = true;
        self
    }

    /// Returns whether the events must be sorted. Those of a single key are in order anyway.
    pub(super) fn needs_sorting(&self) -> bool {
        self.in_order && self.end != key::successor(&self.start)
    }

    /// Rejects options that contradict each other.
    pub(super) fn check(&self) -> Result<(), Reject> {
        let Filters { without_puts, without_deletes, .. } = self.filters;
        if without_puts && without_deletes {
            Err(contradiction("it leaves out puts and deletions, and would deliver nothing"))
        } else if without_puts && self.rows_first {
            Err(contradiction(
                "it asks for an initial snapshot, which consists of puts, and leaves puts out",
            ))
        } else {
            Ok(())
        }
    }
}

/// Builds the options from a gRPC watch request that is not addressed to a particular
/// partition.
pub fn watch_options(create: &v1::CreateWatch) -> Result<WatchOptions, Reject> {
    if create.until_version != 0 {
        return Err(Reject::invalid(
            "until_version needs a route; leave it out, and cancel the watch when its mark \
             reaches that version",
        ));
    }
    if create.in_order && create.unordered {
        return Err(contradiction("it sets both `in_order` and `unordered`"));
    }
    let from = match &create.from {
        None => Start::Now,
        Some(create_watch::From::Mark(resume_token)) => {
            Start::ResumeToken(Mark::from_bytes(resume_token)?)
        }
        Some(create_watch::From::AfterVersion(version)) => Start::Version(Version(*version)),
    };
    let (start, end) = convert::watch::bounds(create)?;
    Ok(WatchOptions {
        start,
        end,
        from,
        rows_first: create.rows_first,
        in_order: !create.unordered,
        may_reload: false,
        filters: convert::watch::filters(create),
    })
}

fn contradiction(why: &str) -> Reject {
    Reject::invalid(format!("the watch contradicts itself: {why}; drop one of the two"))
}

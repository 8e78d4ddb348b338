//! Grants, and the key ranges that the grants of one user add up to.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::limits::GRANT_PREFIX_BYTES_MAX;
use crate::{KeyRange, NamespaceId, Reject, key};

/// What a grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Right {
    /// Get, scan, changes, and all conditions.
    Read,
    /// Put, delete, and conditions on existence and version. It never shows a value.
    Write,
    /// On a prefix: read, write, and granting these two. On the whole store: everything, also users and nodes.
    Admin,
    /// The status and the metrics of the nodes. Only on the whole store.
    Observe,
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
            Self::Observe => "observe",
        })
    }
}

/// A right on the whole store, or on the keys with a prefix. Grants only add up.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    /// The namespace, and the prefix in it; `None`: the whole store.
    scope: Option<(NamespaceId, Bytes)>,
    right: Right,
}

impl Right {
    /// This right on the whole store.
    pub fn everywhere(self) -> Grant {
        Grant { scope: None, right: self }
    }

    /// This right on the keys that start with `prefix`.
    pub fn on_prefix(self, prefix: impl Into<Bytes>) -> Grant {
        Grant { scope: Some((NamespaceId::DEFAULT, prefix.into())), right: self }
    }
}

impl Grant {
    /// What it allows.
    pub fn right(&self) -> Right {
        self.right
    }

    /// The prefix of its keys; `None`: the whole store.
    pub fn prefix(&self) -> Option<&Bytes> {
        self.scope.as_ref().map(|(_, prefix)| prefix)
    }

    /// Its internal keys. No grant covers those of the system.
    pub(super) fn range(&self) -> KeyRange {
        match &self.scope {
            Some((namespace, prefix)) => KeyRange::in_namespace(*namespace, prefix, &key::prefix_end(prefix)),
            None => KeyRange::new(KeyRange::namespace(NamespaceId::SYSTEM).end, ""),
        }
    }

    pub(super) fn check(&self) -> Result<(), Reject> {
        match self.prefix().map(Bytes::len) {
            Some(_) if self.right == Right::Observe => {
                Err(Reject::invalid("observe is no right on keys; grant it without a prefix"))
            }
            // A variable that is not set must not open the whole store.
            Some(0) => Err(Reject::invalid("the prefix is empty; give one, or leave it out to mean the whole store")),
            Some(bytes) if bytes > GRANT_PREFIX_BYTES_MAX => {
                Err(Reject::invalid(format!("the prefix has {bytes} bytes, the limit is {GRANT_PREFIX_BYTES_MAX}; shorten it")))
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.prefix() {
            // In full: an audit row must tell two long prefixes apart.
            Some(prefix) => match std::str::from_utf8(prefix) {
                Ok(text) => write!(f, "{} on `{}`", self.right, text.escape_debug()),
                Err(_) => write!(f, "{} on `{}`", self.right, prefix.escape_ascii()),
            },
            None => self.right.fmt(f),
        }
    }
}

/// The keys on which a user has one right: sorted ranges that do not touch each other.
#[derive(Debug)]
pub(super) struct Ranges(Vec<KeyRange>);

impl Ranges {
    pub(super) fn of(grants: &[Grant], right: Right) -> Self {
        let giving = grants.iter().filter(|grant| grant.right == right || grant.right == Right::Admin);
        let mut ranges: Vec<KeyRange> = giving.map(Grant::range).collect();
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        ranges.dedup_by(|next, last| {
            let touches = last.end.is_empty() || next.start <= last.end;
            if touches && !last.end.is_empty() && (next.end.is_empty() || next.end > last.end) {
                last.end = next.end.clone();
            }
            touches
        });
        Self(ranges)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn around(&self, key: &[u8]) -> Option<&KeyRange> {
        let after = self.0.partition_point(|range| range.start.as_ref() <= key);
        self.0[..after].last().filter(|range| range.end.is_empty() || key < range.end.as_ref())
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.around(key).is_some()
    }

    pub(super) fn has_all(&self, range: &KeyRange) -> bool {
        self.around(&range.start).is_some_and(|around| around.contains_range(range))
    }
}

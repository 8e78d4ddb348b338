//! Grants, and the key ranges that the grants of one user add up to.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::limits::GRANT_PREFIX_BYTES_MAX;
use crate::namespace::Namespaces;
use crate::{KeyRange, Level, NamespaceId, Reject, key};

/// What a grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Right {
    /// Get, scan, changes, and all conditions.
    Read,
    /// Put, delete, and conditions on existence and version. It never shows a value.
    Write,
    /// On a namespace or a prefix: read, write, and granting these two. On the whole store: everything, also users and nodes.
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

/// A right on the whole store, on a namespace, or on the keys with a prefix in one. Grants only add up.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    /// The namespace, and the prefix in it, which is empty for all of it; `None`: the whole store.
    scope: Option<(NamespaceId, Bytes)>,
    right: Right,
}

impl Right {
    /// This right on the whole store: on all namespaces, also on later ones.
    pub fn everywhere(self) -> Grant {
        Grant { scope: None, right: self }
    }

    /// This right on the keys of `default` that start with `prefix`; [`Grant::within`] names another namespace.
    pub fn on_prefix(self, prefix: impl Into<Bytes>) -> Grant {
        let prefix = prefix.into();
        // A variable that is not set must not open a whole namespace. No grant in the system's is accepted.
        let namespace = if prefix.is_empty() { NamespaceId::SYSTEM } else { NamespaceId::DEFAULT };
        Grant { scope: Some((namespace, prefix)), right: self }
    }

    /// This right on all keys of a namespace.
    pub fn on_namespace(self, namespace: NamespaceId) -> Grant {
        self.everywhere().within(namespace)
    }
}

impl Grant {
    /// What it allows.
    pub fn right(&self) -> Right {
        self.right
    }

    /// The same right on the same prefix, or without one on all keys, in this namespace only.
    #[must_use]
    pub fn within(self, namespace: NamespaceId) -> Self {
        let scope = match self.scope {
            Some((NamespaceId::SYSTEM, refused)) => (NamespaceId::SYSTEM, refused),
            scope => (namespace, scope.map(|(_, prefix)| prefix).unwrap_or_default()),
        };
        Self { scope: Some(scope), ..self }
    }

    /// Its namespace; `None`: the whole store.
    pub fn namespace(&self) -> Option<NamespaceId> {
        self.scope.as_ref().map(|(namespace, _)| *namespace)
    }

    /// The prefix of its keys, which is empty for a whole namespace; `None`: the whole store.
    pub fn prefix(&self) -> Option<&Bytes> {
        self.scope.as_ref().map(|(_, prefix)| prefix)
    }

    /// The level that the cluster needs for it.
    pub fn level(&self) -> Level {
        match &self.scope {
            Some((namespace, prefix)) if *namespace != NamespaceId::DEFAULT || prefix.is_empty() => Level::NAMESPACES,
            _ => Level::ACCESS,
        }
    }

    /// In words, with the name that its namespace has in `table`, else with the id.
    pub fn described(&self, table: &Namespaces) -> String {
        let Some((id, prefix)) = &self.scope else { return self.right.to_string() };
        // In full: an audit row must tell two long prefixes apart.
        let keys = match std::str::from_utf8(prefix) {
            Ok("") => String::new(),
            Ok(text) => format!(" on `{}`", text.escape_debug()),
            Err(_) => format!(" on `{}`", prefix.escape_ascii()),
        };
        match table.get(*id) {
            _ if self.level() == Level::ACCESS => format!("{}{keys}", self.right),
            Some(namespace) => format!("{}{keys} in {}", self.right, namespace.name),
            None => format!("{}{keys} in {id}", self.right),
        }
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
                Err(Reject::invalid("observe is no right on keys; grant it without a prefix or a namespace"))
            }
            Some(_) if self.namespace() == Some(NamespaceId::SYSTEM) => {
                Err(Reject::invalid("the prefix is empty; give one, or leave it out to mean the whole store"))
            }
            Some(bytes) if bytes > GRANT_PREFIX_BYTES_MAX => {
                Err(Reject::invalid(format!("the prefix has {bytes} bytes, the limit is {GRANT_PREFIX_BYTES_MAX}; shorten it")))
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.described(&Namespaces::default()))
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

    pub(super) fn has_any(&self, range: &KeyRange) -> bool {
        let before = self.0.partition_point(|own| !own.end.is_empty() && own.end <= range.start);
        self.0.get(before).is_some_and(|own| own.overlaps(range))
    }

    pub(super) fn has_all(&self, range: &KeyRange) -> bool {
        self.around(&range.start).is_some_and(|around| around.contains_range(range))
    }
}

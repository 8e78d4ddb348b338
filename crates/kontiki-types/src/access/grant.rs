//! Grants, and the key ranges that a user's grants cover together.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::limits::GRANT_PREFIX_BYTES_MAX;
use crate::namespace::Namespaces;
use crate::txn::Spans;
use crate::{KeyRange, NamespaceId, Reject, key};

/// What a grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Right {
    /// Allows gets, scans, reading the changes since a version, and all kinds of write condition.
    Read,
    /// Allows puts, deletes, and conditions on existence and version. This right never reveals a
    /// value.
    Write,
    /// On a namespace or a prefix, allows reading, writing, and granting those two rights. On the
    /// whole store, allows everything, including managing users and nodes.
    Admin,
    /// Allows reading the status and metrics of the nodes. This right can be granted only on the
    /// whole store.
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

/// A right on the whole store, on a namespace, or on a key prefix within a namespace. Grants are
/// purely additive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    /// The namespace and the key prefix. An empty prefix means the whole namespace, and `None`
    /// means the whole store.
    scope: Option<(NamespaceId, Bytes)>,
    right: Right,
}

impl Right {
    /// Returns a grant of this right on the whole store, including namespaces that are created
    /// later.
    pub fn everywhere(self) -> Grant {
        Grant { scope: None, right: self }
    }

    /// Returns a grant of this right on the keys that start with `prefix` in the namespace
    /// `default`. Use [`Grant::within`] to select another namespace.
    pub fn on_prefix(self, prefix: impl AsRef<[u8]>) -> Grant {
        let prefix = Bytes::copy_from_slice(prefix.as_ref());
        // An empty prefix, for example from an unset variable, must not grant a whole namespace. It
        // is therefore mapped to the system namespace, where every grant is rejected.
        let namespace = if prefix.is_empty() { NamespaceId::SYSTEM } else { NamespaceId::DEFAULT };
        Grant { scope: Some((namespace, prefix)), right: self }
    }

    /// Returns a grant of this right on all keys of a namespace.
    pub fn on_namespace(self, namespace: NamespaceId) -> Grant {
        self.everywhere().within(namespace)
    }
}

impl Grant {
    /// Returns the right that is granted.
    pub fn right(&self) -> Right {
        self.right
    }

    /// Returns the same grant, scoped to `namespace`. A grant without a prefix covers the whole
    /// namespace.
    #[must_use]
    pub fn within(self, namespace: NamespaceId) -> Self {
        let scope = match self.scope {
            Some((NamespaceId::SYSTEM, refused)) => (NamespaceId::SYSTEM, refused),
            scope => (namespace, scope.map(|(_, prefix)| prefix).unwrap_or_default()),
        };
        Self { scope: Some(scope), ..self }
    }

    /// Returns the grant's namespace, or `None` for the whole store.
    pub fn namespace(&self) -> Option<NamespaceId> {
        self.scope.as_ref().map(|(namespace, _)| *namespace)
    }

    /// Returns the key prefix, which is empty for a whole namespace, or `None` for the whole store.
    pub fn prefix(&self) -> Option<&Bytes> {
        self.scope.as_ref().map(|(_, prefix)| prefix)
    }

    /// Returns the grant's namespace, unless the grant is on the whole store, or on a prefix in
    /// `default`, which is implied.
    pub fn named_namespace(&self) -> Option<NamespaceId> {
        self.scope
            .as_ref()
            .filter(|(id, prefix)| *id != NamespaceId::DEFAULT || prefix.is_empty())
            .map(|(id, _)| *id)
    }

    /// Describes the grant in words. The namespace appears by its name in `table`, or by id if it
    /// is not there.
    pub fn described(&self, table: &Namespaces) -> String {
        let Some((id, prefix)) = &self.scope else { return self.right.to_string() };
        // The prefix is not truncated, because two long prefixes must be distinguishable in the
        // audit log.
        let keys = if prefix.is_empty() {
            String::new()
        } else {
            format!(" on `{}`", key::escape(prefix))
        };
        match table.get(*id) {
            _ if self.named_namespace().is_none() => format!("{}{keys}", self.right),
            Some(namespace) => format!("{}{keys} in {}", self.right, namespace.name),
            None => format!("{}{keys} in {id}", self.right),
        }
    }

    /// Returns the range of internal keys that the grant covers. No valid grant covers system keys.
    pub(super) fn range(&self) -> KeyRange {
        match &self.scope {
            Some((namespace, prefix)) => {
                KeyRange::in_namespace(*namespace, prefix, &key::prefix_end(prefix))
            }
            None => KeyRange::new(KeyRange::namespace(NamespaceId::SYSTEM).end, ""),
        }
    }

    pub(super) fn check(&self) -> Result<(), Reject> {
        match self.prefix().map(Bytes::len) {
            Some(_) if self.right == Right::Observe => Err(Reject::invalid(
                "observe is not a permission on keys; grant it without a prefix or a namespace",
            )),
            Some(_) if self.namespace() == Some(NamespaceId::SYSTEM) => Err(Reject::invalid(
                "the prefix is empty; give one, or grant the right without a prefix",
            )),
            Some(bytes) if bytes > GRANT_PREFIX_BYTES_MAX => Err(Reject::invalid(format!(
                "the prefix has {bytes} bytes, the limit is {GRANT_PREFIX_BYTES_MAX}; shorten it"
            ))),
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.described(&Namespaces::default()))
    }
}

/// The keys on which a user has a given right, as sorted ranges that neither overlap nor adjoin.
#[derive(Debug)]
pub(super) struct Ranges(Vec<KeyRange>);

impl Ranges {
    /// Combines the grants that confer `right` with `of_roles`, the ranges on which the user's
    /// roles confer that right.
    pub(super) fn of(grants: &[Grant], right: Right, of_roles: Vec<KeyRange>) -> Self {
        let giving =
            grants.iter().filter(|grant| grant.right == right || grant.right == Right::Admin);
        let merged: Spans = giving.map(Grant::range).chain(of_roles).collect();
        Self(merged.ranges().to_vec())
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

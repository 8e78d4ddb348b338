//! How backups, exports and recoveries treat keys that expire. A key with a TTL is saved with the
//! time that it has left. A key attached to a lease is left out, because the lease's holder is
//! unknown to the new store and would never release it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use kontiki_client::{Client, WriteBatch};
use kontiki_types::lease::{Expiring, Lifetime};
use kontiki_types::pinned::{NO_LEASE, Pair, Revision};
use kontiki_types::{Error, NamespaceId, Version, key};

use super::part::Entry;
use crate::report::Copied;

/// The pinned (etcd-compatible) namespaces in a backup or recovery, each with the revision at which
/// it was read.
pub(crate) type Pinned = BTreeMap<NamespaceId, Revision>;

/// A row, with the id of its namespace in the old cluster.
pub(crate) type Found = Result<(NamespaceId, SavedRow), Error>;

/// A row in a backup, export or recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SavedRow {
    /// The user key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The time that the key has left, or `None` if it never expires.
    pub ttl_ms: Option<u64>,
}

impl SavedRow {
    /// Creates a row.
    pub fn new(key: Bytes, value: Bytes, ttl_ms: Option<u64>) -> Self {
        Self { key, value, ttl_ms }
    }

    /// Creates a row, or returns `None` for a key attached to a lease.
    pub fn of(key: Bytes, value: Bytes, lifetime: Option<Lifetime>) -> Option<Self> {
        match lifetime {
            None => Some(Self { key, value, ttl_ms: None }),
            Some(Lifetime::Timed { ttl_ms }) => Some(Self { key, value, ttl_ms: Some(ttl_ms) }),
            Some(Lifetime::Leased(_)) => None,
        }
    }

    /// Converts a key-value pair of a pinned (etcd-compatible) namespace to a row. The pair's
    /// create revision, mod revision and version are prepended to the value. Returns `None` for a
    /// key attached to a lease.
    pub fn of_pair(pair: Pair) -> Option<Self> {
        let numbers = [pair.created, pair.modified, pair.version].map(i64::to_le_bytes);
        let value = [numbers.as_flattened(), &pair.value].concat().into();
        (pair.lease == NO_LEASE).then_some(Self { key: pair.key, value, ttl_ms: None })
    }

    /// The inverse of `of_pair`. Returns `None` if the value is too short.
    pub(crate) fn into_pair(mut self) -> Option<Pair> {
        let mut number = || self.value.try_get_i64_le().ok();
        let created = number()?;
        let modified = number()?;
        let version = number()?;
        Some(Pair { key: self.key, value: self.value, created, modified, version, lease: NO_LEASE })
    }

    /// Adds a put of this row to a batch.
    pub fn put(self, batch: WriteBatch) -> WriteBatch {
        match self.ttl_ms {
            Some(ttl_ms) => batch.put_for(Duration::from_millis(ttl_ms), self.key, self.value),
            None => batch.put(self.key, self.value),
        }
    }

    pub(crate) fn size(&self) -> Copied {
        Copied { rows: 1, bytes: (self.key.len() + self.value.len()) as u64 }
    }
}

/// The entry has no version.
impl From<SavedRow> for Entry {
    fn from(SavedRow { key, value, ttl_ms }: SavedRow) -> Self {
        Self { key, value: Some(value), version: Version::ZERO, ttl_ms }
    }
}

/// Returns the TTL or lease, as of `version`, of every expiring key in the range that `keys` spans,
/// both ends included. `keys` must be sorted in ascending order, and must have been read at
/// `version`.
pub async fn lifetimes(
    client: &Client,
    keys: Vec<Bytes>,
    version: Version,
) -> Result<BTreeMap<Bytes, Expiring>, Error> {
    let Some((first, last)) = keys.first().zip(keys.last()) else { return Ok(BTreeMap::new()) };
    Ok(client
        .lifetimes(first.clone(), key::successor(last), version)
        .await?
        .into_iter()
        .map(|row| (row.key.clone(), row))
        .collect())
}

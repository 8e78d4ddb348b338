//! What a copy of a store keeps of keys that end. A timed key keeps its TTL, which begins again where the copy is
//! written. A leased key is left out: its holder is not known there, and would never end it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use kontiki::pinned::{NO_LEASE, Pair, Revision};
use kontiki::{Client, Error, Lifetime, NamespaceId, Version, WriteBatch, key};

/// The pinned namespaces of a copy, each with the revision of its pairs.
pub type Pinned = BTreeMap<NamespaceId, Revision>;

/// A row of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// The user key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The time that it was given; `None`: it never ends.
    pub ttl_ms: Option<u64>,
}

impl Kept {
    /// `None` for a leased key.
    pub fn of(key: Bytes, value: Bytes, lifetime: Option<Lifetime>) -> Option<Self> {
        match lifetime {
            None => Some(Self { key, value, ttl_ms: None }),
            Some(Lifetime::Timed { ttl_ms }) => Some(Self { key, value, ttl_ms: Some(ttl_ms) }),
            Some(Lifetime::Leased(_)) => None,
        }
    }

    /// Of a pair of a pinned namespace: `created`, `modified` and `version` stand before its value. `None` for a leased key.
    pub fn of_pair(pair: Pair) -> Option<Self> {
        let numbers = [pair.created, pair.modified, pair.version].map(i64::to_le_bytes);
        let value = [numbers.as_flattened(), &pair.value].concat().into();
        (pair.lease == NO_LEASE).then_some(Self { key: pair.key, value, ttl_ms: None })
    }

    /// The pair again; `None` if the value is too short for one.
    pub fn into_pair(mut self) -> Option<Pair> {
        let mut number = || self.value.try_get_i64_le().ok();
        let (created, modified, version) = (number()?, number()?, number()?);
        Some(Pair { key: self.key, value: self.value, created, modified, version, lease: NO_LEASE })
    }

    /// Adds its put to a batch.
    pub fn put(self, batch: WriteBatch) -> WriteBatch {
        match self.ttl_ms {
            Some(ttl_ms) => batch.put_for(Duration::from_millis(ttl_ms), self.key, self.value),
            None => batch.put(self.key, self.value),
        }
    }
}

/// The rows that end among the keys of a page, which rise and were read at `version`.
pub async fn lifetimes(client: &Client, keys: Vec<Bytes>, version: Version) -> Result<BTreeMap<Bytes, Lifetime>, Error> {
    let Some((first, last)) = keys.first().zip(keys.last()) else { return Ok(BTreeMap::new()) };
    Ok(client.lifetimes(first.clone(), key::successor(last), version).await?.into_iter().collect())
}

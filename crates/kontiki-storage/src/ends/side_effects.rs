//! The side effects of a write: everything it does other than setting rows. A transaction stores
//! them with its locks, from `Prepare` to `Resolve`.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::command::append_span;
use kontiki_types::lease::{LeaseId, Life};
use kontiki_types::limits::{LEASE_KEYS_MAX, LEASED_BYTES_MAX, LEASED_KEYS_MAX, LEASES_MAX};
use kontiki_types::{KeyRange, Reject};
use serde::{Deserialize, Serialize};

use super::Table;

/// A row that an append operation will create. Its key depends on the version of the write, so it
/// is not known in advance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Appended {
    /// The routing key of the append operation, which is derived from the prefix to which it
    /// appends.
    pub slot: Bytes,
    /// The index of the append operation within its write.
    pub index: u16,
    /// The value.
    pub value: Bytes,
    /// The row's TTL or lease, if it has one.
    pub life: Option<Life<Bytes>>,
}

/// The side effects of a write: lease grants, the TTLs and leases of rows, appends and lease
/// revocations. They are applied in field order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deeds {
    /// Leases to grant, with their home keys and TTLs.
    pub grants: BTreeMap<LeaseId, (Bytes, u64)>,
    /// The TTL or lease of each written row that has one. A TTL of zero means that the key keeps
    /// its expiry.
    pub lives: BTreeMap<Bytes, Life<Bytes>>,
    /// Rows to append.
    pub appends: Vec<Appended>,
    /// Leases to revoke, with their home keys. The deletions of their keys are among the write's
    /// rows.
    pub ends: BTreeMap<LeaseId, Bytes>,
}

impl Deeds {
    /// Returns whether there are no side effects.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the key ranges that these side effects lock, in addition to the write's rows.
    pub(crate) fn intents(&self) -> impl Iterator<Item = KeyRange> {
        let leases = self.grants.values().map(|(at, _)| at).chain(self.ends.values());
        leases
            .map(|at| KeyRange::of_key(at))
            .chain(self.appends.iter().map(|row| append_span(&row.slot)))
    }

    /// Returns the side effects that belong to the partition with this range.
    pub(crate) fn inside(&self, range: &KeyRange) -> Self {
        let mut inside = self.clone();
        inside.grants.retain(|_, (at, _)| range.contains(at));
        inside.lives.retain(|key, _| range.contains(key));
        inside.appends.retain(|row| range.contains(&row.slot));
        inside.ends.retain(|_, at| range.contains(at));
        inside
    }

    /// Returns the keys that the write attaches to a lease, each with the lease's id and home key.
    pub(crate) fn leased(&self) -> impl Iterator<Item = (&Bytes, LeaseId, &Bytes)> {
        let appended = self.appends.iter().filter_map(|row| Some((&row.slot, row.life.as_ref()?)));
        self.lives.iter().chain(appended).filter_map(|(key, life)| match life {
            Life::Lease { lease, at } => Some((key, *lease, at)),
            Life::Ms(_) => None,
        })
    }
}

impl Table {
    /// Checks that the side effects give the correct home key for each lease, and that the table
    /// has room for them. The limits are part of the replicated format, because all replicas must
    /// reject the same writes.
    pub(crate) fn check(&self, side_effects: &Deeds) -> Result<(), Reject> {
        let granted = side_effects.grants.iter().map(|(id, (at, _))| (*id, at));
        let mut places = BTreeMap::new();
        let mut bytes = 0;
        for (id, at) in granted.chain(side_effects.leased().map(|(_, id, at)| (id, at))) {
            let known = self.place_of(id).unwrap_or_else(|| *places.entry(id).or_insert(at));
            if known != at {
                return Err(Reject::invalid(format!(
                    "lease {id} lies at another key; name that one, or draw a new number"
                )));
            }
        }

        let mut added = 0;
        let mut keys = BTreeMap::new();
        for (key, id, _) in side_effects
            .leased()
            .filter(|(key, id, _)| self.lease_of(key).is_none_or(|(own, _)| own != *id))
        {
            added += 1;
            bytes += key.len();
            *keys.entry(id).or_insert(self.keys_of(id).len()) += 1;
        }

        bytes += places.values().map(|at| at.len()).sum::<usize>();
        let counts = [
            ("leases in one partition", places.len(), self.leases.len(), LEASES_MAX),
            ("leased keys in one partition", added, self.leased.len(), LEASED_KEYS_MAX),
            ("bytes of leased keys in one partition", bytes, self.bytes, LEASED_BYTES_MAX),
            (
                "keys of one lease in one partition",
                keys.into_values().max().unwrap_or(0),
                0,
                LEASE_KEYS_MAX,
            ),
        ];

        match counts.into_iter().find(|(_, more, have, limit)| *more > 0 && have + more > *limit) {
            Some((what, more, have, limit)) => Err(Reject::invalid(format!(
                "the write would make {} {what}, the limit is {limit}; use keys that end by time, \
                 more leases or more partitions",
                have + more
            ))),
            None => Ok(()),
        }
    }
}

//! What a write does beside its rows. A transaction keeps it with its locks, from `Prepare` to `Resolve`.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::command::append_span;
use kontiki_types::lease::{LeaseId, Life};
use kontiki_types::limits::{LEASE_KEYS_MAX, LEASED_BYTES_MAX, LEASED_KEYS_MAX, LEASES_MAX};
use kontiki_types::{KeyRange, Reject};
use serde::{Deserialize, Serialize};

use super::Table;

/// A row whose key is known only with the version of its write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Appended {
    /// As in its operation.
    pub slot: Bytes,
    /// The place of that operation in its write.
    pub index: u16,
    /// The value.
    pub value: Bytes,
    /// When it ends.
    pub life: Option<Life<Bytes>>,
}

/// See the module. They are done in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deeds {
    /// Leases to grant, with their keys and TTLs.
    pub grants: BTreeMap<LeaseId, (Bytes, u64)>,
    /// When those of the rows end that do.
    pub lives: BTreeMap<Bytes, Life<Bytes>>,
    /// Rows to append.
    pub appends: Vec<Appended>,
    /// Leases to end, with their keys. The deletions of their keys are among the rows.
    pub ends: BTreeMap<LeaseId, Bytes>,
}

impl Deeds {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// What others have to wait for, beside the rows.
    pub(crate) fn intents(&self) -> impl Iterator<Item = KeyRange> {
        let leases = self.grants.values().map(|(at, _)| at).chain(self.ends.values());
        leases.map(|at| KeyRange::of_key(at)).chain(self.appends.iter().map(|row| append_span(&row.slot)))
    }

    /// Those that belong to the partition of a range.
    pub(crate) fn inside(&self, range: &KeyRange) -> Self {
        let mut inside = self.clone();
        inside.grants.retain(|_, (at, _)| range.contains(at));
        inside.lives.retain(|key, _| range.contains(key));
        inside.appends.retain(|row| range.contains(&row.slot));
        inside.ends.retain(|_, at| range.contains(at));
        inside
    }

    /// The keys that get a lease, each with its number and the key at which it lies.
    pub(crate) fn leased(&self) -> impl Iterator<Item = (&Bytes, LeaseId, &Bytes)> {
        let appended = self.appends.iter().filter_map(|row| Some((&row.slot, row.life.as_ref()?)));
        self.lives.iter().chain(appended).filter_map(|(key, life)| match life {
            Life::Lease { lease, at } => Some((key, *lease, at)),
            Life::Ms(_) => None,
        })
    }
}

impl Table {
    /// Checks that deeds name each lease by its own key, and that the table has room for them. The limits are part of the
    /// format: all replicas must refuse alike.
    pub(crate) fn check(&self, deeds: &Deeds) -> Result<(), Reject> {
        let granted = deeds.grants.iter().map(|(id, (at, _))| (*id, at));
        let (mut places, mut bytes) = (BTreeMap::new(), 0);
        for (id, at) in granted.chain(deeds.leased().map(|(_, id, at)| (id, at))) {
            let known = self.place_of(id).unwrap_or_else(|| *places.entry(id).or_insert(at));
            if known != at {
                return Err(Reject::invalid(format!("lease {id} lies at another key; name that one, or draw a new number")));
            }
        }
        let (mut added, mut keys) = (0, BTreeMap::new());
        for (key, id, _) in deeds.leased().filter(|(key, id, _)| self.lease_of(key).is_none_or(|(own, _)| own != *id)) {
            (added, bytes) = (added + 1, bytes + key.len());
            *keys.entry(id).or_insert(self.keys_of(id).len()) += 1;
        }
        bytes += places.values().map(|at| at.len()).sum::<usize>();
        let counts = [
            ("leases in one partition", places.len(), self.leases.len(), LEASES_MAX),
            ("leased keys in one partition", added, self.leased.len(), LEASED_KEYS_MAX),
            ("bytes of leased keys in one partition", bytes, self.bytes, LEASED_BYTES_MAX),
            ("keys of one lease in one partition", keys.into_values().max().unwrap_or(0), 0, LEASE_KEYS_MAX),
        ];
        match counts.into_iter().find(|(_, more, have, limit)| *more > 0 && have + more > *limit) {
            Some((what, more, have, limit)) => Err(Reject::invalid(format!(
                "the write would make {} {what}, the limit is {limit}; use keys that end by time, more leases or more partitions",
                have + more
            ))),
            None => Ok(()),
        }
    }
}

//! A model store without partitions or a clock. Leases and keys with a TTL store their *remaining*
//! time, so splits and merges need no adjustment.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::lease::{LeaseId, Life, Lifetime, append_prefix, appended_key};
use kontiki_types::{KeyRange, Op, OpResult, Version};

/// One version of a key.
#[derive(Clone)]
pub(super) struct Written {
    pub(super) value: Option<Bytes>,
    pub(super) lifetime: Option<Lifetime>,
    pub(super) expired: bool,
}

pub(super) struct Lease {
    pub(super) at: Bytes,
    pub(super) ttl_ms: u64,
    pub(super) left_ms: u64,
}

/// Why a write is rejected.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Locked,
    LeaseEnded,
}

/// The effects of a write, fixed when it is first evaluated.
pub(super) struct Plan {
    ops: Vec<Op<Bytes>>,
    /// The last put to each key that the write touches. `None` deletes the key.
    rows: BTreeMap<Bytes, Option<Op<Bytes>>>,
    /// The leases to revoke, with their home keys.
    ends: BTreeMap<LeaseId, Bytes>,
    pub(super) results: Vec<OpResult>,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) rows: BTreeMap<Bytes, BTreeMap<Version, Written>>,
    pub(super) leases: BTreeMap<LeaseId, Lease>,
    /// The version of each key's last put with a TTL, and its remaining time.
    pub(super) timed: BTreeMap<Bytes, (Version, u64)>,
    /// The prepared transactions by sequence number, each with the version of its locks.
    pub(super) prepared: BTreeMap<u64, (Version, Plan)>,
}

impl Model {
    /// The keys of a range that have a value.
    pub(super) fn live<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a Bytes, Version, &'a Written)> {
        let newest = self.rows.iter().filter_map(|(key, versions)| {
            versions.last_key_value().map(|(at, row)| (key, *at, row))
        });
        newest.filter(|(key, _, row)| range.contains(key) && row.value.is_some())
    }

    pub(super) fn keys_of(&self, lease: LeaseId, range: &KeyRange) -> Vec<(Bytes, Version)> {
        let leased =
            self.live(range).filter(|(.., row)| row.lifetime == Some(Lifetime::Leased(lease)));
        leased.map(|(key, version, _)| (key.clone(), version)).collect()
    }

    pub(super) fn lease_in(&self, lease: LeaseId, range: &KeyRange) -> Option<&Lease> {
        self.leases.get(&lease).filter(|lease| range.contains(&lease.at))
    }

    fn is_held(&self, keys: &KeyRange) -> bool {
        let holds = |plan: &Plan| {
            plan.ops.iter().any(|op| op.span().overlaps(keys))
                || plan.rows.keys().any(|key| keys.contains(key))
        };
        self.prepared.values().any(|(_, plan)| holds(plan))
    }

    fn holds_any(&self, keys: &[(Bytes, Version)]) -> bool {
        keys.iter().any(|(key, _)| self.is_held(&KeyRange::of_key(key)))
    }

    /// Evaluates a write in the partition with the range `own`.
    pub(super) fn plan(&self, ops: &[Op<Bytes>], own: &KeyRange) -> Result<Plan, Refusal> {
        if ops.iter().any(|op| self.is_held(&op.span())) {
            return Err(Refusal::Locked);
        }

        let mut plan = Plan {
            ops: ops.to_vec(),
            rows: BTreeMap::new(),
            ends: BTreeMap::new(),
            results: Vec::new(),
        };
        let is_there = |id: &LeaseId| {
            self.leases.contains_key(id)
                || ops.iter().any(|op| matches!(op, Op::Grant { lease, .. } if lease == id))
        };
        for op in ops {
            let result = match op {
                Op::Put { key, .. } | Op::PutFor { key, .. } => {
                    plan.rows.insert(key.clone(), Some(op.clone()));
                    OpResult::Put
                }
                Op::Append { .. } | Op::Grant { .. } => OpResult::Put,
                Op::Delete { .. } => {
                    OpResult::Deleted { existed: self.delete(&op.span(), &mut plan) > 0 }
                }
                Op::DeleteRange { .. } => OpResult::DeletedRange {
                    count: self.delete(&op.span(), &mut plan),
                    resume: None,
                },
                Op::End { lease, at } if is_there(lease) => {
                    let keys = self.keys_of(*lease, own);
                    if self.holds_any(&keys) {
                        return Err(Refusal::Locked);
                    }
                    for (key, _) in keys {
                        plan.rows.entry(key).or_default();
                    }
                    plan.ends.insert(*lease, at.clone());
                    OpResult::Deleted { existed: true }
                }
                Op::End { .. } => OpResult::Deleted { existed: false },
                Op::Touch { .. } | Op::Add { .. } | Op::PutKeepingTtl { .. } => {
                    unreachable!("never drawn")
                }
            };
            plan.results.push(result);
        }

        let puts = plan
            .rows
            .values()
            .flatten()
            .chain(ops.iter().filter(|op| matches!(op, Op::Append { .. })));
        let gone = puts.filter_map(Op::life).find_map(|life| match life {
            Life::Lease { lease, at } if own.contains(at) && !is_there(lease) => {
                Some(KeyRange::of_key(at))
            }
            _ => None,
        });
        gone.map_or(Ok(plan), |at| {
            Err(if self.is_held(&at) { Refusal::Locked } else { Refusal::LeaseEnded })
        })
    }

    fn delete(&self, range: &KeyRange, plan: &mut Plan) -> u64 {
        let old = self.live(range).map(|(key, ..)| key).filter(|key| !plan.rows.contains_key(*key));
        let new = plan
            .rows
            .iter()
            .filter(|(key, put)| range.contains(key) && put.is_some())
            .map(|(key, _)| key);
        let keys: Vec<Bytes> = old.chain(new).cloned().collect();
        plan.rows.extend(keys.iter().map(|key| (key.clone(), None)));
        keys.len() as u64
    }

    /// Executes the part of a write that falls in the partition with the range `own`.
    pub(super) fn carry_out(&mut self, plan: &Plan, own: &KeyRange, version: Version) {
        let ends: Vec<_> =
            plan.ends.iter().filter(|(_, at)| own.contains(at)).map(|(lease, _)| *lease).collect();
        let ending: Vec<_> =
            ends.iter().flat_map(|lease| self.keys_of(*lease, own)).map(|(key, _)| key).collect();
        for (key, put) in plan.rows.iter().filter(|(key, _)| own.contains(key)) {
            match put {
                Some(put) => self.put(key.clone(), put, version),
                None => self.remove(key, version, ending.contains(key)),
            }
        }
        // If a write grants the same lease twice, the last grant wins.
        let before: BTreeMap<_, _> =
            self.leases.iter().map(|(id, lease)| (*id, lease.left_ms)).collect();
        for (index, op) in (0..).zip(&plan.ops).filter(|(_, op)| op.lies_in(own)) {
            match op {
                Op::Append { slot, .. } => {
                    self.put(appended_key(append_prefix(slot), version, index), op, version)
                }
                Op::Grant { lease, at, ttl_ms } => {
                    let left_ms = before.get(lease).map_or(*ttl_ms, |left_ms| *left_ms.max(ttl_ms));
                    self.leases.insert(*lease, Lease { at: at.clone(), ttl_ms: *ttl_ms, left_ms });
                }
                _ => {}
            }
        }
        self.leases.retain(|lease, _| !ends.contains(lease));
    }

    fn put(&mut self, key: Bytes, op: &Op<Bytes>, version: Version) {
        let (Op::Put { value, .. } | Op::PutFor { value, .. } | Op::Append { value, .. }) = op
        else {
            unreachable!("a put")
        };
        if let Some(Life::Ms(ttl_ms)) = op.life() {
            self.timed.insert(key.clone(), (version, *ttl_ms));
        }
        let row = Written {
            value: Some(value.clone()),
            lifetime: op.life().map(Life::lifetime),
            expired: false,
        };
        self.rows.entry(key).or_default().insert(version, row);
    }

    fn remove(&mut self, key: &Bytes, version: Version, expired: bool) {
        self.rows
            .entry(key.clone())
            .or_default()
            .insert(version, Written { value: None, lifetime: None, expired });
    }

    /// Lets time pass in one partition.
    pub(super) fn pass(&mut self, own: &KeyRange, ms: u64) {
        let leases = self
            .leases
            .values_mut()
            .filter(|lease| own.contains(&lease.at))
            .map(|lease| &mut lease.left_ms);
        let keys = self
            .timed
            .iter_mut()
            .filter(|(key, _)| own.contains(key))
            .map(|(_, (_, left_ms))| left_ms);
        leases.chain(keys).for_each(|left_ms| *left_ms = left_ms.saturating_sub(ms));
    }

    /// Renews a lease, and returns the TTL that its holder may rely on.
    pub(super) fn renew(&mut self, id: LeaseId, own: &KeyRange) -> u64 {
        if let Some(lease) = self.leases.get_mut(&id).filter(|lease| own.contains(&lease.at)) {
            lease.left_ms = lease.left_ms.max(lease.ttl_ms);
            return lease.ttl_ms;
        }
        let prepared =
            self.prepared.values().flat_map(|(_, plan)| &plan.ops).rev().find_map(|op| match op {
                Op::Grant { lease, at, ttl_ms } if *lease == id && own.contains(at) => {
                    Some(*ttl_ms)
                }
                _ => None,
            });
        prepared.unwrap_or(0)
    }

    /// Expires a lease of this partition if its time has run out. Returns whether the lease
    /// expired.
    pub(super) fn expire_lease(&mut self, id: LeaseId, own: &KeyRange, version: Version) -> bool {
        let is_over = self.lease_in(id, own).is_some_and(|lease| lease.left_ms == 0);
        is_over
            && self.expire_all(&self.keys_of(id, own), version)
            && self.leases.remove(&id).is_some()
    }

    /// Expires a key if its time has run out, unless it was overwritten. Returns whether the key
    /// expired.
    pub(super) fn expire_key(&mut self, key: &Bytes, own: &KeyRange, version: Version) -> bool {
        let span = KeyRange::of_key(key);
        let Some((put_at, 0)) =
            self.timed.get(key).copied().filter(|_| own.contains(key) && !self.is_held(&span))
        else {
            return false;
        };
        self.timed.remove(key);
        let is_same = self.live(&span).any(|(_, newest, _)| newest == put_at);
        is_same && self.expire_all(&[(key.clone(), put_at)], version)
    }

    /// Deletes the keys of a lease that is not live in this partition, unless one of them is newer
    /// than `asked_at`. Returns whether it deleted them.
    pub(super) fn gone(
        &mut self,
        id: LeaseId,
        own: &KeyRange,
        asked_at: Version,
        version: Version,
    ) -> bool {
        let keys = self.keys_of(id, own);
        let is_guest = self.lease_in(id, own).is_none() && !keys.is_empty();
        is_guest
            && keys.iter().all(|(_, put_at)| *put_at <= asked_at)
            && self.expire_all(&keys, version)
    }

    fn expire_all(&mut self, keys: &[(Bytes, Version)], version: Version) -> bool {
        let are_free = !self.holds_any(keys);
        keys.iter().filter(|_| are_free).for_each(|(key, _)| self.remove(key, version, true));
        are_free
    }
}

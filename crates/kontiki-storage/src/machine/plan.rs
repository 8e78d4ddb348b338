//! Computes the effects of operations (a *plan*) without executing them, and executes the plan
//! later. A transaction step needs these two phases. A plain write is also planned if it involves a
//! TTL, a lease, an append or an add, because even its last operation can cause the whole write to
//! be rejected.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use kontiki_types::lease::{LeaseId, LeaseRef, Life, append_prefix, appended_key};
use kontiki_types::limits::{self, DELETE_RANGE_KEYS_MAX, REQUEST_BYTES_MAX};
use kontiki_types::txn::Indexed;
use kontiki_types::{Fault, KeyRange, Op, OpResult, Reject, Version, key};

use super::apply::{ApplyContext, Stop};
use crate::ends::{Appended, Deeds};
use crate::locks::Rows;
use crate::mvcc::Flags;

/// Marks a row in `Deeds::lives` that keeps the expiry of the key's previous version. It is
/// unambiguous, because callers cannot set a TTL of zero. Part of the replicated format.
pub(super) const KEPT: Life<Bytes> = Life::Ms(0);

/// What a range delete does if it covers more than `DELETE_RANGE_KEYS_MAX` keys of the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LargeRange {
    /// The write is rejected.
    Refuse,
    /// The first `DELETE_RANGE_KEYS_MAX` keys are deleted, and the result says where to resume.
    Stop,
}

/// The rows, side effects and results that a list of operations will produce.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) rows: Rows,
    pub(super) side_effects: Deeds,
    pub(super) results: Indexed<OpResult>,
}

impl Plan {
    fn set(&mut self, key: &Bytes, value: Option<&Bytes>, life: Option<&Life<Bytes>>) {
        self.rows.insert(key.clone(), value.cloned());
        match life {
            Some(life) => self.side_effects.lives.insert(key.clone(), life.clone()),
            None => self.side_effects.lives.remove(key),
        };
    }
}

impl ApplyContext<'_, '_> {
    /// Computes what the operations would do in the current state. They will be executed at
    /// `version` or a higher one.
    pub(super) fn plan(
        &self,
        ops: &Indexed<Op<Bytes>>,
        version: Version,
        large: LargeRange,
    ) -> Result<Plan, Stop> {
        let mut plan = Plan::default();
        for (_, op) in ops {
            if let Op::Grant { lease, at, ttl_ms } = op {
                plan.side_effects.grants.insert(*lease, (at.clone(), (*ttl_ms).max(1)));
            }
        }

        let mut touched_bytes = 0;
        for (index, op) in ops {
            let mut result = OpResult::Put;
            match op {
                Op::Put { key, value } | Op::PutFor { key, value, .. } => {
                    plan.set(key, Some(value), op.life())
                }
                Op::Delete { key } => {
                    let existed = match plan.rows.get(key) {
                        Some(planned) => planned.is_some(),
                        None => self.head(key)?.is_some(),
                    };
                    if existed {
                        plan.set(key, None, None);
                    }
                    result = OpResult::Deleted { existed };
                }
                Op::DeleteRange { .. } if large == LargeRange::Stop => {
                    result = self.plan_delete_page(&op.span(), &mut plan)?
                }
                Op::DeleteRange { .. } => result = self.plan_delete_range(&op.span(), &mut plan)?,
                Op::Append { slot, value, .. } => {
                    let index = u16::try_from(*index)
                        .map_err(|_| Reject::invalid("an append is beyond operation 65535"))?;
                    self.check_appended(slot, appended_key(append_prefix(slot), version, index))?;
                    plan.side_effects.appends.push(Appended {
                        slot: slot.clone(),
                        index,
                        value: value.clone(),
                        life: op.life().cloned(),
                    });
                }
                Op::Add { key, increment } => result = self.plan_add(key, increment, &mut plan)?,
                Op::PutKeepingTtl { key, value } => self.plan_put_keeping(key, value, &mut plan)?,
                Op::Touch { key, ttl_ms } => {
                    self.plan_touch(key, *ttl_ms, &mut touched_bytes, &mut plan)?
                }
                Op::Grant { .. } => {}
                Op::End { lease, at } => {
                    result = self.plan_revoke(LeaseRef { id: *lease, at: at.clone() }, &mut plan)?
                }
            }
            plan.results.push((*index, result));
        }

        if !plan.side_effects.is_empty() {
            self.check_leases(&plan.side_effects)?;
        }
        Ok(plan)
    }

    fn plan_delete_range(&self, range: &KeyRange, plan: &mut Plan) -> Result<OpResult, Stop> {
        let mut keys = self.live_keys(range, DELETE_RANGE_KEYS_MAX + 1)?;
        limits::at_most(limits::Limit::DeletedKeys.name(), keys.len(), DELETE_RANGE_KEYS_MAX)?;
        keys.retain(|key| !plan.rows.contains_key(key));
        keys.extend(
            plan.rows
                .iter()
                .filter(|(key, value)| value.is_some() && range.contains(key))
                .map(|(key, _)| key.clone()),
        );
        keys.iter().for_each(|key| plan.set(key, None, None));
        Ok(OpResult::DeletedRange { count: keys.len() as u64, resume: None })
    }

    /// Plans a range delete that stops at the key limit. It chooses the same keys as a directly
    /// executed range delete would, taking the write's earlier operations into account.
    fn plan_delete_page(&self, range: &KeyRange, plan: &mut Plan) -> Result<OpResult, Stop> {
        let planned = || plan.rows.iter().filter(|(key, _)| range.contains(key));
        let mut keys = self.live_keys(range, DELETE_RANGE_KEYS_MAX + 1 + planned().count())?;
        keys.retain(|key| !plan.rows.contains_key(key));
        keys.extend(planned().filter(|(_, value)| value.is_some()).map(|(key, _)| key.clone()));
        keys.sort();
        let resume = keys.get(DELETE_RANGE_KEYS_MAX).cloned();
        keys.truncate(DELETE_RANGE_KEYS_MAX);
        keys.iter().for_each(|key| plan.set(key, None, None));
        Ok(OpResult::DeletedRange { count: keys.len() as u64, resume })
    }

    /// Adds the size of the value to `touched_bytes`, which is limited as if the write had carried
    /// these values.
    fn plan_touch(
        &self,
        key: &Bytes,
        ttl_ms: u64,
        touched_bytes: &mut usize,
        plan: &mut Plan,
    ) -> Result<(), Stop> {
        let Some(value) = self.plan_update(key, plan)? else { return Ok(()) };
        *touched_bytes += value.len();
        limits::at_most(
            "size in bytes of the values that a write touches",
            *touched_bytes,
            REQUEST_BYTES_MAX,
        )?;
        plan.set(key, Some(&value), Some(&Life::Ms(ttl_ms)));
        Ok(())
    }

    fn plan_revoke(&self, lease: LeaseRef, plan: &mut Plan) -> Result<OpResult, Stop> {
        let table = self.state.expiry.lock();
        let is_granted =
            plan.side_effects.grants.get(&lease.id).is_some_and(|(at, _)| *at == lease.at);
        let existed = is_granted || table.ttl_of(&lease).is_some_and(|ttl_ms| ttl_ms > 0);
        if existed {
            self.check_lease_free(lease.id, table.keys_of(lease.id))?;
            for key in table.keys_of(lease.id) {
                if !plan.rows.contains_key(key) || plan.side_effects.lives.get(key) == Some(&KEPT) {
                    plan.set(key, None, None);
                }
            }
            plan.side_effects.ends.insert(lease.id, lease.at);
        }
        Ok(OpResult::Deleted { existed })
    }

    /// Checks that no transaction has locked any of the keys.
    pub(super) fn check_keys_free<'k>(
        &self,
        keys: impl Iterator<Item = &'k Bytes>,
    ) -> Result<(), Stop> {
        let holder =
            self.state.locks.holder(std::iter::empty(), keys.map(|key| KeyRange::of_key(key)));
        holder.map_or(Ok(()), |txn| Err(Stop::Locked(txn)))
    }

    /// Checks that no transaction has locked a lease or one of its keys, so that the lease may
    /// expire or be revoked.
    pub(super) fn check_lease_free<'k>(
        &self,
        lease: LeaseId,
        keys: impl Iterator<Item = &'k Bytes>,
    ) -> Result<(), Stop> {
        self.state
            .locks
            .using(lease)
            .map_or_else(|| self.check_keys_free(keys), |txn| Err(Stop::Locked(txn)))
    }

    /// Checks the existence of the leases to which a transaction attaches keys. The attached keys
    /// may be in other partitions, but the leases' home keys must be in this one.
    pub(super) fn check_leases_exist(
        &self,
        leases: &BTreeSet<(LeaseId, Bytes)>,
    ) -> Result<(), Stop> {
        for (id, at) in leases {
            let ttl_ms = self.state.expiry.lock().ttl_of(&LeaseRef { id: *id, at: at.clone() });
            if ttl_ms.ok_or_else(|| self.stale_epoch())? == 0 {
                // If the home key is locked, report that instead of a missing lease. A transaction
                // that grants the lease may be acknowledged but not yet resolved here.
                self.check_keys_free([at].into_iter())?;
                return Err(Reject::lease_ended(at.clone()).into());
            }
            if let Some(txn) = self.state.locks.revoking(*id) {
                return Err(Stop::Locked(txn));
            }
        }
        Ok(())
    }

    fn check_appended(&self, slot: &Bytes, key: Bytes) -> Result<(), Reject> {
        let own = &self.state.descriptor.range;
        if own.contains(&key) && key <= slot {
            return Ok(());
        }
        let prefix = key::display_user(append_prefix(slot));
        let bound = key::display_user(&own.start);
        Err(Reject::invalid(format!(
            "a partition begins at `{bound}`, behind the key that an append to `{prefix}` would \
             make; merge there, or take another prefix"
        )))
    }

    /// Checks the limits of the expiry table, and that the leases whose home keys are in this
    /// partition exist.
    fn check_leases(&self, side_effects: &Deeds) -> Result<(), Stop> {
        let table = self.state.expiry.lock();
        table.check(side_effects)?;
        let is_gone = |id: LeaseId, at: &Bytes| {
            !side_effects.grants.contains_key(&id)
                && table.ttl_of(&LeaseRef { id, at: at.clone() }) == Some(0)
        };
        let Some((_, _, at)) = side_effects.leased().find(|(_, id, at)| is_gone(*id, at)) else {
            return Ok(());
        };
        // If the home key is locked, report that instead of a missing lease. A transaction that
        // grants the lease may be acknowledged but not yet resolved here.
        self.check_keys_free([at].into_iter())?;
        Err(Reject::lease_ended(at.clone()).into())
    }

    /// Writes the planned rows and applies their side effects, at `version`.
    pub(super) fn apply_plan(
        &mut self,
        rows: &Rows,
        side_effects: &Deeds,
        version: Version,
    ) -> Result<(), Fault> {
        for (id, (at, ttl_ms)) in &side_effects.grants {
            self.state.expiry.lock().grant(*id, at, *ttl_ms, version, &mut self.batch);
        }
        self.state.has_expiry |= !side_effects.grants.is_empty();
        for (key, value) in rows {
            let is_of_ended = || {
                self.state
                    .expiry
                    .lock()
                    .lease_of(key)
                    .is_some_and(|(id, _)| side_effects.ends.contains_key(&id))
            };
            match value {
                Some(value) if side_effects.lives.get(key) == Some(&KEPT) => {
                    self.put_keeping(key, version, value)?
                }
                Some(value) => {
                    self.put_with_expiry(key, version, value, side_effects.lives.get(key))
                }
                None if !side_effects.ends.is_empty() && is_of_ended() => {
                    self.record(Cow::Owned(key.to_vec()), version, None, Flags::Expired)
                }
                None => self.record(Cow::Owned(key.to_vec()), version, None, Flags::None),
            }
        }
        for Appended { slot, index, value, life } in &side_effects.appends {
            self.put_with_expiry(
                &appended_key(append_prefix(slot), version, *index),
                version,
                value,
                life.as_ref(),
            );
        }
        side_effects.ends.keys().for_each(|id| self.state.expiry.lock().end(*id, &mut self.batch));
        Ok(())
    }

    fn put_with_expiry(
        &mut self,
        key: &Bytes,
        version: Version,
        value: &Bytes,
        life: Option<&Life<Bytes>>,
    ) {
        let flags = life.map_or(Flags::None, |life| Flags::Ends(life.lifetime()));
        self.record(Cow::Owned(key.to_vec()), version, Some(Cow::Owned(value.to_vec())), flags);
        match life {
            None => return,
            Some(Life::Ms(ttl_ms)) => {
                let record =
                    self.state.expiry.lock().set_ttl(key, version, *ttl_ms, &mut self.batch);
                self.deadlines.insert(key.clone(), Some(record));
            }
            Some(Life::Lease { lease, at }) => {
                self.state.expiry.lock().attach(key, version, (*lease, at), &mut self.batch)
            }
        }
        self.state.has_expiry = true;
    }
}

//! Applies the leader's expiry and renewal steps for leases and keys with a TTL.
//!
//! **Invariant:** a step carries no deadlines. The state machine checks each deadline against the
//! lease clock again, because a renewal or a put may have been applied first, and the proposer may
//! already have lost its leadership.

use std::borrow::Cow;

use bytes::Bytes;
use kontiki_types::lease::{EndStep, LeaseId};
use kontiki_types::txn::{Part, StepReply};
use kontiki_types::{Epoch, Fault, KeyRange, Op, Version};

use super::apply::{ApplyContext, Stop};
use crate::ends::Ends;
use crate::mvcc::Flags;
use crate::schema::Key;

impl ApplyContext<'_, '_> {
    /// Applies one expiry or renewal step.
    pub(super) fn expiry_step(
        &mut self,
        stamp_ms: u64,
        epoch: Epoch,
        step: &EndStep,
    ) -> Result<StepReply, Stop> {
        self.check_epoch(epoch)?;
        match step {
            EndStep::Time => Ok(StepReply::Done),
            EndStep::Renew { leases } => {
                Ok(StepReply::Renewed(leases.iter().map(|lease| self.renew(*lease)).collect()))
            }
            EndStep::Expire { leases, keys } => {
                let version = self.next_version(stamp_ms)?;
                let mut ended = (0, 0);
                for lease in leases {
                    let is_expired = self.state.expiry.lock().is_expired(*lease);
                    ended.0 += u64::from(is_expired && self.remove_lease(*lease, version)?);
                }
                for key in keys {
                    ended.1 += u64::from(self.expire_key(key, version)?);
                }
                Ok(StepReply::Ended { leases: ended.0, keys: ended.1 })
            }
            EndStep::Gone { leases, asked_at } => {
                let version = self.next_version(stamp_ms)?;
                let mut ended = 0;
                for lease in leases {
                    let is_meant = self.state.expiry.lock().is_remote_since(*lease, *asked_at);
                    ended += u64::from(is_meant && self.remove_lease(*lease, version)?);
                }
                Ok(StepReply::Ended { leases: ended, keys: 0 })
            }
            EndStep::Purge { range, leases, keys } => Ok(self.purge(range, leases, keys)),
            EndStep::TrackGrants => {
                self.state.expiry.lock().track_grants(&mut self.batch);
                Ok(StepReply::Done)
            }
            EndStep::Standstill { total_ms } => {
                let mut table = self.state.expiry.lock();
                table.count_standstills(*total_ms, stamp_ms, self.state.clock, &mut self.batch);
                Ok(StepReply::Done)
            }
            EndStep::Superseded { leases } => {
                let version = self.next_version(stamp_ms)?;
                let mut ended = 0;
                for (lease, upto) in leases {
                    let keys: Vec<Bytes> =
                        self.state.expiry.lock().keys_up_to(*lease, *upto).cloned().collect();
                    if !keys.is_empty() && self.check_keys_free(keys.iter()).is_ok() {
                        keys.iter().for_each(|key| self.expire(key, version));
                        ended += 1;
                    }
                }
                Ok(StepReply::Ended { leases: ended, keys: 0 })
            }
        }
    }

    /// Drops leases and deadline records. The leader has already deleted their keys. If a lease
    /// still has keys in this partition, it is kept without a deadline, like a lease whose home key
    /// is in another partition.
    fn purge(&mut self, range: &KeyRange, leases: &[LeaseId], keys: &[Bytes]) -> StepReply {
        let range = range.intersect(&self.state.descriptor.range);
        let mut table = self.state.expiry.lock();
        let mut dropped = (0, 0);
        for lease in leases {
            if table.place_of(*lease).is_some_and(|at| range.contains(at)) {
                table.end(*lease, &mut self.batch);
                dropped.0 += 1;
            }
        }
        for key in keys.iter().filter(|key| range.contains(key)) {
            self.batch.delete(&Key::Timed { key }.encode());
            self.deadlines.insert(key.clone(), None);
            table.note_soon(key, None);
            dropped.1 += 1;
        }
        StepReply::Ended { leases: dropped.0, keys: dropped.1 }
    }

    /// Expires a lease whose deadline has passed, before a transaction locks it. A locked lease
    /// cannot expire, so a series of overlapping transactions would otherwise keep the lease alive
    /// without a renewal.
    pub(super) fn expire_if_due(&mut self, stamp_ms: u64, lease: LeaseId) -> Result<(), Stop> {
        let table = self.state.expiry.lock();
        if !table.is_expired(lease) {
            return Ok(());
        }
        self.check_lease_free(lease, table.keys_of(lease))?;
        drop(table);
        let version = self.next_version(stamp_ms)?;
        self.remove_lease(lease, version)?;
        Ok(())
    }

    /// Before a transaction locks keys for an add or a TTL-keeping put, expires those that are past
    /// their deadline. Otherwise a series of transactions would keep a counter alive, because a
    /// locked key does not expire.
    pub(super) fn expire_before_update(&mut self, stamp_ms: u64, part: &Part) -> Result<(), Stop> {
        for op in part.ops() {
            let (Op::Add { key, .. } | Op::PutKeepingTtl { key, .. }) = op else { continue };
            let lease = self.state.expiry.lock().lease_of(key);
            if let Some((lease, _)) = lease {
                self.expire_if_due(stamp_ms, lease)?;
            } else if self.state.has_expiry {
                self.expire_key(key, self.next_version(stamp_ms)?)?;
            }
        }
        Ok(())
    }

    fn renew(&mut self, lease: LeaseId) -> u64 {
        match self.state.expiry.lock().renew(lease, &mut self.batch) {
            // A transaction that grants the lease may be acknowledged but not yet resolved here.
            // Returning the TTL of that grant is safe, because the TTL starts when the transaction
            // is resolved, which is later than this renewal.
            0 => self.state.locks.granting(lease).unwrap_or(0),
            ttl_ms => ttl_ms,
        }
    }

    /// Removes a lease and deletes its keys, unless a transaction has locked the lease or one of
    /// the keys. Returns whether the lease was removed.
    fn remove_lease(&mut self, lease: LeaseId, version: Version) -> Result<bool, Fault> {
        if self.state.pinned.is_some() {
            return self.revoke(lease).map(|()| true);
        }
        let keys: Vec<Bytes> = self.state.expiry.lock().keys_of(lease).cloned().collect();
        if self.check_lease_free(lease, keys.iter()).is_err() {
            return Ok(false);
        }
        keys.iter().for_each(|key| self.expire(key, version));
        self.state.expiry.lock().end(lease, &mut self.batch);
        Ok(true)
    }

    /// Drops a key's deadline record if the deadline has passed. Returns whether the key was
    /// deleted too.
    fn expire_key(&mut self, key: &Bytes, version: Version) -> Result<bool, Fault> {
        let record = match self.deadlines.get(key) {
            _ if !self.state.descriptor.range.contains(key) => None,
            Some(pending) => *pending,
            None => Ends::deadline_record(self.engine, key)?,
        };
        let mut table = self.state.expiry.lock();
        let deadline = record.map(|record| table.deadline_of(key, record));
        let waits = deadline.is_some_and(|deadline| deadline > table.led_ms())
            || self.check_keys_free([key].into_iter()).is_err();
        table.note_soon(key, deadline.filter(|_| waits));
        drop(table);
        let Some((ttl_set_at, _)) = record.filter(|_| !waits) else { return Ok(false) };
        self.batch.delete(&Key::Timed { key }.encode());
        self.deadlines.insert(key.clone(), None);
        let is_same = self.head(key)?.is_some_and(|head| head.version == ttl_set_at);
        if is_same {
            self.expire(key, version);
        }
        Ok(is_same)
    }

    fn expire(&mut self, key: &Bytes, version: Version) {
        self.state.clock = version;
        self.record(Cow::Owned(key.to_vec()), version, None, Flags::Expired);
    }
}

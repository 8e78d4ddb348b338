//! The operations that change a key's value but not its expiry: an add, and a put that keeps the
//! TTL.
//!
//! A plan records only that the expiry is kept. The expiry itself is read when the plan is
//! executed. It cannot change in between, because a prepared transaction has locked the key, and a
//! locked key does not expire.

use std::borrow::Cow;

use bytes::Bytes;
use kontiki_types::counter::{self, Increment};
use kontiki_types::lease::{Life, Lifetime};
use kontiki_types::{Fault, OpResult, Reject, Version};

use super::apply::{ApplyContext, Stop};
use super::plan::{KEPT, Plan};
use crate::ends::Ends;
use crate::mvcc::{self, Flags};
use crate::schema::Key;

impl Plan {
    /// Plans to keep the expiry of a key, if the flags of its record say that it has one.
    fn keep_expiry(&mut self, key: &Bytes, flags: Flags) {
        if let Flags::Ends(_) = flags {
            self.side_effects.lives.insert(key.clone(), KEPT);
        }
    }
}

impl ApplyContext<'_, '_> {
    pub(super) fn plan_add(
        &self,
        key: &Bytes,
        increment: &Increment,
        plan: &mut Plan,
    ) -> Result<OpResult, Stop> {
        let old = self.plan_update(key, plan)?;
        let sum = counter::add(old.as_deref(), increment)
            .map_err(|reason| counter::reject(key.clone(), reason))?;
        if let (None, Some(ttl_ms)) = (old, increment.ttl_ms) {
            plan.side_effects.lives.insert(key.clone(), Life::Ms(ttl_ms));
        }
        plan.rows.insert(key.clone(), Some(sum.to_string().into()));
        Ok(counter::result(sum))
    }

    pub(super) fn plan_put_keeping(
        &self,
        key: &Bytes,
        value: &Bytes,
        plan: &mut Plan,
    ) -> Result<(), Stop> {
        let exists = match plan.rows.get(key) {
            Some(planned) => planned.is_some(),
            None => {
                let head = self.head(key)?;
                plan.keep_expiry(key, head.map_or(Flags::None, |head| head.flags));
                head.is_some()
            }
        };

        // A key that has expired would otherwise come back without an expiry.
        if !exists && self.is_strict {
            return Err(Reject::ConditionFailed {
                index: Reject::KEPT_TTL_INDEX,
                key: key.clone(),
                version: None,
            }
            .into());
        }
        plan.rows.insert(key.clone(), Some(value.clone()));
        Ok(())
    }

    /// Returns a key's value after the operations planned so far, and plans to keep its expiry. The
    /// caller must plan the key's new row.
    pub(super) fn plan_update(&self, key: &Bytes, plan: &mut Plan) -> Result<Option<Bytes>, Fault> {
        if let Some(planned) = plan.rows.get(key) {
            return Ok(planned.clone());
        }
        let (value, flags) = self.newest_with_flags(key)?;
        plan.keep_expiry(key, flags);
        Ok(value)
    }

    /// Writes a new version of a key that keeps the expiry of the previous version.
    ///
    /// If the key has a lease, the attachment keeps the version at which the key was attached. If
    /// the attachment got the new version, frequent updates could keep the key alive after its
    /// lease has expired in another partition, or pass the key on to a later lease with the same
    /// id.
    pub(super) fn put_keeping(
        &mut self,
        key: &Bytes,
        version: Version,
        value: &Bytes,
    ) -> Result<(), Fault> {
        let (_, flags) = self.newest_with_flags(key)?;
        if let Flags::Ends(Lifetime::Timed { .. }) = flags
            && let Some(old) = self
                .deadlines
                .get(key)
                .copied()
                .map_or_else(|| Ends::deadline_record(self.engine, key), Ok)?
        {
            let record = self.state.expiry.lock().keep_deadline(key, old, version, &mut self.batch);
            self.deadlines.insert(key.clone(), Some(record));
        }
        self.record_attached(
            Cow::Owned(key.to_vec()),
            version,
            Some(Cow::Owned(value.to_vec())),
            flags,
        );
        Ok(())
    }

    fn newest_with_flags(&self, key: &[u8]) -> Result<(Option<Bytes>, Flags), Fault> {
        if let Some(pending) = self.overlay.get(key) {
            return Ok((pending.value.as_deref().map(Bytes::copy_from_slice), pending.flags));
        }
        mvcc::value_and_flags(
            self.point_reads.newest(&Key::Data { key, version: Version::MAX }.encode())?,
        )
    }
}

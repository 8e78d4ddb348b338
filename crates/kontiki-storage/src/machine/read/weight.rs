//! Measures the stored values that applying a write will read or write again. A condition or a
//! touch takes a few bytes in the log, whatever the size of its value, so the size of a request
//! says little about the time for which it occupies its partition.
//!
//! **Invariant:** only the leader measures, before it proposes. A value may change before the write
//! is applied.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::limits::{
    self, CONDITION_BYTES_MAX, PINNED_RAISED_BYTES_MAX, REQUEST_BYTES_MAX, VALUE_BYTES_MAX,
};
use kontiki_types::txn::Step;
use kontiki_types::{CallError, Condition, NamespaceId, Op, Reject, Version, key, pinned};

use super::MachineReader;
use crate::engine::Engine;
use crate::machine::row_cache::RowCache;
use crate::mvcc;

/// So many conditions on single keys cannot exceed the limit, and are not measured.
const UNMEASURED_CONDITIONS_MAX: usize = CONDITION_BYTES_MAX / VALUE_BYTES_MAX;
/// The same for the comparisons of an etcd transaction, whose values may be larger.
const UNMEASURED_COMPARES_MAX: usize = CONDITION_BYTES_MAX / PINNED_RAISED_BYTES_MAX;
/// The most keys that are looked up on a thread that must not block.
const CACHED_KEYS_MAX: usize = 16;
/// Reading this many bytes costs about as much as writing one.
const READ_PER_WRITTEN: usize = 16;

/// The bytes of stored values that applying a write uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    /// What its conditions read.
    pub read_bytes: usize,
    /// What its touches write again.
    pub rewritten_bytes: usize,
}

impl Weight {
    /// Rejects a write whose conditions read too much.
    pub fn check(self) -> Result<(), Reject> {
        limits::at_most(limits::Limit::ConditionBytes.name(), self.read_bytes, CONDITION_BYTES_MAX)
    }

    /// Returns the size of the values that a put would have to carry to cost as much, up to the
    /// size of the largest request.
    pub fn as_payload_bytes(self) -> usize {
        (self.rewritten_bytes + self.read_bytes / READ_PER_WRITTEN).min(REQUEST_BYTES_MAX)
    }
}

/// The single keys that must be looked up to weigh a write, each with its uses. A `Survey` measures
/// the ranges.
#[derive(Debug, Default)]
pub struct Lookups(BTreeMap<Bytes, Uses>);

#[derive(Debug, Default)]
struct Uses {
    conditions: usize,
    touches: usize,
}

/// Returns whether a condition fails if it finds a value. The first failure ends a write, so all
/// such conditions together read at most one value.
fn requires_absence(condition: &Condition<Bytes>) -> bool {
    match condition {
        Condition::Absent { .. } => true,
        Condition::VersionIs { version, .. } => *version == Version::ZERO,
        _ => false,
    }
}

impl Lookups {
    fn of_compares(txn: &pinned::Txn, namespace: NamespaceId) -> Option<Self> {
        let ranges =
            || txn.compares().map(|compare| &compare.range).filter(|range| range.is_one_key());
        ranges().nth(UNMEASURED_COMPARES_MAX)?;

        let mut lookups = Self::default();
        for range in ranges() {
            lookups.0.entry(key::internal(namespace, &range.start)).or_default().conditions += 1;
        }
        Some(lookups)
    }

    fn of_parts<'a, C: Iterator<Item = &'a Condition<Bytes>>>(
        conditions: impl Fn() -> C,
        ops: impl Iterator<Item = &'a Op<Bytes>>,
    ) -> Option<Self> {
        let mut lookups = None::<Self>;
        let reading = || conditions().filter(|condition| !requires_absence(condition));
        if reading().count() > UNMEASURED_CONDITIONS_MAX {
            for span in reading().map(Condition::span).filter(|span| span.is_one_key()) {
                lookups.get_or_insert_default().0.entry(span.start).or_default().conditions += 1;
            }
        }
        for op in ops {
            if let Op::Touch { key, .. } = op {
                lookups.get_or_insert_default().0.entry(key.clone()).or_default().touches += 1;
            }
        }
        lookups
    }

    fn weigh(&self, cache: &RowCache, engine: &dyn Engine) -> Result<Weight, CallError> {
        let mut weight = Weight::default();
        for (key, uses) in &self.0 {
            // The writer has usually just read the key.
            let value = match cache.get(key, Version::MAX) {
                Some(row) => row.map(|row| row.value),
                None => mvcc::value_at(engine, key, Version::MAX)?.map(|(_, value)| value),
            };
            let value_bytes = value.map_or(0, |value| value.len());
            weight.read_bytes += uses.conditions * value_bytes;
            weight.rewritten_bytes += uses.touches * value_bytes;
            if weight.read_bytes > CONDITION_BYTES_MAX || weight.rewritten_bytes > REQUEST_BYTES_MAX
            {
                break;
            }
        }
        Ok(weight)
    }
}

impl MachineReader {
    /// Returns the keys that must be looked up to weigh a step, or `None` if its values cannot
    /// exceed the limit, as for most steps.
    pub fn lookups(&self, step: &Step<Bytes>) -> Option<Lookups> {
        match step {
            Step::Write(write) => Lookups::of_parts(|| write.conditions.iter(), write.ops.iter()),
            Step::Txn(_, step) => {
                let part = step.part().filter(|part| !part.is_read_barrier())?;
                Lookups::of_parts(|| part.conditions(), part.ops())
            }
            Step::Pinned(step) => {
                let pinned::Change::Txn(txn) = &step.change else { return None };
                Lookups::of_compares(txn, key::namespace_of(&self.descriptor().range.start))
            }
            Step::Ends(..) => None,
        }
    }

    /// Like [`MachineReader::weigh`], but returns `None` instead of blocking.
    pub fn weigh_cached(&self, lookups: &Lookups) -> Option<Weight> {
        if lookups.0.len() > CACHED_KEYS_MAX {
            return None;
        }
        self.in_cache(|engine| lookups.weigh(&self.published.cache, engine))?.ok()
    }

    /// Looks up the keys, until their weight exceeds a limit. Blocks.
    pub fn weigh(&self, lookups: &Lookups) -> Result<Weight, CallError> {
        let engine = self.open()?;
        lookups.weigh(&self.published.cache, engine.as_ref())
    }
}

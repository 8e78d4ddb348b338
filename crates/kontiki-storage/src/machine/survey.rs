//! A survey iterates over the ranges that commands will read, in steps of bounded size, and records the runs of deleted keys
//! as [gaps](crate::mvcc::Gaps). The apply that follows skips those runs.
//!
//! An apply cannot itself stop after a fixed number of tombstones, because replicas remove tombstones at different times and
//! must still compute the same result.
//!
//! ```text
//!   leader          survey step ─ other applies ─ survey step ─ … ─ propose
//!   every replica   survey step ─ survey step ─ … ─ apply               (on the leader, one step over known gaps)
//! ```
//!
//! On its way, a survey estimates how much memory the apply will need for the live keys that it deletes or returns.
//!
//! **Invariant:** a survey only fills a cache. It may be cut short, repeated or omitted without changing any result.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::limits::{CONDITION_RANGE_KEYS_MAX, DELETE_RANGE_KEYS_MAX};
use kontiki_types::reshape::Reshape;
use kontiki_types::txn::Step;
use kontiki_types::{Command, Condition, Descriptor, Fault, KeyRange, Op, Version, key, pinned};

use super::{Machine, MachineReader};
use crate::engine::Engine;
use crate::mvcc::{Forward, Gaps};
use crate::record::is_tombstone;

/// The number of live keys after which the survey leaves a range that an etcd transaction may not read to its end, or at
/// all. Without this limit, a branch that is not taken would cost as much as one that is.
const UNCERTAIN_KEYS_MAX: usize = 4096;

/// The memory that an apply needs for each key that it deletes or returns, apart from copies of the key. It is measured for
/// an etcd range delete, which needs the most.
const KEPT_KEY_BYTES: usize = 640;
/// The number of copies of a deleted key: in its event, the history, the batch, the engine's batch and the memtable.
const KEY_COPIES: usize = 5;

/// How far an apply reads a range, and what it keeps in memory.
#[derive(Clone, Copy, Debug, Default)]
struct Reach {
    /// The number of live keys after which apply stops.
    live_max: usize,
    /// The number of live keys that apply keeps, because it deletes or returns them.
    kept_max: usize,
    keeps_values: bool,
}

impl Reach {
    fn reading(live_max: usize) -> Self {
        Self { live_max, ..Self::default() }
    }
}

/// The parts of ranges that remain to be surveyed before some commands are applied.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// Each range has a version. Apply stops at the first key that has changed since that version.
    ranges: BTreeMap<(Bytes, Bytes, Version), Reach>,
    kept_keys: usize,
    kept_bytes: usize,
}

impl Survey {
    /// Returns the survey for a step of this partition, or `None` if the step reads no range.
    pub fn of<B: AsRef<[u8]>>(descriptor: &Descriptor, step: &Step<B>) -> Option<Self> {
        let mut survey = Self::default();
        survey.add_step(descriptor, step);
        (!survey.ranges.is_empty()).then_some(survey)
    }

    /// Returns whether all ranges have been surveyed.
    pub fn is_over(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the number of keys found so far that the apply will delete or return. This includes both branches of an etcd
    /// transaction, and only the first keys of their ranges.
    pub fn kept_keys(&self) -> usize {
        self.kept_keys
    }

    /// Returns an estimate of the memory that the apply needs for these keys.
    pub fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    pub(super) fn of_commands<'c, 'e: 'c>(
        descriptor: &Descriptor,
        commands: impl Iterator<Item = &'c Command<&'e [u8]>>,
    ) -> Option<Self> {
        let mut survey = Self::default();
        for command in commands {
            match command {
                Command::Writes { writes, .. } => {
                    writes.iter().for_each(|write| survey.add_reads(write.conditions.iter(), write.ops.iter()))
                }
                Command::Steps { steps, .. } | Command::Led { steps, .. } => {
                    steps.iter().for_each(|step| survey.add_step(descriptor, step))
                }
                Command::Reshape(reshape) => survey.add_reshape(descriptor, reshape),
                _ => {}
            }
        }
        (!survey.ranges.is_empty()).then_some(survey)
    }

    fn add_reshape(&mut self, descriptor: &Descriptor, reshape: &Reshape) {
        if let Reshape::Pin { split, .. } = reshape
            && let Ok((_, child)) = split.pinned_halves(descriptor)
        {
            self.add(child.range, Version::MAX, Reach::reading(0));
        }
    }

    fn add_step<B: AsRef<[u8]>>(&mut self, descriptor: &Descriptor, step: &Step<B>) {
        match step {
            Step::Write(write) => self.add_reads(write.conditions.iter(), write.ops.iter()),
            Step::Txn(_, step) => step.part().into_iter().for_each(|part| self.add_reads(part.conditions(), part.ops())),
            Step::Ends(..) => {}
            Step::Pinned(step) if descriptor.is_pinned() => self.add_pinned(descriptor, &step.change),
            Step::Pinned(_) => {}
        }
    }

    fn add_reads<'a, B: AsRef<[u8]> + 'a>(
        &mut self,
        conditions: impl Iterator<Item = &'a Condition<B>>,
        ops: impl Iterator<Item = &'a Op<B>>,
    ) {
        for condition in conditions {
            // A transaction has such a condition for each key that it has read. Those are not worth copying.
            if let Condition::Unchanged { start, end, since } = condition
                && end.as_ref().strip_suffix(&[0]) != Some(start.as_ref())
            {
                self.add(condition.span(), *since, Reach::reading(CONDITION_RANGE_KEYS_MAX));
            }
        }
        let reach = Reach { live_max: DELETE_RANGE_KEYS_MAX, kept_max: DELETE_RANGE_KEYS_MAX, keeps_values: false };
        ops.filter(|op| matches!(op, Op::DeleteRange { .. })).for_each(|op| self.add(op.span(), Version::MAX, reach));
    }

    fn add_pinned(&mut self, descriptor: &Descriptor, change: &pinned::Change) {
        let namespace = key::namespace_of(&descriptor.range.start);
        let mut add = |range: &KeyRange, reach| {
            if !range.is_one_key() {
                self.add(KeyRange::in_namespace(namespace, &range.start, &range.end), Version::MAX, reach);
            }
        };
        match change {
            pinned::Change::Import(pinned::Import::Copy { range, .. }) => add(range, Reach::reading(usize::MAX)),
            pinned::Change::Txn(txn) => {
                for (at, block) in txn.blocks.iter().enumerate() {
                    block.compares.iter().for_each(|compare| add(&compare.range, Reach::reading(UNCERTAIN_KEYS_MAX)));
                    let is_unconditional = block.compares.is_empty();
                    let live_max = if at == 0 && is_unconditional { usize::MAX } else { UNCERTAIN_KEYS_MAX };
                    for op in block.success.iter().chain(block.failure.iter().filter(|_| !is_unconditional)) {
                        match op {
                            pinned::Op::Range(asked) => {
                                let limit = usize::try_from(asked.limit).ok().filter(|limit| *limit > 0);
                                // The survey sees only the newest records, and applies no filters.
                                let is_plain = asked.revision <= 0 && [asked.modified, asked.created] == [(0, 0); 2];
                                let kept_max = if asked.count_only || !is_plain { 0 } else { limit.unwrap_or(usize::MAX) };
                                add(&asked.range, Reach { live_max, kept_max, keeps_values: !asked.keys_only });
                            }
                            pinned::Op::Delete(delete) => {
                                add(&delete.range, Reach { live_max, kept_max: usize::MAX, keeps_values: delete.with_previous });
                            }
                            pinned::Op::Put(_) | pinned::Op::Block(_) => {}
                        }
                    }
                }
            }
            _ => {}
        }
    }

    /// Adds a range. The limits of a repeated range add up, because a range delete continues where the previous one stopped.
    fn add(&mut self, range: KeyRange, since: Version, reach: Reach) {
        if !range.is_empty() && !range.is_one_key() {
            let known = self.ranges.entry((range.start, range.end, since)).or_default();
            known.live_max = known.live_max.saturating_add(reach.live_max);
            known.kept_max = known.kept_max.saturating_add(reach.kept_max);
            known.keeps_values |= reach.keeps_values;
        }
    }

    /// Visits at most `keys_left` keys, and returns whether the survey is complete.
    fn advance(&mut self, engine: &dyn Engine, own: &KeyRange, gaps: Option<&Gaps>, mut keys_left: usize) -> Result<bool, Fault> {
        while let Some(((start, end, since), mut left)) = self.ranges.pop_first() {
            let range = KeyRange { start, end };
            // The commands have not been validated yet, and the partition may have been split. A gap among another
            // replica's keys would not follow their changes.
            if !own.contains_range(&range) {
                continue;
            }
            let mut keys = Forward::open(engine, &range, Version::MAX)?.skipping(gaps, since);
            let mut goes_on = true;
            while goes_on && keys_left > 0 {
                keys_left -= 1;
                let mut stops = false;
                let is_there = keys.pass(|cursor, part, version| {
                    let is_live = !is_tombstone(cursor.value());
                    stops = version > since || (is_live && left.live_max == 0);
                    left.live_max = left.live_max.saturating_sub(usize::from(is_live));
                    if is_live && left.kept_max > 0 {
                        left.kept_max -= 1;
                        let value_bytes = if left.keeps_values { cursor.value().len() } else { 0 };
                        self.kept_keys += 1;
                        self.kept_bytes += KEPT_KEY_BYTES + KEY_COPIES * part.len() + value_bytes;
                    }
                    Ok(())
                })?;
                goes_on = is_there && !stops;
            }
            if goes_on && let Some(start) = keys.resume()? {
                self.add(KeyRange { start, end: range.end }, since, left);
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Machine {
    /// Runs one step of a survey, which visits at most `keys_max` keys. Returns whether the survey is over. Blocks.
    pub fn survey(&mut self, survey: &mut Survey, keys_max: usize) -> bool {
        let state = &self.state;
        // A fault ends the survey. If it concerns what the commands read, their apply reports it.
        let is_over = self.fault.is_some()
            || state.seal.is_some()
            || survey.advance(&*self.engine, &state.descriptor.range, Some(&state.gaps), keys_max.max(1)).unwrap_or(true);
        if is_over {
            survey.ranges.clear();
        }
        is_over
    }
}

impl MachineReader {
    /// Returns whether the survey would visit at most `keys_max` keys, all of them cached. Does not block.
    pub fn is_short(&self, survey: &Survey, keys_max: usize) -> bool {
        let own = &self.descriptor().range;
        matches!(self.in_cache(|engine| Ok(survey.clone().advance(engine, own, None, keys_max)?)), Some(Ok(true)))
    }
}

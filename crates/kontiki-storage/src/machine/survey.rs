//! A *survey* pre-scans the ranges that commands will read, a bounded number of keys at a time. It
//! caches the runs of deleted keys that it finds as [gaps](crate::mvcc::Gap). When the commands are
//! applied, their scans skip those runs.
//!
//! Applying a command cannot simply stop after a fixed number of tombstones, because replicas
//! remove tombstones at different times and must still compute the same result.
//!
//! ```text
//!   leader          survey step ─ other applies ─ survey step ─ … ─ propose
//!   every replica   survey step ─ survey step ─ … ─ apply               (on the leader, one step that skips the cached runs)
//! ```
//!
//! A survey also estimates how much memory the commands will need for the live keys that they
//! delete or return, and how many bytes their range conditions will read.
//!
//! **Invariant:** a survey only fills a cache. It may be cut short, repeated or omitted without
//! changing any result.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::limits::{CONDITION_KEYS_MAX, DELETE_RANGE_KEYS_MAX};
use kontiki_types::reshape::Reshape;
use kontiki_types::txn::Step;
use kontiki_types::{Command, Condition, Descriptor, Fault, KeyRange, Op, Version, key, pinned};

use super::{Machine, MachineReader};
use crate::engine::Engine;
use crate::mvcc::{Forward, Hints};
use crate::record::is_tombstone;

/// The maximum number of live keys pre-scanned in a range that an etcd transaction might read only
/// partly, or not at all. Without this limit, a branch that is not taken would cost as much as one
/// that is.
const UNCERTAIN_KEYS_MAX: usize = 4096;

/// The memory that applying a command needs for each key that it deletes or returns, in bytes,
/// apart from copies of the key. This was measured for an etcd range delete, which needs the most.
const KEPT_KEY_BYTES: usize = 640;
/// The number of in-memory copies of a deleted key: in its event, the history, the batch, the
/// engine's batch and the memtable.
const KEY_COPIES: usize = 5;

/// One step of a survey ends once it has passed records of this total size.
const STEP_BYTES_MAX: usize = 8 * 1024 * 1024;

/// How far a command reads into a range when it is applied, and what it keeps in memory.
#[derive(Clone, Copy, Debug, Default)]
struct Reach {
    /// The number of live keys after which the command stops reading.
    live_max: usize,
    /// The number of live keys that the command keeps in memory, because it deletes or returns
    /// them.
    kept_max: usize,
    keeps_values: bool,
    /// The number of conditions on the range. With any, the live keys also count towards
    /// [`Survey::condition_keys`].
    conditions: usize,
}

impl Reach {
    fn reading(live_max: usize) -> Self {
        Self { live_max, ..Self::default() }
    }
}

/// A pre-scan for tombstones in the ranges that some commands will read. It holds the parts of
/// those ranges that remain to be scanned.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The remaining ranges, as (start, end, version). The command stops reading at the first key
    /// that has changed since that version.
    ranges: BTreeMap<(Bytes, Bytes, Version), Reach>,
    /// The number of live keys that the remaining range conditions may cover together.
    condition_keys: usize,
    kept_keys: usize,
    kept_bytes: usize,
    condition_bytes: usize,
}

impl Survey {
    /// Returns the pre-scan of the ranges that a step will read in this partition, or `None` if the
    /// step reads no range.
    pub fn of<B: AsRef<[u8]>>(descriptor: &Descriptor, step: &Step<B>) -> Option<Self> {
        let mut survey = Self::default();
        survey.add_step(descriptor, step);
        (!survey.ranges.is_empty()).then_some(survey)
    }

    /// Returns whether all ranges have been pre-scanned.
    pub fn is_over(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the number of keys found so far that the commands will delete or return. For an etcd
    /// transaction with conditions, this counts both branches, but only the first keys of each
    /// range.
    pub fn kept_keys(&self) -> usize {
        self.kept_keys
    }

    /// Returns an estimate of the memory needed for the keys that the commands will delete or
    /// return, in bytes.
    pub fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    /// Returns the size of the records found so far that range conditions will read, counted once
    /// for each condition.
    pub fn condition_bytes(&self) -> usize {
        self.condition_bytes
    }

    pub(super) fn of_commands<'c, 'e: 'c>(
        descriptor: &Descriptor,
        commands: impl Iterator<Item = &'c Command<&'e [u8]>>,
    ) -> Option<Self> {
        let mut survey = Self::default();
        for command in commands {
            match command {
                Command::Writes { writes, .. } => writes
                    .iter()
                    .for_each(|write| survey.add_reads(write.conditions.iter(), write.ops.iter())),
                Command::Reshape(reshape) => survey.add_reshape(descriptor, reshape),
                other => other.steps().iter().for_each(|step| survey.add_step(descriptor, step)),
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
            Step::Txn(_, step) => {
                // A read barrier locks its ranges without reading them.
                if let Some(part) = step.part().filter(|part| !part.is_read_barrier()) {
                    self.add_reads(part.conditions(), part.ops());
                }
            }
            Step::Ends(..) => {}
            Step::Pinned(step) if descriptor.is_pinned() => {
                self.add_pinned(descriptor, &step.change)
            }
            Step::Pinned(_) => {}
        }
    }

    fn add_reads<'a, B: AsRef<[u8]> + 'a>(
        &mut self,
        conditions: impl Iterator<Item = &'a Condition<B>>,
        ops: impl Iterator<Item = &'a Op<B>>,
    ) {
        let mut has_range = false;
        for condition in conditions {
            // Skip conditions on a single key. A transaction has one for each key that it has read,
            // and such conditions are not worth copying into the pre-scan.
            if let Condition::Unchanged { start, end, since } = condition
                && end.as_ref().strip_suffix(&[0]) != Some(start.as_ref())
            {
                self.add(
                    condition.span(),
                    *since,
                    Reach { conditions: 1, ..Reach::reading(CONDITION_KEYS_MAX) },
                );
                has_range = true;
            }
        }
        self.condition_keys =
            self.condition_keys.saturating_add(if has_range { CONDITION_KEYS_MAX } else { 0 });

        let reach =
            Reach { kept_max: DELETE_RANGE_KEYS_MAX, ..Reach::reading(DELETE_RANGE_KEYS_MAX) };
        ops.filter(|op| matches!(op, Op::DeleteRange { .. }))
            .for_each(|op| self.add(op.span(), Version::MAX, reach));
    }

    fn add_pinned(&mut self, descriptor: &Descriptor, change: &pinned::Change) {
        // The comparisons of an etcd transaction may cover any number of keys.
        self.condition_keys = usize::MAX;

        let namespace = key::namespace_of(&descriptor.range.start);
        let mut add = |range: &KeyRange, reach| {
            if !range.is_one_key() {
                self.add(
                    KeyRange::in_namespace(namespace, &range.start, &range.end),
                    Version::MAX,
                    reach,
                );
            }
        };

        match change {
            pinned::Change::Import(pinned::Import::Copy { range, .. }) => {
                add(range, Reach::reading(usize::MAX))
            }
            pinned::Change::Txn(txn) => {
                // One comparison reads the namespace at most once. Several could multiply that,
                // so their ranges are weighed to the end.
                let ranges = txn.compares().filter(|compare| !compare.range.is_one_key()).count();
                let keys_max = if ranges > 1 { usize::MAX } else { UNCERTAIN_KEYS_MAX };
                let compared = Reach { conditions: 1, ..Reach::reading(keys_max) };

                for (at, block) in txn.blocks.iter().enumerate() {
                    block.compares.iter().for_each(|compare| add(&compare.range, compared));
                    let is_unconditional = block.compares.is_empty();
                    let live_max =
                        if at == 0 && is_unconditional { usize::MAX } else { UNCERTAIN_KEYS_MAX };
                    for op in block
                        .success
                        .iter()
                        .chain(block.failure.iter().filter(|_| !is_unconditional))
                    {
                        match op {
                            pinned::Op::Range(asked) => {
                                let limit =
                                    usize::try_from(asked.limit).ok().filter(|limit| *limit > 0);
                                // The pre-scan sees only the newest records and applies no filters,
                                // so it can predict the result only of a plain read.
                                let is_plain = asked.revision <= 0
                                    && [asked.modified, asked.created] == [(0, 0); 2];
                                let kept_max = if asked.count_only || !is_plain {
                                    0
                                } else {
                                    limit.unwrap_or(usize::MAX)
                                };
                                add(
                                    &asked.range,
                                    Reach {
                                        kept_max,
                                        keeps_values: !asked.keys_only,
                                        ..Reach::reading(live_max)
                                    },
                                );
                            }
                            pinned::Op::Delete(delete) => {
                                let keeps_values = delete.with_previous;
                                add(
                                    &delete.range,
                                    Reach {
                                        kept_max: usize::MAX,
                                        keeps_values,
                                        ..Reach::reading(live_max)
                                    },
                                );
                            }
                            pinned::Op::Put(_) | pinned::Op::Block(_) => {}
                        }
                    }
                }
            }
            _ => {}
        }
    }

    /// Adds a range. If it was added before, the key limits are summed, because a repeated range
    /// delete continues where the previous one stopped.
    fn add(&mut self, range: KeyRange, since: Version, reach: Reach) {
        if !range.is_empty() && !range.is_one_key() {
            let known = self.ranges.entry((range.start, range.end, since)).or_default();
            known.live_max = known.live_max.saturating_add(reach.live_max);
            known.kept_max = known.kept_max.saturating_add(reach.kept_max);
            known.keeps_values |= reach.keeps_values;
            known.conditions += reach.conditions;
        }
    }

    /// Scans at most `keys_left` more keys, and returns whether the pre-scan is complete.
    fn advance(
        &mut self,
        engine: &dyn Engine,
        own: &KeyRange,
        hints: &Hints,
        mut keys_left: usize,
    ) -> Result<bool, Fault> {
        let mut passed_bytes = 0;
        while let Some(((start, end, since), mut left)) = self.ranges.pop_first() {
            let range = KeyRange { start, end };
            // Skip a range that extends outside this partition. That can happen because the
            // commands have not been validated yet, and the partition may have been split.
            if !own.contains_range(&range) {
                continue;
            }

            let mut keys = Forward::skipping(engine, Some(hints), &range, Version::MAX, since)?;
            let mut goes_on = true;
            while goes_on && keys_left > 0 && passed_bytes < STEP_BYTES_MAX {
                keys_left -= 1;
                let mut stops = false;
                let is_there = keys.pass(|cursor, part, version| {
                    let is_live = !is_tombstone(cursor.value());
                    passed_bytes += cursor.value().len();
                    self.condition_bytes += left.conditions * cursor.value().len();

                    let is_condition = left.conditions > 0;
                    let is_at_limit =
                        left.live_max == 0 || (is_condition && self.condition_keys == 0);
                    stops = version > since || (is_live && is_at_limit);
                    self.condition_keys =
                        self.condition_keys.saturating_sub(usize::from(is_live && is_condition));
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
    /// Continues a pre-scan for tombstones by at most `keys_max` keys. Returns whether the pre-scan
    /// has finished. Blocks.
    pub fn survey(&mut self, survey: &mut Survey, keys_max: usize) -> bool {
        let state = &self.state;
        // A fault ends the pre-scan. If the fault affects data that the commands read, it is
        // reported when they are applied.
        let is_over = self.fault.is_some()
            || state.seal.is_some()
            || survey
                .advance(
                    &*self.engine,
                    &state.descriptor.range,
                    &self.published.hints,
                    keys_max.max(1),
                )
                .unwrap_or(true);
        if is_over {
            survey.ranges.clear();
        }
        is_over
    }
}

impl MachineReader {
    /// Returns the finished pre-scan if it visits at most `keys_max` keys, and does not need the
    /// disk. Does not block.
    pub fn survey_if_short(&self, survey: &Survey, keys_max: usize) -> Option<Survey> {
        let own = &self.descriptor().range;
        let mut survey = survey.clone();
        let is_over = self
            .in_cache(|engine| Ok(survey.advance(engine, own, &self.published.hints, keys_max)?))?
            .ok()?;
        is_over.then_some(survey)
    }
}

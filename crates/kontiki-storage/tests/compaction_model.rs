//! Runs the same writes, replacements, views, horizons, compactions and crashes on both engines,
//! and compares them with a plain model that drops nothing. A replacement brings another history,
//! whose versions have nothing to do with the replaced ones.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_storage::engine::{Batch, Cursor, Engine, View};
use kontiki_storage::{mvcc, schema};
use kontiki_types::{KeyRange, NamespaceId, Version, key};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::common::{BOTH, EngineFixture, On};

const RANGES: u8 = 2;
const KEYS_PER_RANGE: u8 = 3;
const KEYS: u8 = RANGES * KEYS_PER_RANGE;

/// A key within its range, and whether it is put or deleted.
type Change = (u8, bool);

#[derive(Clone, Debug)]
enum Step {
    Write {
        range: u8,
        changes: Vec<Change>,
    },
    /// Raises the horizon to this many versions below the newest.
    Horizon {
        range: u8,
        lag: u64,
    },
    /// Installs a history that begins at version 1. An empty one is the removal of a replica.
    Replace {
        range: u8,
        changes: Vec<Change>,
        lag: u64,
    },
    OpenView,
    CloseOldestView,
    Compact(Range<u8>),
    Crash,
}

fn any_step() -> impl Strategy<Value = Step> {
    let changes =
        |count| prop::collection::vec((0..KEYS_PER_RANGE, prop::bool::weighted(0.8)), count);
    prop_oneof![
        4 => (0..RANGES, changes(1..6)).prop_map(|(range, changes)| Step::Write { range, changes }),
        3 => (0..RANGES, 0..3u64).prop_map(|(range, lag)| Step::Horizon { range, lag }),
        3 => (0..RANGES, changes(0..10), 0..3u64).prop_map(
            |(range, changes, lag)| Step::Replace { range, changes, lag }
        ),
        1 => Just(Step::OpenView),
        1 => Just(Step::CloseOldestView),
        2 => Just(Step::Compact(0..KEYS)),
        1 => (0..KEYS, 1..KEYS).prop_map(|(from, count)| Step::Compact(from..from + count)),
        1 => Just(Step::Crash),
    ]
}

fn user_key(number: u8) -> Bytes {
    key::internal(NamespaceId::DEFAULT, &[b'a' + number])
}

fn bounds(keys: &Range<u8>) -> (Vec<u8>, Vec<u8>) {
    schema::data(&KeyRange::new(user_key(keys.start), user_key(keys.end)))
}

fn keys_of(range: u8) -> Range<u8> {
    range * KEYS_PER_RANGE..(range + 1) * KEYS_PER_RANGE
}

fn record_key(number: u8, version: u64) -> Vec<u8> {
    schema::Key::Data { key: user_key(number), version: Version(version) }.encode()
}

/// Encodes a put of a value, or a delete.
fn record(value: Option<&[u8]>) -> Vec<u8> {
    let mut record = Vec::new();
    match value {
        Some(value) => mvcc::put_into(value, &mut record),
        None => mvcc::delete_into(&mut record),
    }
    record
}

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns the record that a read of a key at a version finds, unless it is a delete.
fn read(records: &Records, number: u8, version: u64) -> Option<&Vec<u8>> {
    let newest = records.range(record_key(number, version)..=record_key(number, 0)).next();
    newest.map(|(_, found)| found).filter(|found| **found != record(None))
}

fn all_records(mut cursor: Box<dyn Cursor + '_>) -> Records {
    let mut records = Records::new();
    cursor.seek(b"\x10").expect("seeks");
    while cursor.valid() {
        records.insert(cursor.key().to_vec(), cursor.value().to_vec());
        cursor.next().expect("moves");
    }
    records
}

/// All that was ever written to a range since it was last replaced.
#[derive(Clone, Default)]
struct History {
    records: Records,
    clock: u64,
    horizon: u64,
}

impl History {
    /// Gives each change the next version, and returns their records. `step` makes the values
    /// unique.
    fn extend(&mut self, range: u8, changes: &[Change], step: usize) -> Records {
        let mut added = Records::new();
        for (offset, is_put) in changes {
            self.clock += 1;
            let value = format!("step {step}, version {}", self.clock);
            added.insert(
                record_key(keys_of(range).start + offset, self.clock),
                record(is_put.then_some(value.as_bytes())),
            );
        }
        self.records.extend(added.clone());
        added
    }

    fn announce(&self, engine: &dyn Engine, range: u8) {
        let (from, to) = bounds(&keys_of(range));
        engine.horizons().announce(&from, &to, Version(self.horizon));
    }
}

type Model = [History; RANGES as usize];

/// Checks every read that the horizons allow.
fn check_reads(model: &Model, found: &Records, place: &str) -> Result<(), TestCaseError> {
    for (range, history) in (0..).zip(model) {
        for (number, version) in keys_of(range)
            .flat_map(|number| (history.horizon..=history.clock).map(move |at| (number, at)))
        {
            let [found, expected] =
                [found, &history.records].map(|records| read(records, number, version));
            prop_assert_eq!(found, expected, "key {} at version {}, {}", number, version, place);
        }
    }
    Ok(())
}

/// Returns the records that some allowed read needs.
fn needed(model: &Model) -> Records {
    let mut needed = Records::new();
    for (range, history) in (0..).zip(model) {
        for number in keys_of(range) {
            let at_horizon = record_key(number, history.horizon);
            let newer = history.records.range(record_key(number, u64::MAX)..at_horizon.clone());
            let oldest = history.records.range(at_horizon..=record_key(number, 0)).next();
            let oldest = oldest.filter(|(_, found)| **found != record(None));
            needed.extend(newer.chain(oldest).map(|(key, value)| (key.clone(), value.clone())));
        }
    }
    needed
}

struct Run {
    fixture: EngineFixture,
    model: Model,
    /// The open views, each with the model of its time.
    views: Vec<(Arc<dyn View>, Model)>,
}

impl Run {
    fn step(&mut self, number: usize, step: &Step) {
        let engine = self.fixture.engine();
        match step {
            Step::Write { range, changes } => {
                let mut batch = Batch::new();
                let added = self.model[usize::from(*range)].extend(*range, changes, number);
                added.iter().for_each(|(key, record)| batch.put(key, record));
                engine.write(&batch).expect("writes");
            }
            Step::Horizon { range, lag } => {
                let history = &mut self.model[usize::from(*range)];
                history.horizon = history.horizon.max(history.clock.saturating_sub(*lag));
                history.announce(&*engine, *range);
            }
            Step::Replace { range, changes, lag } => {
                let mut history = History::default();
                let (from, to) = bounds(&keys_of(*range));
                let mut stage = engine.stage().expect("stages");
                stage.replace(&from, &to).expect("begins");
                history
                    .extend(*range, changes, number)
                    .iter()
                    .for_each(|(key, record)| stage.put(key, record).expect("puts"));

                engine.horizons().forget(&from, &to);
                stage.install().expect("installs");
                history.horizon = history.clock.saturating_sub(*lag);
                history.announce(&*engine, *range);
                self.model[usize::from(*range)] = history;
            }
            Step::OpenView => self.views.push((engine.view(), self.model.clone())),
            Step::CloseOldestView => drop(self.views.drain(..self.views.len().min(1))),
            Step::Compact(keys) => {
                let (from, to) = bounds(keys);
                engine.compact(&from, &to).expect("compacts");
            }
            Step::Crash => {
                // Lost writes are the subject of `crash`. This crash loses what the engine knows
                // only in memory.
                engine.flush().expect("flushes");
                drop(engine);
                self.views.clear();
                match &mut self.fixture {
                    EngineFixture::Memory(engine) => *engine = engine.reopened(),
                    rocks => rocks.crash(),
                }
                (0..)
                    .zip(&self.model)
                    .for_each(|(range, history)| history.announce(&*self.fixture.engine(), range));
            }
        }
    }

    fn records(&self) -> Records {
        all_records(self.fixture.engine().cursor(b"\x10", b"").expect("opens"))
    }
}

fn run(on: On, steps: &[Step]) -> Result<(), TestCaseError> {
    let mut run =
        Run { fixture: EngineFixture::new(on), model: Model::default(), views: Vec::new() };
    for (number, step) in steps.iter().enumerate() {
        run.step(number, step);
        check_reads(&run.model, &run.records(), &format!("on {on:?} after step {number}"))?;
        for (view, model) in &run.views {
            let records = all_records(view.cursor(b"\x10", b"").expect("opens"));
            check_reads(model, &records, &format!("in a view on {on:?} after step {number}"))?;
        }
    }

    run.views.clear();
    run.fixture.engine().compact(b"", b"").expect("compacts");
    prop_assert_eq!(
        run.records(),
        needed(&run.model),
        "without views, one compaction on {:?} leaves no garbage",
        on
    );
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn compactions_drop_all_garbage_and_nothing_else(
        steps in prop::collection::vec(any_step(), 1..30)
    ) {
        for on in BOTH {
            run(on, &steps)?;
        }
    }
}

/// The first key is overwritten in the first history, but not in the second.
#[test]
fn a_replaced_record_makes_no_live_one_obsolete() {
    let write = Step::Write { range: 0, changes: vec![(0, true), (0, true)] };
    let replace = Step::Replace { range: 0, changes: vec![(0, true), (1, true)], lag: 0 };
    let compact = Step::Compact(0..KEYS);
    let cases = [
        vec![write.clone(), replace.clone()],
        vec![write.clone(), replace.clone(), Step::Crash],
        vec![write, Step::OpenView, replace, compact, Step::CloseOldestView],
    ];
    let outcomes = BOTH.map(|on| cases.each_ref().map(|steps| run(on, steps).is_ok()));
    assert_eq!(outcomes, [[true; 3]; 2]);
}

/// The first key has a higher version in the second history than in the first.
#[test]
fn a_live_record_makes_none_obsolete_that_an_older_view_reads() {
    let steps = [
        Step::Replace { range: 0, changes: vec![(0, true), (1, true)], lag: 0 },
        Step::Compact(0..KEYS),
        Step::OpenView,
        Step::Replace { range: 0, changes: vec![(2, true), (0, true)], lag: 0 },
        Step::Compact(0..KEYS),
    ];
    for on in BOTH {
        run(on, &steps).expect("the view keeps its records");
    }
}

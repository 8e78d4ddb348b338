//! Tests the cost of deleted keys, uncached keys and counts, and that the optimisations for them
//! change no result.

use std::sync::atomic::{AtomicUsize, Ordering};

use kontiki_types::pinned::{self, Body, Change, OpReply, PinnedStep, Query};
use kontiki_types::read::Scan;
use kontiki_types::txn::{Step, StepReply};
use kontiki_types::{ClockKind, Command, Condition, KeyRange, NamespaceId, Op, Read};

use super::tests::{apply, descriptor, forget_hints, machine, put, user, write};
use super::*;
use crate::engine::rocks::tests::steps;
use crate::engine::{MemoryEngine, RocksEngine, RocksOptions};
use crate::mvcc::Prefetch;

const KEYS: u64 = 10_000;

pub(super) fn name(number: u64) -> Bytes {
    format!("k{number:05}").into()
}

pub(super) fn rocks() -> (tempfile::TempDir, Arc<RocksEngine>) {
    let folder = tempfile::tempdir().expect("a folder");
    let engine = RocksEngine::open(folder.path(), RocksOptions::default()).expect("opens");
    (folder, engine)
}

pub(super) fn delete_range(from: u64, to: u64) -> Op<Bytes> {
    Op::DeleteRange { start: user(name(from)), end: user(name(to)) }
}

pub(super) fn unchanged(from: u64, to: u64, since: Version) -> Condition<Bytes> {
    Condition::Unchanged { start: user(name(from)), end: user(name(to)), since }
}

pub(super) fn fill(machine: &mut Machine, keys: u64) {
    apply(machine, &[write(vec![], (0..keys).map(|number| put(name(number), "v")).collect())]);
}

pub(super) fn deletes(numbers: impl Iterator<Item = u64>) -> Command<Bytes> {
    write(vec![], numbers.map(|number| Op::Delete { key: user(name(number)) }).collect())
}

fn scan(machine: &Machine, reverse: bool) {
    let range = KeyRange::namespace(NamespaceId::DEFAULT);
    let scan = Scan { range, reverse, keys_only: true, rows_max: 10, bytes_max: 1000 };
    machine.reader().read(&Read::Scan(scan), None).expect("reads");
}

/// Raises the GC horizon to the clock, and compacts a range that was reported to have many
/// tombstones, as the node's background loop does. Returns whether there was such a range.
fn sweep(machine: &mut Machine) -> bool {
    let to = machine.reader().clock();
    apply(machine, &[Command::AdvanceHorizon { to }]);
    let Some(sweep) = machine.engine.horizons().due_sweep() else { return false };
    machine.engine.compact(&sweep.from, &sweep.to).expect("compacts");
    machine.engine.horizons().swept(&sweep);
    true
}

/// Raises the GC horizon to the clock. Then searches for ranges with many tombstones and compacts
/// them, until none is left. Returns the number of compactions.
fn probe_and_sweep(machine: &mut Machine) -> usize {
    let engine = machine.engine.clone();
    let mut sweeps = usize::from(sweep(machine));
    while engine.horizons().is_probe_due() {
        engine.horizons().probe(&*engine).expect("probes");
        sweeps += usize::from(sweep(machine));
    }
    sweeps
}

pub(super) fn pinned_machine(engine: Arc<dyn Engine>) -> Machine {
    Machine::create(engine, Descriptor { clock: ClockKind::Counter, ..descriptor(2) }, ReplicaId(1))
        .expect("creates")
}

pub(super) fn pinned_txn(ops: Vec<pinned::Op>) -> Command<Bytes> {
    pinned_block(pinned::Block { success: ops, ..pinned::Block::default() })
}

fn pinned_block(block: pinned::Block) -> Command<Bytes> {
    let change = Change::Txn(block.into());
    Command::Steps {
        stamp_ms: 0,
        after: Version::ZERO,
        steps: vec![Step::Pinned(Box::new(PinnedStep { request: None, change }))],
    }
}

fn pinned_put(number: u64) -> pinned::Op {
    let value = Some("v".into());
    let lease = Some(pinned::NO_LEASE);
    pinned::Op::Put(pinned::Put { key: name(number), value, lease, with_previous: false })
}

pub(super) fn pinned_delete(from: u64, to: u64) -> pinned::Op {
    pinned::Op::Delete(pinned::Delete {
        range: KeyRange::new(name(from), name(to)),
        with_previous: false,
    })
}

pub(super) fn pinned_range(from: u64, to: u64) -> pinned::Range {
    pinned::Range { range: KeyRange::new(name(from), name(to)), ..pinned::Range::default() }
}

pub(super) fn pinned_fill(machine: &mut Machine, keys: u64) {
    let puts = |first: u64| pinned_txn((first..keys.min(first + 100)).map(pinned_put).collect());
    apply(machine, &(0..keys).step_by(100).map(puts).collect::<Vec<_>>());
}

fn pinned_compact(machine: &mut Machine) {
    let change = Change::Compact(crate::pinned::revision_of(machine.reader().clock()));
    let steps = vec![Step::Pinned(Box::new(PinnedStep { request: None, change }))];
    apply(machine, &[Command::Steps { stamp_ms: 0, after: Version::ZERO, steps }]);
}

pub(super) fn pinned_page(machine: &Machine, range: pinned::Range) -> pinned::Page {
    let answer =
        machine.reader().query(&Query::Read(pinned::Op::Range(range).into()), None).expect("reads");
    let Ok(Body::Txn(mut reply)) = answer.body else { panic!("{answer:?}") };
    let OpReply::Range(_, page) = reply.replies.remove(0) else { panic!("a page") };
    page
}

/// Returns a seeded generator of numbers below a given bound.
pub(super) fn dice(mut state: u64) -> impl FnMut(u64) -> u64 {
    move |below| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % below
    }
}

#[test]
fn a_range_delete_leaves_nothing_to_walk_over() {
    let (_folder, engine) = rocks();
    let mut machine = machine(&engine);
    fill(&mut machine, KEYS);
    let delete = [write(vec![], vec![delete_range(0, KEYS)])];
    (0..3).for_each(|_| drop(apply(&mut machine, &delete)));
    assert!(
        steps(|| drop(apply(&mut machine, &delete))) < 20,
        "an apply skips what it has emptied"
    );
    assert_eq!(engine.horizons().due_sweep(), None, "the deleted keys can still be read");
    assert!(sweep(&mut machine) && !sweep(&mut machine));
    assert!(steps(|| scan(&machine, true)) < 20);
}

#[test]
fn tombstones_that_a_reader_has_passed_are_swept() {
    for reverse in [false, true] {
        let (_folder, engine) = rocks();
        let mut machine = machine(&engine);
        fill(&mut machine, KEYS);
        apply(&mut machine, &[deletes(0..KEYS)]);
        assert!(!sweep(&mut machine), "no walk has paid for them yet");
        assert!(steps(|| scan(&machine, reverse)) >= KEYS);
        assert!(sweep(&mut machine));
        assert!(steps(|| scan(&machine, true)) < 20);
    }
}

#[test]
fn single_deletes_are_swept_without_a_reader() {
    let (_folder, engine) = rocks();
    let mut machine = machine(&engine);
    fill(&mut machine, KEYS);
    // Two distant ranges are emptied in turn, except for one key in a hundred.
    let doomed =
        (0..3000).filter(|number| number % 100 != 0).flat_map(|number| [number, number + 7000]);
    apply(&mut machine, &[deletes(doomed)]);
    assert!(!engine.horizons().is_probe_due(), "the deleted keys can still be read");
    assert_eq!(
        probe_and_sweep(&mut machine),
        2,
        "the live keys between the ranges are not rewritten"
    );
    for from in [0, 7000] {
        let conditional =
            [write(vec![unchanged(from, from + 3000, machine.reader().clock())], vec![])];
        let cost = steps(|| drop(apply(&mut machine, &conditional)));
        assert!(cost < 100, "{cost} steps for 30 keys");
    }
}

#[test]
fn scattered_deletes_and_keys_that_were_put_again_cause_no_sweep() {
    let mut machine = machine(&MemoryEngine::new());
    fill(&mut machine, 2 * KEYS);
    apply(&mut machine, &[deletes(0..2 * KEYS)]);
    fill(&mut machine, 2 * KEYS);
    apply(&mut machine, &[deletes((0..2 * KEYS).step_by(10))]);
    assert!(!sweep(&mut machine) && machine.engine.horizons().is_probe_due());
    assert_eq!(probe_and_sweep(&mut machine), 0);
}

#[test]
fn single_deletes_of_a_pinned_namespace_are_swept_after_a_compaction() {
    let (_folder, engine) = rocks();
    let mut machine = pinned_machine(engine);
    let keys = 3000;
    pinned_fill(&mut machine, keys);
    apply(
        &mut machine,
        &(0..keys)
            .map(|number| pinned_txn(vec![pinned_delete(number, number + 1)]))
            .collect::<Vec<_>>(),
    );
    assert_eq!(probe_and_sweep(&mut machine), 0, "only a compaction moves its horizon");
    pinned_compact(&mut machine);
    assert_eq!(probe_and_sweep(&mut machine), 1);
    assert!(steps(|| drop(apply(&mut machine, &[pinned_txn(vec![pinned_delete(0, keys)])]))) < 20);
}

#[test]
fn applies_walk_over_a_deleted_key_once() {
    let (_folder, engine) = rocks();
    let mut machine = machine(&engine);
    fill(&mut machine, KEYS);
    apply(&mut machine, &[deletes(0..KEYS)]);
    let conditional = [write(vec![unchanged(0, KEYS, machine.reader().clock())], vec![])];
    assert!(steps(|| drop(apply(&mut machine, &conditional))) >= KEYS);
    assert!(steps(|| drop(apply(&mut machine, &conditional))) < 20);
    apply(&mut machine, &[write(vec![], vec![put(name(5000), "back")])]);
    assert!(
        steps(|| drop(apply(&mut machine, &[write(vec![], vec![delete_range(0, KEYS)])]))) < 20
    );
}

#[test]
fn a_pinned_range_delete_is_skipped_and_swept_after_a_compaction() {
    let (_folder, engine) = rocks();
    let mut machine = pinned_machine(engine.clone());
    pinned_fill(&mut machine, KEYS);
    apply(&mut machine, &[pinned_txn(vec![pinned_put(KEYS + 1), pinned_delete(0, KEYS)])]);
    assert!(steps(|| drop(apply(&mut machine, &[pinned_txn(vec![pinned_delete(0, KEYS)])]))) < 20);
    assert!(!sweep(&mut machine), "only a compaction moves its horizon");
    pinned_compact(&mut machine);
    assert!(sweep(&mut machine));
    assert!(steps(|| assert_eq!(pinned_page(&machine, pinned_range(0, KEYS + 2)).count, 1)) < 20);
}

/// Applies commands as a node does. Returns their replies, and the most cursor steps that one call
/// took.
fn apply_bounded(
    machine: &mut Machine,
    commands: &[Command<Bytes>],
    keys_max: usize,
) -> (Vec<Reply>, u64) {
    let encoded: Vec<_> = commands.iter().map(encoding::encode).collect();
    let entry = |(index, command)| Entry {
        index,
        position: b"p",
        membership: None,
        command: Some(command),
    };
    let next = machine.applied_index() + 1;
    let mut most = 0;
    loop {
        let entries = (next..).zip(encoded.iter().map(Vec::as_slice)).map(entry).collect();
        let mut work = [(&mut *machine, entries)];
        let mut result = None;
        most = most.max(steps(|| result = Machine::apply_bounded(&mut work, keys_max).remove(0)));
        if let Some(result) = result {
            return (result.expect("applies").expect("is written").replies, most);
        }
    }
}

#[test]
fn no_step_of_an_apply_passes_many_tombstones() {
    let (_folder, engine) = rocks();
    let mut machine = machine(&engine);
    fill(&mut machine, 3 * KEYS);

    // This leaves more runs of deleted keys than `GAPS_MAX`.
    apply(&mut machine, &[deletes((0..3 * KEYS).filter(|number| number % 300 != 0))]);
    let now = machine.reader().clock();
    for command in [
        write(vec![unchanged(0, 3 * KEYS, now)], vec![]),
        write(vec![], vec![delete_range(0, 3 * KEYS)]),
    ] {
        forget_hints(&machine);
        let (replies, most) = apply_bounded(&mut machine, &[command], 500);
        assert!(
            matches!(&replies[0], Reply::Writes(outcomes) if outcomes[0].is_ok()),
            "{replies:?}"
        );
        assert!(most < 2000, "{most} steps");
    }

    // The first key that has changed since `stale` is the last of a long run of deleted keys.
    fill(&mut machine, KEYS);
    apply(&mut machine, &[deletes(0..KEYS - 1)]);
    let stale = machine.reader().clock();
    apply(&mut machine, &[deletes([KEYS - 1].into_iter())]);

    let since = |since| [write(vec![unchanged(0, KEYS, since)], vec![])];
    let now = machine.reader().clock();
    apply_bounded(&mut machine, &since(now), 500);

    let mut replies = Vec::new();
    let cost = steps(|| replies = apply(&mut machine, &since(stale)).replies);
    assert!(format!("{replies:?}").contains("k09999"), "{replies:?}");
    assert!(cost < 4 * 2100, "{cost} steps, and each key has four records");
}

#[test]
fn no_step_of_a_pinned_apply_passes_many_tombstones() {
    let (_folder, engine) = rocks();
    let mut machine = pinned_machine(engine);
    pinned_fill(&mut machine, KEYS);
    apply(&mut machine, &[pinned_txn(vec![pinned_delete(0, KEYS - 1)])]);
    forget_hints(&machine);
    let (_, most) = apply_bounded(&mut machine, &[pinned_txn(vec![pinned_delete(0, KEYS)])], 500);
    assert!(most < 2000, "{most} steps");
    assert_eq!(pinned_page(&machine, pinned_range(0, KEYS)).count, 0);
}

#[test]
fn a_pinned_transaction_pays_little_for_ranges_that_it_does_not_read() {
    let (_folder, engine) = rocks();
    let mut machine = pinned_machine(engine);
    let keys = 3 * KEYS;
    pinned_fill(&mut machine, keys);
    let exist = |to, relation| pinned::Compare {
        range: pinned_range(0, to).range,
        relation,
        target: pinned::Target::Version(0),
    };
    let put = vec![pinned_put(0)];
    let list = vec![pinned::Op::Range(pinned_range(0, keys))];
    for block in [
        pinned::Block {
            compares: vec![exist(1, pinned::Relation::Greater)],
            success: put.clone(),
            failure: list,
        },
        pinned::Block {
            compares: vec![exist(keys, pinned::Relation::Equal)],
            success: vec![],
            failure: put,
        },
    ] {
        let (_, most) = apply_bounded(&mut machine, &[pinned_block(block)], usize::MAX);
        assert!(most < KEYS, "{most} steps");
    }
}

#[test]
fn several_range_comparisons_are_weighed_to_their_ends() {
    let (_folder, engine) = rocks();
    let mut machine = pinned_machine(engine);
    pinned_fill(&mut machine, KEYS);

    let mut weigh = |keys| {
        let compare = pinned::Compare {
            range: pinned_range(0, keys).range,
            relation: pinned::Relation::Greater,
            target: pinned::Target::Version(0),
        };
        let command =
            pinned_block(pinned::Block { compares: vec![compare; 2], ..pinned::Block::default() });
        let mut survey =
            Survey::of(&machine.reader().descriptor(), &command.steps()[0]).expect("it has ranges");
        while !machine.survey(&mut survey, 1000) {}
        survey.condition_bytes()
    };
    let (half, whole) = (weigh(KEYS / 2), weigh(KEYS));
    assert!(whole > half * 19 / 10, "{whole} bytes, and {half} for half the keys");
}

#[test]
fn an_apply_stops_after_the_entry_that_fills_its_batch_and_surveys_once() {
    let (_folder, engine) = rocks();
    let mut machine = machine(&engine);
    fill(&mut machine, KEYS);
    machine.limit_batches(512 * 1024);
    let commands: Vec<_> =
        (0..10).map(|at| write(vec![], vec![delete_range(at * 1000, (at + 1) * 1000)])).collect();
    for (round, rest) in (0..10).step_by(2).map(|done| &commands[done..]).enumerate() {
        let before = machine.applied_index();
        let (replies, steps) = apply_bounded(&mut machine, rest, usize::MAX);
        assert_eq!((replies.len(), machine.applied_index()), (2, before + 2));
        assert!(round == 0 || steps < 2500, "{steps} steps in round {round}");
    }
    assert!(
        steps(|| drop(apply(&mut machine, &[write(vec![], vec![delete_range(0, KEYS)])]))) < 100,
        "keys are left"
    );
}

/// Compares the replies of two replicas. One pre-scans for tombstones, caches its ranges of deleted
/// keys, and is compacted now and then. The other clears that cache before each command.
fn compare_replicas(
    rounds: usize,
    make: impl Fn(Arc<MemoryEngine>) -> Machine,
    mut command: impl FnMut(Version) -> Command<Bytes>,
) {
    let mut skipping = make(MemoryEngine::new());
    let mut plain = make(MemoryEngine::new());
    for round in 0..rounds {
        let commands: Vec<_> = (0..=round % 3).map(|_| command(plain.reader().clock())).collect();
        for (at, reply) in
            apply_bounded(&mut skipping, &commands, 1 + round * 37 % 3000).0.into_iter().enumerate()
        {
            forget_hints(&plain);
            assert_eq!(
                reply,
                apply(&mut plain, &commands[at..=at]).replies[0],
                "round {round}: {:?}",
                commands[at]
            );
            let is_refused = |step: &StepReply| {
                !matches!(
                    step,
                    StepReply::Pinned(answer) if answer.body.is_ok()
                )
            };
            assert!(
                !matches!(&reply, Reply::Steps(steps) if steps.iter().any(is_refused)),
                "{reply:?}"
            );
        }
        if round % 50 == 0 {
            skipping.engine.compact(b"", b"").expect("compacts");
        }
    }
}

#[test]
fn gaps_change_no_reply() {
    compare_replicas_at_scale(600, 1);
}

#[test]
fn chains_of_gaps_change_no_reply() {
    compare_replicas_at_scale(150, 40);
}

fn compare_replicas_at_scale(rounds: usize, scale: u64) {
    let mut roll = dice(1);
    compare_replicas(
        rounds,
        |engine| machine(&engine),
        |clock| {
            let from = roll(200 * scale);
            let length = roll(120 * scale);
            let since = Version(clock.0.saturating_sub(roll(6)));
            match roll(40) {
                0 => Command::AdvanceHorizon { to: Version(clock.0.saturating_sub(8)) },
                1..=3 => write(
                    vec![],
                    (from..from + length).map(|number| put(name(number), "v")).collect(),
                ),
                4..=12 => write(vec![], vec![put(name(from), "v")]),
                13..=17 => deletes(from..from + length),
                18..=26 => write(
                    vec![],
                    vec![
                        put(name(roll(200 * scale)), "v"),
                        delete_range(from, from + length),
                        put(name(roll(200 * scale)), "v"),
                    ],
                ),
                _ => write(vec![unchanged(from, from + length, since)], vec![]),
            }
        },
    );
}

#[test]
fn gaps_change_no_reply_of_a_pinned_namespace() {
    let mut roll = dice(2);
    compare_replicas(
        600,
        |engine| pinned_machine(engine),
        |clock| {
            let from = roll(200);
            let length = roll(100) + 1;
            let revision = (crate::pinned::revision_of(clock) - roll(6).cast_signed()).max(0);
            pinned_txn(match roll(10) {
                0 => (from..from + length).map(pinned_put).collect(),
                1..=2 => vec![pinned_put(from)],
                3..=5 => {
                    vec![
                        pinned_put(from + length),
                        pinned_delete(from, from + length),
                        pinned::Op::Range(pinned_range(0, 300)),
                    ]
                }
                _ => vec![pinned::Op::Range(pinned::Range {
                    revision,
                    ..pinned_range(from, from + length)
                })],
            })
        },
    );
}

#[test]
fn only_an_apply_that_misses_the_cache_prefetches() {
    let (_folder, engine) = rocks();
    let mut machine = machine(&engine);
    let calls = Arc::new(AtomicUsize::new(0));
    let numbers = || (0..KEYS).step_by(250);

    let counted = calls.clone();
    let probed = engine.clone();
    machine.set_prefetcher(Arc::new(move |prefetch: &Arc<Prefetch>| {
        counted.fetch_add(1, Ordering::Relaxed);
        let is_cached = |number| {
            let key = Key::Data { key: user(name(number)), version: Version::MAX }.encode();
            probed.cached().is_some_and(|cached| cached.newest(&key).is_ok())
        };
        assert!(!numbers().any(is_cached) && prefetch.threads() == 5);
        prefetch.run();
        assert!(numbers().all(is_cached));
    }));

    let value = Bytes::from(vec![7; 100]);
    let puts =
        (0..KEYS).map(|number| Op::Put { key: user(name(number)), value: value.clone() }).collect();
    apply(&mut machine, &[write(vec![], puts)]);
    engine.flush().expect("flushes");
    apply(&mut machine, &[write(vec![], (1..100).map(|number| put(name(number), "v")).collect())]);
    assert_eq!(calls.load(Ordering::Relaxed), 0, "puts read nothing");

    let conditional = || {
        write(
            numbers()
                .take(20)
                .map(|number| Condition::Exists { key: user(name(number)) })
                .collect(),
            vec![],
        )
    };
    apply(&mut machine, &[conditional(), deletes(numbers().skip(20))]);
    assert_eq!(calls.load(Ordering::Relaxed), 1);

    apply(&mut machine, &[conditional()]);
    assert_eq!(calls.load(Ordering::Relaxed), 1, "the keys are cached");
}

#[test]
fn a_list_in_pages_and_a_poll_count_their_range_once_while_it_changes() {
    let (_folder, engine) = rocks();
    let mut machine = pinned_machine(engine);
    let keys = 2000;
    let mut roll = dice(3);
    pinned_fill(&mut machine, keys);
    let first = |from: &Bytes, limit| pinned::Range {
        range: KeyRange::new(from.clone(), "l"),
        limit,
        ..pinned::Range::default()
    };
    let mut from = name(0);
    for round in 0..15 {
        let count = pinned::Range { count_only: true, ..first(&name(0), 0) };
        for asked in [first(&name(0), 1), count, first(&from, 50)] {
            let mut page = pinned::Page::default();
            let cost = steps(|| page = pinned_page(&machine, asked.clone()));
            assert!(round == 0 || cost < 300, "{cost} steps for {asked:?}");
            assert_eq!(
                page.count,
                pinned_page(&machine, first(&asked.range.start, 0)).pairs.len() as u64
            );
            if asked.limit == 50 {
                from = [&page.pairs[49].key[..], &[0]].concat().into();
            }
        }
        let gone = roll(keys);
        apply(
            &mut machine,
            &[
                pinned_txn(vec![pinned_delete(gone, gone + 7)]),
                pinned_txn(vec![pinned_put(roll(2 * keys))]),
            ],
        );
    }
}

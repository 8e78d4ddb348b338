//! Tests that every kind of read pays for a run of deleted keys once, and that skipping such runs
//! changes no result.

use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_types::lease::Life;
use kontiki_types::pinned::{self, Field, Order, Query};
use kontiki_types::read::{Changes, ReadData, Scan};
use kontiki_types::watch::Filters;
use kontiki_types::{KeyRange, Op, Read};

use super::cost_tests::{
    delete_range, deletes, dice, fill, name, pinned_delete, pinned_fill, pinned_machine,
    pinned_page, pinned_range, pinned_txn, rocks, unchanged,
};
use super::tests::{Counting, apply, forget_hints, machine, put, user, write};
use super::*;
use crate::mvcc::{self, Between};

/// A number above those of all keys.
const END: u64 = 99_999;

fn keys(from: u64, to: u64) -> KeyRange {
    KeyRange::new(user(name(from)), user(name(to)))
}

/// Returns a scan of keys only, which the row cache does not keep.
fn scan(range: KeyRange, reverse: bool) -> Scan {
    Scan { range, reverse, keys_only: true, rows_max: 1000, bytes_max: 1 << 20 }
}

fn changes(range: KeyRange, after: Version) -> Changes {
    Changes { range, after, rows_max: 1000, bytes_max: 1 << 20 }
}

fn read(machine: &Machine, read: Read, at: Option<Version>) {
    machine.reader().read(&read, at).expect("reads");
}

fn query(machine: &Machine, query: Query) {
    machine.reader().query(&query, None).expect("reads").body.expect("is accepted");
}

fn watched(machine: &Machine, after: Version) -> Between {
    Between {
        range: keys(0, END),
        after,
        upto: machine.reader().closed(),
        filters: Filters::default(),
    }
}

/// A read, which is given a version that is above the deletions and below the clock.
type Reading = fn(&mut Machine, Version);

const READS: &[(&str, Reading)] = &[
    ("scan", |machine, _| {
        read(machine, Read::Scan(Scan { keys_only: false, ..scan(keys(0, END), false) }), None)
    }),
    ("scan of keys", |machine, _| read(machine, Read::Scan(scan(keys(0, END), false)), None)),
    ("first key", |machine, _| {
        read(machine, Read::Scan(Scan { rows_max: 1, ..scan(keys(1, END), false) }), None)
    }),
    ("reverse scan", |machine, _| read(machine, Read::Scan(scan(keys(0, END), true)), None)),
    ("scan at a version", |machine, old| {
        read(machine, Read::Scan(scan(keys(0, END), false)), Some(old))
    }),
    ("changes, validation", |machine, old| {
        read(machine, Read::Changes(changes(keys(0, END), old)), None)
    }),
    ("TTLs for a backup", |machine, old| {
        drop(machine.reader().lifetimes(&keys(0, END), old, 0).expect("reads"))
    }),
    ("watch from history", |machine, old| {
        drop(machine.reader().events(&watched(machine, old)).expect("reads"))
    }),
    ("ordered watch from history", |machine, old| {
        let backlog = mvcc::BacklogBudget::new(1 << 20).backlog(keys(0, END));
        machine.reader().events_with(&watched(machine, old), Some(&backlog)).expect("reads");
    }),
    ("range condition", |machine, old| {
        drop(apply(machine, &[write(vec![unchanged(0, END, old)], vec![])]))
    }),
    ("range delete", |machine, _| {
        drop(apply(machine, &[write(vec![], vec![delete_range(0, END)])]))
    }),
    ("etcd range", |machine, _| drop(pinned_page(machine, pinned_range(0, END)))),
    ("etcd first key", |machine, _| {
        drop(pinned_page(machine, pinned::Range { limit: 1, ..pinned_range(1, END) }))
    }),
    ("etcd count", |machine, _| {
        drop(pinned_page(machine, pinned::Range { count_only: true, ..pinned_range(0, END) }))
    }),
    ("etcd sorted range", |machine, _| {
        pinned_page(
            machine,
            pinned::Range { sort: (Field::Created, Order::Descending), ..pinned_range(0, END) },
        );
    }),
    ("etcd range at a revision", |machine, old| {
        pinned_page(
            machine,
            pinned::Range { revision: old.0.cast_signed(), ..pinned_range(0, END) },
        );
    }),
    ("etcd comparison", |machine, _| {
        let range = pinned_range(0, END).range;
        let compare = pinned::Compare {
            range,
            relation: pinned::Relation::Greater,
            target: pinned::Target::Version(0),
        };
        query(
            machine,
            Query::Read(
                pinned::Block { compares: vec![compare], ..pinned::Block::default() }.into(),
            ),
        );
    }),
    ("etcd hash", |machine, _| query(machine, Query::Hash(0))),
    ("etcd range delete", |machine, _| {
        drop(apply(machine, &[pinned_txn(vec![pinned_delete(0, END)])]))
    }),
];

/// Returns the records that each of `READS` examines the first and the second time, with deleted
/// keys between two live ones.
fn records_examined(deleted: u64) -> Vec<[u64; 2]> {
    let engines = [(); 2].map(|()| Arc::new(Counting::default()));
    let mut native = machine(&engines[0]);
    fill(&mut native, deleted + 2);
    apply(&mut native, &[deletes(1..=deleted)]);
    let mut etcd = pinned_machine(engines[1].clone());
    pinned_fill(&mut etcd, deleted + 3);
    apply(&mut etcd, &[pinned_txn(vec![pinned_delete(1, deleted + 1)])]);

    let versions = [&native, &etcd].map(|machine| machine.state.clock);
    apply(
        &mut native,
        &[write(
            vec![],
            vec![Op::PutFor { key: user("z"), value: Bytes::new(), life: Life::Ms(1000).into() }],
        )],
    );
    apply(&mut native, &[write(vec![], vec![put("y", "v")])]);
    apply(&mut etcd, &[pinned_txn(vec![pinned_delete(deleted + 2, deleted + 3)])]);

    let mut machines = [native, etcd];
    let measure = |(kind, reading): &(&str, Reading)| {
        let at = usize::from(kind.starts_with("etcd"));
        let machine = &mut machines[at];
        forget_hints(machine);
        machine.published.replace(&machine.state);
        [(); 2].map(|()| engines[at].examined(|| reading(machine, versions[at])))
    };
    READS.iter().map(measure).collect()
}

#[test]
fn every_kind_of_read_pays_for_a_run_of_deleted_keys_once() {
    const N: u64 = 2500;
    let [without, few, many] = [0, N, 10 * N].map(records_examined);
    for (at, (kind, _)) in READS.iter().enumerate() {
        println!("{kind:25} none: {:?}, N: {:?}, 10 N: {:?}", without[at], few[at], many[at]);
        for (deleted, [first, second]) in [(N, few[at]), (10 * N, many[at])] {
            assert!(
                (2 * deleted..2 * deleted + 10).contains(&first),
                "{kind}: {first} records for {deleted} keys"
            );
            assert!(second <= 3 * without[at][1], "{kind}: {second} records the second time");
        }
        assert_eq!(few[at][1], many[at][1], "{kind}");
    }
}

#[test]
fn short_runs_between_live_keys_cost_at_most_three_times_as_much() {
    const LIVE: u64 = 50;
    let second_reads = |run: u64| {
        let engine = Arc::new(Counting::default());
        let mut machine = machine(&engine);
        fill(&mut machine, LIVE * (run + 1));
        apply(
            &mut machine,
            &[deletes((0..LIVE * (run + 1)).filter(|number| number % (run + 1) > 0))],
        );
        [false, true].map(|reverse| {
            forget_hints(&machine);
            let scan_all = || read(&machine, Read::Scan(scan(keys(0, END), reverse)), None);
            scan_all();
            engine.examined(scan_all)
        })
    };

    assert_eq!(second_reads(0), [1 + LIVE; 2]);
    assert_eq!(second_reads(1), [1 + 3 * LIVE; 2]);
    for run in 2..10 {
        assert_eq!(second_reads(run), [1 + 2 * LIVE; 2], "runs of {run}");
    }
}

#[test]
fn the_head_of_a_queue_stays_cheap_for_winners_and_losers() {
    let engine = Arc::new(Counting::default());
    let mut machine = machine(&engine);
    fill(&mut machine, 3000);
    let mut versions = Vec::new();
    for job in 0..3000 {
        versions.push(machine.state.clock);
        let take = |since| {
            write(vec![unchanged(0, job + 1, since)], vec![Op::Delete { key: user(name(job)) }])
        };
        let cost = engine.examined(|| {
            read(&machine, Read::Scan(Scan { rows_max: 1, ..scan(keys(0, END), false) }), None);
            apply(&mut machine, &[take(versions[job as usize])]);
            apply(&mut machine, &[take(versions[job.saturating_sub(4) as usize])]);
        });
        assert!(job < 20 || cost <= 24, "{cost} records for job {job}");
    }
}

/// Makes a random read at a recent version, and compares its result with that of a read that skips
/// nothing.
fn compare_read(reader: &MachineReader, engine: &dyn Engine, roll: &mut impl FnMut(u64) -> u64) {
    let at = Version(reader.clock().0.saturating_sub(roll(2) * roll(8)));
    let range = keys(roll(100), 100 + roll(150));
    let (asked, expected) = if roll(3) == 0 {
        let asked = changes(range, Version(at.0.saturating_sub(roll(8))));
        let (changes, resume) = mvcc::changes_with(engine, None, &asked, at).expect("reads");
        (Read::Changes(asked), ReadData::Changes { changes, resume })
    } else {
        let asked = scan(range, roll(2) == 0);
        let mvcc::Page { rows, resume, .. } =
            mvcc::page_with(engine, None, &asked, at).expect("reads");
        (Read::Scan(asked), ReadData::Page { rows, resume })
    };
    assert_eq!(reader.read(&asked, Some(at)).expect("reads").data, expected, "{asked:?} at {at}");
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the test needs real threads")]
fn readers_that_race_with_applies_miss_no_key() {
    let (_folder, engine) = rocks();
    let mut machine = machine(&engine);
    fill(&mut machine, 200);
    let reader = machine.reader();
    let reads = AtomicU64::new(0);

    let keep_reading = |seed| {
        let mut roll = dice(seed);
        while reads.fetch_add(1, Ordering::Relaxed) < 1500 {
            compare_read(&reader, &*engine, &mut roll);
        }
    };

    std::thread::scope(|scope| {
        let threads = [1, 2, 3].map(|seed| scope.spawn(move || keep_reading(seed)));

        let mut roll = dice(4);
        while !threads.iter().all(|thread| thread.is_finished()) {
            let from = roll(200);
            match roll(12) {
                0 => forget_hints(&machine),
                1..=2 => drop(apply(&mut machine, &[deletes(from.saturating_sub(50)..from + 50)])),
                3 => drop(apply(
                    &mut machine,
                    &[write(vec![], vec![delete_range(from / 2, END), put(name(from), "v")])],
                )),
                _ => drop(apply(&mut machine, &[write(vec![], vec![put(name(from), "v")])])),
            }
            compare_read(&reader, &*engine, &mut roll);
        }
    });
}

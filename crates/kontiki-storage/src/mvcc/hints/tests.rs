//! Tests the interleavings of a scan with an apply, and the size of the cache of gaps.

use kontiki_types::{NamespaceId, key};

use super::*;
use crate::mvcc::skipping::Skipping;

fn internal(number: u64) -> bytes::Bytes {
    key::internal(NamespaceId::DEFAULT, format!("{number:08}").as_bytes())
}

fn part(number: u64) -> Vec<u8> {
    schema::data_prefix_of(&internal(number))
}

fn hints(budget_bytes: usize) -> Hints {
    Hints::new(&KeyRange::all(), Version::ZERO, Arc::new(CacheBudget::new(budget_bytes)))
}

/// Returns an unfinished scan that has passed these deleted keys.
fn scan(hints: &Hints, numbers: impl IntoIterator<Item = u64>) -> Skipping<'_> {
    let mut scan = Skipping::begin(hints, Direction::Forward, Version::MAX);
    for number in numbers {
        scan.visit(&part(number), Some(Version(number + 1)));
    }
    scan
}

fn put(hints: &Hints, numbers: impl IntoIterator<Item = u64>) {
    let version = Version(1 << 40);
    let mut batch = Batch::new();
    for key in numbers.into_iter().map(internal) {
        batch.put_with(
            |out| schema::Key::Data { key, version }.encode_into(out),
            |out| record::put_into(b"", out),
        );
    }
    hints.follow(&batch, &[], version, || version);
}

fn exit(hints: &Hints, number: u64) -> Option<Vec<u8>> {
    hints
        .run_at(&part(number), Direction::Forward, Version::MAX, &mut Found::default())
        .map(|run| run.exit)
}

#[test]
fn a_key_that_is_put_during_a_scan_is_in_none_of_its_gaps() {
    for other_puts in [0, 1000] {
        let hints = hints(1 << 20);
        put(&hints, [20]);
        let running = scan(&hints, 0..100);
        put(&hints, [50]);
        put(&hints, 1000..1000 + other_puts);
        drop(running);
        assert_eq!(
            [0, 50, 51].map(|number| exit(&hints, number)),
            [Some(part(50)), None, Some(schema::past(&part(99)))]
        );
    }
}

#[test]
fn a_scan_adds_nothing_if_writes_may_have_escaped_the_journal() {
    let split =
        |hints: &Hints| hints.set_range(&KeyRange::new(internal(0), internal(50)), Version(1));
    let events: [&dyn Fn(&Hints); 4] = [
        &|hints| put(hints, 50..5000),
        &|hints| hints.reset(&KeyRange::all(), Version(1)),
        &split,
        &|hints| {
            split(hints);
            hints.set_range(&KeyRange::all(), Version(1));
        },
    ];
    for (case, event) in events.into_iter().enumerate() {
        let hints = hints(1 << 16);
        let running = scan(&hints, 0..100);
        event(&hints);
        drop(running);
        assert_eq!(exit(&hints, 60), None, "case {case}");
    }
}

#[test]
fn a_long_chain_gets_a_shortcut_that_puts_divide() {
    let hints = hints(1 << 20);
    drop(scan(&hints, 0..80_000));
    let running = scan(&hints, [0]);
    put(&hints, [9000]);
    drop(running);
    assert_eq!(hints.known.read().shortcuts.len(), 2);
    assert_eq!(exit(&hints, 0), Some(part(9000)));

    put(&hints, [5000]);
    assert_eq!(exit(&hints, 0), Some(part(5000)));
}

#[test]
fn a_run_that_grows_key_by_key_has_few_gaps() {
    let hints = hints(1 << 20);
    drop(scan(&hints, 0..10));
    (10..10_000).for_each(|number| drop(scan(&hints, [0, number])));
    assert_eq!(exit(&hints, 0), Some(schema::past(&part(9999))));
    let gaps = hints.known.read().gaps.len();
    assert!(gaps < 30, "{gaps} gaps");
}

#[test]
fn short_runs_give_way_when_memory_is_scarce() {
    let hints = hints(400_000);
    (0..1000).for_each(|run| drop(scan(&hints, run * 20..run * 20 + 10)));
    drop(scan(&hints, 50_000..50_300));
    assert!(hints.budget.gaps_exceed(49) && !hints.budget.gaps_exceed(51));

    put(&hints, [60_000]);
    assert_eq!(hints.known.read().gaps.len(), GAPS_MAX + 1);
    assert!(exit(&hints, 50_000).is_some());

    let budget = Arc::clone(&hints.budget);
    drop(hints);
    assert!(!budget.gaps_exceed(0));
}

#[test]
fn the_shortest_runs_leave_room_for_longer_ones() {
    let hints = hints(400_000);
    (0..1000).for_each(|run| drop(scan(&hints, run * 3..run * 3 + 2)));
    drop(scan(&hints, 5000..5008));
    put(&hints, [6000]);
    assert_eq!([0, 2997, 5000].map(|number| exit(&hints, number).is_some()), [true, false, true]);
}

#[test]
fn long_runs_stay_within_the_limit_and_the_longest_survives() {
    let hints = hints(80_000);
    drop(scan(&hints, 500_000..510_000));
    for run in 0..400 {
        drop(scan(&hints, run * 300..run * 300 + 256));
        assert!(!hints.budget.gaps_exceed(100), "after {run} runs");
    }
    assert_eq!(exit(&hints, 500_000), Some(schema::past(&part(509_999))));

    // Each of these puts divides a gap.
    put(&hints, (500_000..510_000).step_by(10));
    assert!(!hints.budget.gaps_exceed(100));
}

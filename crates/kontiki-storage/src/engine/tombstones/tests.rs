//! Tests which tombstones a sweep removes, when a range is reported, and when it becomes ready for
//! a sweep.

use std::sync::Arc;

use kontiki_types::{KeyRange, NamespaceId, key};

use super::*;
use crate::engine::MemoryEngine;
use crate::record;

const MANY: usize = SWEEP_TOMBSTONES_MIN;

fn record_key(user: &str, version: u64) -> Vec<u8> {
    schema::Key::Data {
        key: key::internal(NamespaceId::DEFAULT, user.as_bytes()),
        version: Version(version),
    }
    .encode()
}

/// Returns an engine with a durable GC horizon and these records, each given as (user key, version,
/// is a tombstone).
fn engine_with(horizon: u64, records: &[(&str, u64, bool)]) -> Arc<MemoryEngine> {
    let engine = MemoryEngine::new();
    let mut batch = Batch::new();
    for (user, version, is_tombstone) in records {
        let value = (!is_tombstone).then_some(&b"v"[..]);
        batch.put_with(
            |out| out.extend(record_key(user, *version)),
            |out| record::record_into(value, record::Flags::None, out),
        );
    }
    let (from, to) = schema::data(&KeyRange::namespace(NamespaceId::DEFAULT));
    engine.horizons().announce(&from, &to, Version(horizon));
    engine.write(&batch).and_then(|()| engine.flush()).expect("writes");
    engine
}

fn has(engine: &MemoryEngine, user: &str, version: u64) -> bool {
    engine.get(&record_key(user, version)).expect("reads").is_some()
}

#[test]
fn a_tombstone_goes_only_with_everything_that_it_hides() {
    let records = [
        ("b", 5, false),
        ("b", 4, true),
        ("b", 2, true),
        ("b", 1, false),
        ("c", 4, false),
        ("c", 3, true),
        ("d", 5, true),
    ];
    // The second range ends between two versions of a key.
    for to in [Vec::new(), record_key("b", 3)] {
        let engine = engine_with(4, &records);
        assert!(sweep(&*engine, b"", &to).expect("sweeps"));
        assert_eq!(
            records.map(|(user, version, _)| has(&engine, user, version)),
            [true, false, false, false, true, true, true]
        );
    }
    let engine = engine_with(4, &records);
    engine.horizons().forget(b"\x10", b"\x11");
    assert!(!sweep(&*engine, b"", b"").expect("sweeps"), "the range was given to other data");
}

#[test]
fn a_tombstone_that_hides_more_than_a_page_stays_until_the_rest_is_gone() {
    let newest = 2 * PAGE_RECORDS as u64;
    let records: Vec<_> = (1..=newest).map(|version| ("hot", version, version == newest)).collect();
    let engine = engine_with(newest, &records);
    engine.compact(b"", b"").expect("compacts");
    assert!(has(&engine, "hot", newest) && !has(&engine, "hot", 1));
    engine.compact(b"", b"").expect("compacts");
    assert_eq!(engine.stats().records_estimate, 0);
}

#[test]
fn a_range_is_due_for_its_oldest_tombstones_and_again_for_its_newest() {
    let ranges = TombstoneRanges::default();
    let due = |horizon| ranges.due(|_| Version(horizon));
    ranges.report(b"x", b"y", Version(1), MANY - 1);
    ranges.report(b"a", b"b", Version(5), MANY);
    ranges.report(b"b", b"c", Version(9), 1);
    assert_eq!(due(4), None);
    let first = due(6).expect("due");
    assert_eq!((&first.from[..], &first.to[..]), (&b"a"[..], &b"c"[..]));
    ranges.swept(&first);
    assert_eq!(due(8), None);
    ranges.swept(&due(9).expect("due again"));
    assert_eq!(due(100), None);
    (0..1000u32).for_each(|at| {
        ranges.report(&(2 * at).to_be_bytes(), &(2 * at + 1).to_be_bytes(), Version(1), MANY)
    });
    assert_eq!(ranges.0.lock().len(), SWEEP_RANGES_MAX);
}

#[test]
fn a_walk_reports_only_dense_tombstones() {
    let reported = |one_in: usize| {
        let engine = MemoryEngine::new();
        let mut tally = Tally::new(&*engine);
        (0..20 * MANY).for_each(|at| {
            tally.passed(&at.to_be_bytes(), at.is_multiple_of(one_in).then_some(Version(1)))
        });
        drop(tally);
        engine.horizons().tombstones().0.lock().len()
    };
    assert_eq!([1, 3, 10].map(reported), [1, 1, 0]);
}

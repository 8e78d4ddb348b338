//! Compares the estimate with the true size, on both engines and for each way in which data can be
//! written.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_types::{NamespaceId, key};

use super::*;
use crate::engine::{Batch, MemoryEngine, RocksEngine, RocksOptions};
use crate::mvcc;

/// The number of rows. At about 500 bytes each they total 12 MB, which is too much for the estimate
/// to read completely.
const ROWS: u64 = 24_000;

/// An engine, and the live bytes of each key in it.
struct Data {
    name: &'static str,
    engine: Arc<dyn Engine>,
    live: BTreeMap<Bytes, u64>,
    version: u64,
}

fn on_both_engines(story: impl Fn(&mut Data)) {
    let folder = tempfile::tempdir().expect("a folder");
    let rocks = RocksEngine::open(folder.path(), RocksOptions::default()).expect("opened");
    let engines: [(_, Arc<dyn Engine>); 2] = [("rocks", rocks), ("memory", MemoryEngine::new())];
    for (name, engine) in engines {
        story(&mut Data { name, engine, live: BTreeMap::new(), version: 0 });
    }
}

fn row(number: u64) -> Bytes {
    key::internal(NamespaceId::DEFAULT, format!("users/{number:08}").as_bytes())
}

/// All rows in an order that looks random.
fn shuffled() -> impl Iterator<Item = u64> {
    (0..ROWS).map(|at| at * 7919 % ROWS)
}

/// Returns a 480-byte value, of which `noisy` bytes are incompressible.
fn value(seed: u64, noisy: usize) -> Vec<u8> {
    let states = std::iter::successors(Some(seed), |state| {
        Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1))
    });
    let mut value: Vec<_> = states.skip(2).take(noisy).map(|state| (state >> 56) as u8).collect();
    value.resize(480, b' ');
    value
}

impl Data {
    fn write(&mut self, key: Bytes, value: Option<&[u8]>) {
        self.version += 1;
        let on_disk = schema::Key::Data { key: &key, version: Version(self.version) }.encode();
        let mut record = Vec::new();
        match value {
            Some(value) => mvcc::put_into(value, &mut record),
            None => mvcc::delete_into(&mut record),
        }
        let mut batch = Batch::new();
        batch.put(&on_disk, &record);
        self.engine.write(&batch).expect("written");
        self.live.insert(key, value.map_or(0, |_| (on_disk.len() + record.len()) as u64));
    }

    fn put(&mut self, rows: impl Iterator<Item = u64>, noisy: usize) {
        rows.for_each(|number| self.write(row(number), Some(&value(self.version, noisy))));
    }

    fn flush(&self) {
        self.engine.flush().expect("flushed");
    }

    fn size(&self, range: &KeyRange) -> Size {
        measure(self.engine.as_ref(), range, Precision::Quick, self.version, &|| false)
            .expect("estimated")
    }

    fn truth(&self, range: &KeyRange) -> u64 {
        self.live.iter().filter(|(key, _)| range.contains(key)).map(|(_, bytes)| bytes).sum()
    }

    /// Asserts that the size is within 10% of the truth, and that 42% to 58% of the bytes precede
    /// the middle key.
    #[track_caller]
    fn check(&self, range: &KeyRange) -> Size {
        let size = self.size(range);
        let truth = self.truth(range);
        assert!(
            size.live_bytes.abs_diff(truth) <= truth / 10,
            "{}: {size:?}, in truth {truth}",
            self.name
        );
        let left =
            self.truth(&KeyRange::new(range.start.clone(), size.middle.clone().expect("a middle")));
        assert!(
            (42..=58).contains(&(left * 100 / truth)),
            "{}: {left} of {truth} lie before the middle of {size:?}",
            self.name
        );
        size
    }
}

fn all() -> KeyRange {
    KeyRange::new(KeyRange::namespace(NamespaceId::DEFAULT).start, Bytes::new())
}

#[test]
fn a_small_range_is_exact_and_needs_two_keys_for_a_middle() {
    on_both_engines(|data| {
        assert_eq!(data.size(&all()), Size::default());
        data.put([7; 20].into_iter(), 0);
        assert_eq!(
            (data.size(&all()).live_bytes, data.size(&all()).middle),
            (data.truth(&all()), None)
        );
        data.flush();
        data.put(8..10, 0);
        data.write(row(9), None);
        assert_eq!(
            (data.size(&all()).live_bytes, data.size(&all()).middle),
            (data.truth(&all()), Some(row(8)))
        );
        data.put(0..1000, 480);
        assert_eq!(data.check(&all()).live_bytes, data.truth(&all()));
    });
}

#[test]
fn a_sequential_import_counts_with_its_unflushed_end() {
    on_both_engines(|data| {
        data.put(0..ROWS / 2, 480);
        data.flush();
        data.put(ROWS / 2..ROWS, 480);
        assert_eq!(data.check(&all()).end_written, Some(Version(ROWS - 7)));
    });
}

#[test]
fn a_random_import_is_right_on_both_sides_of_a_cut_through_all_tables() {
    on_both_engines(|data| {
        for quarter in 0..4 {
            data.flush();
            data.put(shuffled().skip(quarter * ROWS as usize / 4).take(ROWS as usize / 4), 480);
        }
        let middle = data.check(&all()).middle.expect("a middle");
        data.check(&KeyRange::new(all().start, middle.clone()));
        data.check(&KeyRange::new(middle, Bytes::new()));
    });
}

#[test]
fn compression_hides_nothing_also_where_it_differs_along_the_range() {
    on_both_engines(|data| {
        data.put(0..ROWS / 2, 100);
        data.put(ROWS / 2..ROWS, 480);
        data.flush();
        data.check(&all());
    });
}

#[test]
fn old_versions_and_deletions_do_not_count() {
    on_both_engines(|data| {
        for _ in 0..2 {
            data.put(0..ROWS, 480);
            data.flush();
        }
        data.put((0..ROWS).step_by(3), 480);
        data.check(&all());
        (0..ROWS / 2).for_each(|number| data.write(row(number), None));
        data.check(&all());
        (ROWS / 2..ROWS).for_each(|number| data.write(row(number), None));
        data.flush();
        assert_eq!((data.size(&all()).live_bytes, data.size(&all()).middle), (0, None));
    });
}

#[test]
fn the_versions_of_one_key_count_once() {
    on_both_engines(|data| {
        data.put(0..ROWS, 480);
        data.put(std::iter::repeat_n(ROWS / 3, ROWS as usize), 480);
        data.flush();
        data.check(&all());
    });
}

#[test]
fn a_large_range_in_tables_is_read_only_in_part() {
    on_both_engines(|data| {
        data.put(0..2 * ROWS, 480);
        data.flush();
        let size = data.check(&all());
        assert!(data.name == "memory" || size.effort_bytes < size.live_bytes / 3, "{size:?}");
    });
}

#[test]
fn a_quick_sample_replaces_a_thorough_size_only_if_it_clearly_differs() {
    let after = |is_misleading| {
        let thorough =
            Size { live_bytes: 100, verified_bytes: 100, is_misleading, ..Size::default() };
        let quick = |(live_bytes, doubt_bytes)| Size {
            live_bytes,
            doubt_bytes,
            precision: Precision::Quick,
            ..Size::default()
        };
        [(70, None), (70, Some(20)), (0, Some(0)), (130, Some(20)), (200, Some(20))]
            .map(|sample| quick(sample).after(&thorough).live_bytes)
    };
    assert_eq!(after(false), [70, 100, 0, 100, 200]);
    assert_eq!(after(true), [100, 100, 100, 100, 200]);
}

#[test]
fn a_quick_sample_is_confirmed_only_near_the_most_that_the_range_can_hold() {
    let counted = Size { live_bytes: 100, ..Size::default() }.confirmed_by(1000, None);
    let quick = |live_bytes| Size { live_bytes, precision: Precision::Quick, ..Size::default() };
    let is_confirmed =
        |size: Size, previous| size.confirmed_by(1100, previous).precision == Precision::Thorough;
    assert_eq!(
        [100, 174, 175, 225, 226].map(|bytes| is_confirmed(quick(bytes), Some(&counted))),
        [false, false, true, true, false]
    );
    assert!(!is_confirmed(quick(200), None));
    assert!(!is_confirmed(Size { doubt_bytes: Some(50), ..quick(200) }, Some(&counted)));

    // The errors of successive samples do not add up.
    let low = quick(175).confirmed_by(1100, Some(&counted));
    assert!(!is_confirmed(quick(170), Some(&low)));
}

#[test]
fn a_cancelled_count_stops_between_two_pages() {
    on_both_engines(|data| {
        data.put(0..ROWS, 0);
        let has_begun = std::cell::Cell::new(false);
        let counted =
            measure(data.engine.as_ref(), &all(), Precision::Exact, 0, &|| has_begun.replace(true));
        assert!(matches!(counted, Err(Fault::Io { .. })), "{counted:?}");
    });
}

#[test]
fn a_long_middle_key_is_shortened() {
    on_both_engines(|data| {
        (0..100).for_each(|number| {
            data.write([&row(number)[..], &[0; 4000]].concat().into(), Some(b"v"))
        });
        assert_eq!(data.check(&all()).middle.map(|middle| middle.len()), Some(MIDDLE_BYTES));
    });
}

#[test]
fn the_stored_middle_follows_old_versions_and_halves_shared_tables() {
    on_both_engines(|data| {
        data.put(0..2000, 480);
        assert_eq!(
            data.size(&all()).stored_middle,
            data.check(&all()).middle,
            "without old versions"
        );
        if data.name != "rocks" {
            return;
        }
        data.put(std::iter::repeat_n(100, 15_000), 480);
        data.flush();
        let size = data.size(&all());
        assert!(
            size.stored_bytes > 7_000_000 && size.middle.is_some() && size.stored_middle.is_none(),
            "{size:?}"
        );

        data.put([200, 100, 200, 200].into_iter().cycle().take(24_000), 480);
        data.flush();
        let size = data.size(&all());
        let middle = size.stored_middle.clone().expect("a middle");
        assert!(row(100) < middle && middle <= row(200), "{size:?}");
        for half in [KeyRange::new(all().start, middle.clone()), KeyRange::new(middle, all().end)] {
            let half = data.size(&half);
            assert!(
                half.stored_bytes < size.stored_bytes / 3 * 2 && half.stored_middle.is_none(),
                "{half:?} of {size:?}"
            );
        }
    });
}

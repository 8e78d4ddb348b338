//! Draws data as applications leave it, and compares sizes, split keys and reclaimed space on
//! RocksDB with the truth.
//!
//! `FIRST_SEED` and `SEEDS` choose other shapes, and `SHAPE_MIB` sets their size.
#![allow(clippy::disallowed_methods, reason = "a longer run takes its seeds from the environment")]

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_storage::engine::{Batch, Engine, Garbage, Part, RocksEngine, RocksOptions};
use kontiki_storage::size::{self, Precision, Size};
use kontiki_storage::{mvcc, schema};
use kontiki_types::{KeyRange, NamespaceId, Version, key};

const MIB: u64 = 1 << 20;
/// Writes about as many bytes as it is given.
type Shape = fn(&mut Store, u64);
const SHAPES: [(&str, Shape); 9] = [
    ("nested prefixes", nested_prefixes),
    ("mixed sizes", mixed_sizes),
    ("trimmed logs", trimmed_logs),
    ("queue", queue),
    ("hot keys", hot_keys),
    ("blank files", blank_files),
    ("deleted among blank", deleted_among_blank),
    ("deleted files", deleted_files),
    ("compressible", compressible),
];

/// An engine, and the live bytes of each key in it.
struct Store {
    engine: Arc<RocksEngine>,
    live: BTreeMap<Bytes, u64>,
    written_bytes: u64,
    /// The size that a node would have reported last.
    reported: Option<Size>,
    prefix: usize,
    version: u64,
    random: u64,
    /// Incompressible values are cut from this.
    noise: Vec<u8>,
    noise_used: usize,
    _folder: tempfile::TempDir,
}

impl Store {
    fn new(seed: u64) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let engine = RocksEngine::open(folder.path(), RocksOptions::default()).expect("opens");
        let mut store = Self {
            engine,
            live: BTreeMap::new(),
            written_bytes: 0,
            reported: None,
            prefix: 0,
            version: 0,
            random: seed,
            noise: Vec::new(),
            noise_used: 0,
            _folder: folder,
        };
        store.noise = (0..MIB / 8)
            .map(|_| store.below(u64::MAX).to_le_bytes())
            .collect::<Vec<_>>()
            .concat()
            .repeat(2);
        store
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.random ^ (self.random >> 32)) % bound
    }

    /// Puts a value of `noisy` incompressible bytes and `blank` zeros.
    fn put(&mut self, name: &str, noisy: u64, blank: u64) {
        let value =
            [&self.noise[self.noise_used..][..noisy as usize], &vec![0; blank as usize]].concat();
        self.noise_used = (self.noise_used + noisy as usize) % MIB as usize;
        self.write(name, Some(&value));
    }

    fn write(&mut self, name: &str, value: Option<&[u8]>) {
        self.version += 1;
        let key = key::internal(NamespaceId::DEFAULT, format!("{}/{name}", self.prefix).as_bytes());
        let on_disk = schema::Key::Data { key: &key, version: Version(self.version) }.encode();
        let mut record = Vec::new();
        match value {
            Some(value) => mvcc::put_into(value, &mut record),
            None => mvcc::delete_into(&mut record),
        }

        let mut batch = Batch::new();
        batch.put(&on_disk, &record);
        self.engine.write(&batch).expect("writes");
        self.written_bytes += batch.size_bytes() as u64;
        self.live.insert(key, value.map_or(0, |_| (on_disk.len() + record.len()) as u64));
    }

    fn maybe_flush(&mut self) {
        if self.below(3) > 0 {
            self.engine.flush().expect("flushes");
        }
    }

    /// Measures as a node does, and checks the result. Returns whether a quick measurement was
    /// enough.
    fn report(&mut self) -> bool {
        let mut size =
            self.measure(Precision::Quick).confirmed_by(self.written_bytes, self.reported.as_ref());
        let is_enough = size.precision > Precision::Quick;
        if !is_enough {
            size = self.measure(Precision::Thorough).confirmed_by(self.written_bytes, None);
        }

        let truth: u64 = self.live.values().sum();
        println!(
            "  reported: {} % of {truth} bytes, {:?}",
            (size.live_bytes + 1) * 100 / (truth + 1),
            size.precision
        );
        assert!(size.live_bytes.abs_diff(truth) <= truth / 5, "{size:?}, in truth {truth}");
        self.reported = Some(size);
        is_enough
    }

    fn measure(&mut self, precision: Precision) -> Size {
        let seed = self.below(u64::MAX);
        size::measure(&*self.engine, &all(), precision, seed, &|| false).expect("measures")
    }
}

fn all() -> KeyRange {
    KeyRange::namespace(NamespaceId::DEFAULT)
}

fn nested_prefixes(store: &mut Store, bytes: u64) {
    let users = 4 + store.below(60);
    for event in 0..bytes / 2000 {
        store.put(&format!("user/{}/event/{event}", event % users), 8, 300);
    }
    store.maybe_flush();
    let photo_bytes = 20_000 << store.below(5);
    for photo in 0..bytes / photo_bytes {
        store.put(&format!("user/{}/photo/{photo}", photo % users), photo_bytes, 0);
    }
}

fn mixed_sizes(store: &mut Store, bytes: u64) {
    for _ in 0..3 {
        store.maybe_flush();
        for _ in 0..bytes / 3 / 30_000 {
            let name = format!("{:x}", store.below(u64::MAX));
            let noisy = 1 << store.below(19);
            let blank = 1 << store.below(19);
            store.put(&name, noisy, blank);
        }
    }
}

/// Only the last 0.1 to 25 % of each log are live.
fn trimmed_logs(store: &mut Store, bytes: u64) {
    let logs = 1 + store.below(30);
    let entries = bytes / 2000;
    let name = |entry| format!("log/{}/{entry:09}", entry % logs);
    (0..entries).for_each(|entry| store.put(&name(entry), 2000, 0));
    store.maybe_flush();
    let kept = entries >> (2 + store.below(9));
    (0..entries - kept).for_each(|entry| store.write(&name(entry), None));
}

/// A few jobs are stuck among the finished ones.
fn queue(store: &mut Store, bytes: u64) {
    let stuck_one_in = 100 << store.below(5);
    for job in 0..bytes / 1500 {
        let name = format!("jobs/{job:012}");
        store.put(&name, 1500, 200);
        if store.below(stuck_one_in) > 0 {
            store.write(&name, None);
        }
    }
}

fn hot_keys(store: &mut Store, bytes: u64) {
    (0..2000).for_each(|row| store.put(&format!("row/{row}"), 100, 100));
    store.maybe_flush();
    let hot = 1 << store.below(7);
    let value_bytes = 2000 << store.below(8);
    (0..bytes / value_bytes)
        .for_each(|write| store.put(&format!("row/{}", write % hot * 31), value_bytes, 0));
}

/// A third of the live bytes takes 0.2 % of the space, in one place or scattered.
fn blank_files(store: &mut Store, bytes: u64) {
    let files = bytes / 4000;
    (0..files).for_each(|file| store.put(&format!("file/{file}"), 4000, 0));
    let places = if store.below(2) == 0 { 1 } else { files };
    for blank in 0..bytes / 2 / MIB {
        let name = format!("file/{}/{blank}", files / 2 + store.below(places));
        store.put(&name, 0, MIB);
    }
}

/// The garbage is a ninth of the bytes of each block, but takes nearly all of its space.
fn deleted_among_blank(store: &mut Store, bytes: u64) {
    for row in 0..bytes / 4000 {
        store.put(&format!("{row}/form"), 0, 8000);
        store.put(&format!("{row}/scan"), 1000, 0);
        store.write(&format!("{row}/scan"), None);
    }
}

/// Large deleted values lie behind or between small live ones.
fn deleted_files(store: &mut Store, bytes: u64) {
    for _ in 0..bytes / 3000 {
        let name = format!("{:x}", store.below(u64::MAX));
        store.put(&name, 1000, 0);
    }
    store.maybe_flush();
    let folder = if store.below(2) == 0 { "z/" } else { "" };
    let names: Vec<_> =
        (0..bytes / MIB).map(|_| format!("{folder}{:x}", store.below(u64::MAX))).collect();
    names.iter().for_each(|name| store.put(name, 700_000, 0));
    store.maybe_flush();
    names.iter().for_each(|name| store.write(name, None));
}

/// Compresses 50 times. With enough of it, even a thorough measurement is a sample.
fn compressible(store: &mut Store, bytes: u64) {
    for row in 0..bytes / 1500 {
        let blank = store.below(20_000);
        store.put(&format!("page/{row}"), 100, blank);
    }
}

fn check_sizes(store: &mut Store) {
    let truth: u64 = store.live.values().sum();
    let largest = store.live.values().copied().max().unwrap_or(0);
    assert_eq!(store.measure(Precision::Exact).live_bytes, truth);

    store.report();

    let thorough = store.measure(Precision::Thorough);
    let quick = store.measure(Precision::Quick);
    let percent = |size: &Size| (size.live_bytes + 1) * 100 / (truth + 1);
    for (asked, size) in [("thorough", &thorough), ("quick", &quick)] {
        println!(
            "  {asked}: {} % of {truth} bytes, {:?}, effort {} MiB",
            percent(size),
            size.precision,
            size.effort_bytes / MIB
        );
    }

    for size in [quick.after(&thorough), thorough] {
        assert!(size.live_bytes.abs_diff(truth) <= truth / 5, "{size:?}, in truth {truth}");
        let left: u64 = store
            .live
            .range(..size.middle.clone().unwrap_or_default())
            .map(|(_, bytes)| bytes)
            .sum();
        assert!(
            left.abs_diff(truth / 2) <= truth / 5 + largest,
            "{left} of {truth} lie before the middle of {size:?}"
        );
    }
}

/// Compares the garbage with what a compaction frees.
fn check_garbage(store: &mut Store) {
    let engine = store.engine.clone();
    let (from, to) = schema::data(&all());
    engine.horizons().announce(&from, &to, Version(store.version));
    engine.flush().expect("flushes");
    let part = Part { bytes: engine.table_bytes(&from, &to).expect("a size"), from, to };
    let mut estimate = || {
        Garbage::estimate(&*engine, &part, part.bytes / 4, store.below(u64::MAX)).expect("samples")
    };
    // A node samples a part in three rounds.
    let found = (0..3).map(|_| estimate().dead_bytes).max().unwrap_or(0);
    let counted = Garbage::count(&*engine, &part).expect("counts").dead_bytes;

    engine.compact(&part.from, &part.to).expect("compacts");
    // A node compacts once more if RocksDB has skipped tables.
    if estimate().dead_bytes >= part.bytes / 8 {
        engine.compact(&part.from, &part.to).expect("compacts");
    }
    let freed =
        part.bytes.saturating_sub(engine.table_bytes(&part.from, &part.to).expect("a size"));
    println!("  garbage: {found} estimated, {counted} counted, {freed} of {} freed", part.bytes);
    assert!(freed <= counted + part.bytes / 10, "the count is too low");
    assert!(
        found >= part.bytes / 4 || freed < part.bytes / 3,
        "the space would not have been reclaimed"
    );
    assert!(
        found < part.bytes / 4 || counted > part.bytes / 8,
        "the compaction would have been in vain"
    );
    assert!(estimate().dead_bytes < part.bytes / 8, "the part would be compacted in each round");
}

#[test]
fn a_thorough_measurement_of_much_even_data_is_a_sample() {
    let mut store = Store::new(0);
    compressible(&mut store, 100 * MIB);
    store.engine.flush().expect("flushes");

    let truth: u64 = store.live.values().sum();
    let size = store.measure(Precision::Thorough);
    assert!(
        size.live_bytes.abs_diff(truth) <= truth / 5 && size.effort_bytes < truth / 2,
        "{size:?}, in truth {truth}"
    );
}

#[test]
fn even_growth_needs_one_thorough_measurement_and_hidden_growth_another() {
    let mut store = Store::new(0);
    let grow = |round| {
        (0..2000).for_each(|file| store.put(&format!("file/{round}/{file}"), 4000, 0));
        store.engine.flush().expect("flushes");
        store.report()
    };
    assert_eq!([0, 1, 2, 3, 4].map(grow), [false, true, true, true, true]);

    (0..20).for_each(|blank| store.put(&format!("file/2/1000/{blank}"), 0, MIB));
    store.engine.flush().expect("flushes");
    assert!(!store.report());
}

#[test]
fn sizes_and_garbage_match_the_truth_for_drawn_shapes() {
    let setting = |name, default| {
        std::env::var(name).map_or(default, |text| text.parse::<u64>().expect("a number"))
    };
    let kinds = SHAPES.len() as u64;
    for seed in (setting("FIRST_SEED", 0)..).take(setting("SEEDS", 3 * kinds) as usize) {
        let mut store = Store::new(seed);
        // Each shape occurs alone, and beside one or two others.
        let shapes = [seed % kinds, store.below(kinds), store.below(kinds)];
        let count = 1 + seed / kinds % 3;
        for (prefix, shape) in shapes.into_iter().take(count as usize).enumerate() {
            let (name, write) = SHAPES[shape as usize];
            println!("seed {seed}: {name}");
            store.report();
            store.prefix = prefix;
            write(&mut store, setting("SHAPE_MIB", 24) * MIB / count);
        }

        check_sizes(&mut store);
        store.engine.flush().expect("flushes");
        check_sizes(&mut store);
        check_garbage(&mut store);
    }
}

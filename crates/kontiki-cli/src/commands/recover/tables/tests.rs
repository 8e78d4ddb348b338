//! Damages the files of a real database everywhere, and compares what is read with what RocksDB
//! returned before.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use kontiki_storage::engine::{Batch, Engine as _, RocksEngine, RocksOptions, View};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use tempfile::TempDir;
use twox_hash::XxHash3_64;

use super::block::Block;
use super::*;

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

const KEYS: u64 = 120;
/// A block of 8 KiB holds at most this many of the values.
const BLOCK_RECORDS_MAX: usize = 33;

fn key(number: u64) -> Vec<u8> {
    format!("key/{number:04}").into_bytes()
}

/// The first half of the keys has values that compress, and the second half has values that do not.
fn value(number: u64, round: u64) -> Vec<u8> {
    let word = |at: u64| {
        XxHash3_64::oneshot_with_seed(round, &[number, at].map(u64::to_le_bytes).concat())
            .to_le_bytes()
    };
    (0..32).flat_map(|at| word(if number < KEYS / 2 { at % 8 } else { at })).collect()
}

/// A step in the history of a database. The numbers are those of keys.
#[derive(Clone, Debug)]
enum Step {
    /// Flushes a table that overwrites every so many keys of a range, and deletes a fifth of those.
    Write(Range<u64>, usize),
    /// Ingests a table with a range tombstone and one record.
    Replace(Range<u64>),
    /// Takes a view, for which compactions keep the records that are deleted later.
    View,
    Compact,
}

/// An idle database, and its records.
struct Database {
    folder: TempDir,
    records: Records,
    _views: Vec<Arc<dyn View>>,
}

impl Database {
    /// Writes all keys, and then takes the steps.
    fn new(history: &[Step]) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let engine = RocksEngine::open(folder.path(), RocksOptions::default()).expect("opens");
        let mut batch = Batch::new();
        (0..KEYS).for_each(|number| batch.put(&key(number), &value(number, 1)));
        engine.write(&batch).and_then(|()| engine.flush()).expect("writes");

        let mut views = Vec::new();
        for (round, step) in (2..).zip(history.iter().cloned()) {
            match step {
                Step::Write(numbers, stride) => {
                    batch.clear();
                    numbers
                        .clone()
                        .step_by(stride)
                        .for_each(|number| batch.put(&key(number), &value(number, round)));
                    numbers.step_by(5 * stride).for_each(|number| batch.delete(&key(number)));
                    engine.write(&batch).and_then(|()| engine.flush()).expect("writes");
                }
                Step::Replace(Range { start, end }) => {
                    let mut stage = engine.stage().expect("begins");
                    stage.replace(&key(start), &key(end)).expect("stages");
                    stage.put(&key(start.midpoint(end)), &value(start, round)).expect("stages");
                    stage.install().expect("installs");
                }
                Step::View => views.push(engine.view()),
                Step::Compact => engine.compact(&[], &[]).expect("compacts"),
            }
        }

        let stored =
            |number| Some((key(number), engine.get(&key(number)).expect("reads")?.to_vec()));
        let records = (0..KEYS).filter_map(stored).collect();

        // Releasing a view starts a compaction, which would race with closing. Only a compacted
        // database is idle while it is open.
        if !matches!(history.last(), Some(Step::Compact)) {
            views.clear();
        }
        Self { folder, records, _views: views }
    }

    fn files(&self, part: &str) -> Vec<PathBuf> {
        let mut names = names(self.folder.path()).expect("lists");
        names.sort();
        names
            .iter()
            .filter(|name| name.contains(part))
            .map(|name| self.folder.path().join(name))
            .collect()
    }

    /// Checks that every key outside the gaps is right. Returns the numbers of wrong keys and of
    /// gaps.
    #[track_caller]
    fn read(&self, case: &str) -> (usize, usize) {
        let tables = Tables::scan(self.folder.path()).expect("scans");
        let found: Records = tables.records().collect::<Result<_, _>>().expect("reads");
        assert!(found.keys().all(|key| key.starts_with(b"key/")), "{case}: a record is invented");

        let wrong: Vec<Vec<u8>> =
            (0..KEYS).map(key).filter(|key| found.get(key) != self.records.get(key)).collect();
        for key in &wrong {
            assert!(
                tables.gaps.iter().any(|gap| gap.contains(key)),
                "{case}: {} is wrong and in no gap",
                key.escape_ascii()
            );
        }
        (wrong.len(), tables.gaps.len())
    }

    /// Reads the database while one file has other contents.
    #[track_caller]
    fn read_with(
        &self,
        file: &Path,
        case: &str,
        damage: impl FnOnce(&mut Vec<u8>),
    ) -> (usize, usize) {
        let good = fs::read(file).expect("readable");
        let mut bad = good.clone();
        damage(&mut bad);
        fs::write(file, bad).expect("writable");

        let result = self.read(&format!("{case} of {}", file.display()));
        fs::write(file, good).expect("writable");
        result
    }
}

/// Returns offsets throughout a file, densely at its end, where a table has its metadata.
fn offsets(file: &Path) -> impl Iterator<Item = usize> + use<> {
    let length = fs::read(file).expect("readable").len();
    (0..length).step_by(2003).chain((0..length).rev().step_by(41).take(45))
}

/// Returns whether `file` is a manifest in which one edit ends and the next begins at `offset`.
fn is_between_edits(file: &Path, offset: usize) -> bool {
    if file.extension().is_some() {
        return false;
    }

    // An edit follows its checksum (4 bytes), its length (2) and its kind (1).
    let bytes = fs::read(file).expect("readable");
    let mut end = 0;
    while end < offset {
        end += 7 + usize::from(u16::from_le_bytes([bytes[end + 4], bytes[end + 5]]));
    }
    offset > 0 && end == offset
}

#[test]
fn a_bad_byte_costs_at_most_its_own_data_block() {
    let database = Database::new(&[]);
    let table = &database.files(".sst")[0];
    assert_eq!(database.read("no damage"), (0, 0));

    let length = fs::read(table).expect("readable").len();
    for offset in offsets(table) {
        let (wrong, gaps) =
            database.read_with(table, &format!("byte {offset}"), |bytes| bytes[offset] ^= 0x40);
        assert!(
            wrong <= BLOCK_RECORDS_MAX && gaps == usize::from(wrong > 0),
            "byte {offset}: {wrong} keys, {gaps} gaps"
        );
        assert!(wrong == 0 || offset < length - 1000, "byte {offset} is no data");
    }
    assert_eq!(database.read_with(table, "the end", |bytes| bytes.truncate(length - 1000)).0, 0);
}

#[test]
fn no_older_record_returns_outside_the_gaps() {
    let database = Database::new(&[Step::Write(0..KEYS, 2), Step::Replace(40..70)]);
    assert_eq!(database.read("no damage"), (0, 0));

    for file in [database.files(".sst"), database.files("MANIFEST")].concat() {
        for offset in offsets(&file).step_by(2) {
            database.read_with(&file, &format!("byte {offset}"), |bytes| bytes[offset] ^= 0x40);

            // A manifest that ends between two edits is sound: a crash before the next edit leaves
            // the same files.
            let length = offset + usize::from(is_between_edits(&file, offset));
            database.read_with(&file, &format!("the first {length} bytes"), |bytes| {
                bytes.truncate(length)
            });
        }
    }

    fs::remove_file(&database.files("CURRENT")[0]).expect("removes");
    assert_eq!(database.read("no CURRENT"), (0, 0));
    for table in database.files(".sst") {
        fs::remove_file(table).expect("removes");
        assert!(database.read("a missing table").0 > 0);
    }
}

#[test]
fn a_lost_range_tombstone_may_have_deleted_records_of_its_own_table() {
    let database = Database::new(&[Step::View, Step::Replace(40..70), Step::Compact]);
    let table = &database.files(".sst")[0];
    let (wrong, _) =
        database.read_with(table, "the end", |bytes| bytes.truncate(bytes.len() - 2000));
    assert!(wrong >= 29, "only {wrong} deleted records have returned");
}

/// What happens to a stretch of a file.
#[derive(Clone, Debug)]
enum Damage {
    Fill(u8),
    Flip(u8),
    /// It gets the bytes from another place in the file, as after a misdirected write.
    CopyFrom(Index),
    Remove,
}

impl Damage {
    fn apply(&self, bytes: &mut Vec<u8>, stretch: Range<usize>) {
        match self {
            Self::Fill(byte) => bytes[stretch].fill(*byte),
            Self::Flip(bits) => bytes[stretch].iter_mut().for_each(|byte| *byte ^= bits),
            Self::CopyFrom(place) => {
                let from = place.index(bytes.len() - stretch.len() + 1);
                bytes.copy_within(from..from + stretch.len(), stretch.start);
            }
            Self::Remove => drop(bytes.drain(stretch)),
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    let numbers = || (0..KEYS, 1..KEYS).prop_map(|(start, count)| start..KEYS.min(start + count));
    prop_oneof![
        (numbers(), 1..4_usize).prop_map(|(numbers, stride)| Step::Write(numbers, stride)),
        numbers().prop_map(Step::Replace),
        Just(Step::View),
        Just(Step::Compact),
    ]
}

/// Returns a kind of damage, its distance from the end of the file, and its length. Half of them
/// hit a table's metadata.
fn damage() -> impl Strategy<Value = (Damage, usize, usize)> {
    let kind = prop_oneof![
        prop_oneof![Just(0), Just(0xff), any::<u8>()].prop_map(Damage::Fill),
        any::<u8>().prop_map(Damage::Flip),
        any::<Index>().prop_map(Damage::CopyFrom),
        Just(Damage::Remove),
    ];
    (kind, prop_oneof![0..2000_usize, any::<usize>()], prop_oneof![1..5_usize, 1..5000_usize])
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 16,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn after_any_history_and_damage_the_keys_outside_the_gaps_are_right(
        history in vec(step(), 0..7),
        trials in vec((any::<Index>(), vec(damage(), 1..4)), 1..12),
    ) {
        let database = Database::new(&history);
        assert_eq!(database.read("no damage"), (0, 0));

        let tables = database.files(".sst");
        prop_assume!(!tables.is_empty());
        for (table, damages) in trials {
            database.read_with(&tables[table.index(tables.len())], "random damage", |bytes| {
                for (damage, from_end, length) in damages {
                    let start = bytes.len() - from_end % (bytes.len() + 1);
                    let end = bytes.len().min(start + length);
                    damage.apply(bytes, start..end);
                }
            });
        }
    }
}

#[test]
fn a_block_that_is_compressed_with_zstd_is_read() {
    let bytes =
        hex::decode("7228b52ffd2072ad0000780003646b657976000000000100000001002005460700000000")
            .expect("is hex");
    let followed = [&bytes[..], b"the next block"].concat();
    let block = Block::parse(&followed, 0).expect("is a block");
    assert_eq!(block.size_bytes, bytes.len());
    assert_eq!(block.entries(), Some(vec![(b"key".to_vec(), &[b'v'; 100][..])]));
}

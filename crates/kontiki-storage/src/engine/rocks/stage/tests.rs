//! Tests the ingestion of many staged tables over older data, with a crash at each step. The tables
//! are tiny, so that there are many.
#![allow(
    clippy::disallowed_methods,
    reason = "the tests copy a database's files as a crash would leave them"
)]

use kontiki_types::{
    Bytes, Command, Descriptor, KeyRange, NamespaceId, NodeId, Op, PartitionId, ReplicaId, Version,
    Write, encoding, key,
};

use super::*;
use crate::engine::{Engine, RocksEngine};
use crate::machine::{Entry, Import, Load, Machine};

const ROWS: u32 = 600;
const VALUE_BYTES: usize = 100;
/// The number of evenly spaced offsets at which a simulated crash truncates the bytes appended to
/// the MANIFEST.
const MANIFEST_CUTS: usize = 8;
type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// Old and new rows alternate, so that a gap between two range tombstones would leave an old row.
fn rows(is_new: bool) -> Rows {
    let row = |at: u32| {
        (
            format!("m{:05}", 2 * at + u32::from(is_new)).into_bytes(),
            vec![u8::from(is_new); VALUE_BYTES],
        )
    };
    (0..ROWS).map(row).collect()
}

/// Returns `rows` plus one neighbouring row on each side of the replaced range.
fn state(is_new: bool) -> Rows {
    let neighbour = |key: &[u8]| (key.to_vec(), b"stays".to_vec());
    [vec![neighbour(b"a")], rows(is_new), vec![neighbour(b"z")]].concat()
}

fn content(engine: &RocksEngine) -> Rows {
    let mut cursor = engine.cursor(&[], &[]).expect("a cursor");
    let mut found = Vec::new();
    cursor.seek(&[]).expect("seeks");
    while cursor.valid() {
        found.push((cursor.key().to_vec(), cursor.value().to_vec()));
        cursor.next().expect("moves");
    }
    found
}

/// Returns an engine with the old state in level 0, and a staging area that starts a new table
/// every ten rows.
fn begin(path: &Path) -> (Arc<RocksEngine>, Box<RocksStage>) {
    let engine = RocksEngine::open(path, RocksOptions::default()).expect("opens");
    let mut old = Batch::new();
    state(false).iter().for_each(|(key, value)| old.put(key, value));
    engine.write(&old).and_then(|()| engine.flush()).expect("written");
    let mut stage = Box::new(RocksStage::new(engine.store(), 0).expect("a stage"));
    stage.gathered_bytes_max = 3 * VALUE_BYTES;
    stage.file_bytes_max = 11 * VALUE_BYTES;
    stage.replace(b"m", b"n").expect("a range");
    (engine, stage)
}

fn put(stage: &mut RocksStage, rows: &[(Vec<u8>, Vec<u8>)]) {
    rows.iter().for_each(|(key, value)| stage.put(key, value).expect("a row"));
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("lists").map(|entry| entry.expect("an entry")) {
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy(&from, &to)
        } else {
            std::fs::copy(from, to).map(drop).expect("copies")
        }
    }
}

/// Opens a copy of the engine's files, as a crash now would leave them. No compaction may be
/// running.
fn after_crash(path: &Path, check: impl FnOnce(&RocksEngine)) {
    let image = tempfile::tempdir().expect("a directory");
    copy(path, image.path());
    let engine = RocksEngine::open(image.path(), RocksOptions::default()).expect("opens");
    assert!(!directory(image.path()).exists(), "staged tables are left");
    check(&engine);
}

/// Stops compactions from changing a database's files, so that they can be copied.
fn disable_compactions(engine: &RocksEngine) {
    engine
        .store()
        .db
        .set_options(&[("disable_auto_compactions", "true")])
        .expect("an option of a running database");
}

fn files_named(path: &Path, part: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(path).expect("lists").map(|entry| entry.expect("an entry"));
    entries
        .filter(|entry| entry.file_name().to_string_lossy().contains(part))
        .map(|entry| entry.path())
        .collect()
}

/// Runs `install`, and then opens the database as crashes during that call would have left it.
/// RocksDB first adds the flushed and the staged tables to its directory, and then appends to the
/// MANIFEST. So each simulated crash leaves a disk image with all those tables, the staging
/// directory, and a prefix of the appended bytes.
///
/// Returns the distinct database contents in the order of the crashes. Calls `retry` on the last
/// image that lacks the ingested tables.
fn contents_after_crashes(
    engine: &RocksEngine,
    install: impl FnOnce(),
    retry: impl FnOnce(Arc<RocksEngine>),
) -> Vec<Rows> {
    let path = engine.store().path.clone();
    let staged = tempfile::tempdir().expect("a directory");
    let [manifest] = &files_named(&path, "MANIFEST-")[..] else {
        panic!("a database has one MANIFEST")
    };
    let before = std::fs::read(manifest).expect("reads").len();
    copy(&directory(&path), staged.path());
    install();

    let installed = content(engine);
    let whole = std::fs::read(manifest).expect("the same MANIFEST");
    let cuts = (0..MANIFEST_CUTS).map(|cut| before + (whole.len() - before) * cut / MANIFEST_CUTS);
    let mut contents = Vec::new();
    let mut last_old = None;
    for length in cuts.chain([whole.len() - 1, whole.len()]) {
        let image = tempfile::tempdir().expect("a directory");
        copy(&path, image.path());
        copy(staged.path(), &directory(image.path()));
        std::fs::write(image.path().join(manifest.file_name().expect("a name")), &whole[..length])
            .expect("writes");

        let reopened = RocksEngine::open(image.path(), RocksOptions::default()).expect("opens");
        assert!(!directory(image.path()).exists(), "staged tables are left");
        contents.push(content(&reopened));
        if contents.last() != Some(&installed) {
            let live = reopened.store().db.live_files().expect("lists");
            assert_eq!(
                files_named(image.path(), ".sst").len(),
                live.len(),
                "tables that were never installed are left"
            );
            last_old = Some((reopened, image));
        }
    }

    let (reopened, _image) = last_old.expect("a crash before the installation");
    retry(reopened);
    contents.dedup();
    contents
}

#[test]
fn a_crash_at_any_step_leaves_the_old_state_or_the_new_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, mut stage) = begin(dir.path());
    let new = rows(true);
    let store = engine.store();
    disable_compactions(&engine);
    let is_old = |step: &str| {
        after_crash(dir.path(), |engine| assert!(content(engine) == state(false), "{step}"))
    };
    for (step, rows) in
        [("rows in memory", 0..2), ("an open table", 2..7), ("finished tables", 7..new.len())]
    {
        put(&mut stage, &new[rows]);
        is_old(step);
    }
    stage.seal().expect("seals");
    is_old("sealed");
    drop(store.level0.make_room(&store.db, stage.files.len()));
    is_old("the thresholds are raised");

    let view = engine.view();
    stage.install().expect("installs");
    assert!(content(&engine) == state(true));
    assert!(view.get(b"m00000").expect("reads").is_some(), "a view keeps the old state");
    after_crash(dir.path(), |engine| {
        assert!(content(engine) == state(true), "installed");
        engine.compact(b"", b"").expect("compacts");
        assert!(content(engine) == state(true), "compacted");
    });
}

#[test]
fn a_crash_during_the_ingestion_installs_all_tables_or_none() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, mut stage) = begin(dir.path());
    disable_compactions(&engine);
    put(&mut stage, &rows(true));
    stage.seal().expect("seals");
    // RocksDB would not flush this write by itself, because it lies outside of the staged tables.
    let mut unflushed = Batch::new();
    unflushed.put(b"zz", b"earlier");
    engine.write(&unflushed).expect("writes");
    let flushed = |is_new| [state(is_new), vec![(b"zz".to_vec(), b"earlier".to_vec())]].concat();

    let retry = |reopened: Arc<RocksEngine>| {
        let mut stage = Box::new(RocksStage::new(reopened.store(), 0).expect("a stage"));
        stage.replace(b"m", b"n").expect("a range");
        put(&mut stage, &rows(true));
        stage.install().expect("installs");
        assert!(content(&reopened) == flushed(true), "the second attempt");
    };
    let contents = contents_after_crashes(&engine, || stage.install().expect("installs"), retry);
    assert!(
        contents == [state(false), flushed(false), flushed(true)],
        "{} distinct states",
        contents.len()
    );
}

/// Creates a replica of `[start, end)`, with one session and one entry for each of the keys.
fn replica(
    engine: &Arc<RocksEngine>,
    id: PartitionId,
    [start, end]: [&str; 2],
    keys: &[&str],
) -> Machine {
    let range = KeyRange::in_namespace(NamespaceId::DEFAULT, start.as_bytes(), end.as_bytes());
    let descriptor = Descriptor::new(id, range, &[NodeId(1)]);
    let write = |name: &&str| {
        let ops = vec![Op::Put {
            key: key::internal(NamespaceId::DEFAULT, name.as_bytes()),
            value: Bytes::from("value"),
        }];
        let write = Write { epoch: descriptor.epoch, request: None, conditions: vec![], ops };
        Command::Writes { stamp_ms: 1, writes: vec![write] }
    };
    let mut machine =
        Machine::create(engine.clone(), descriptor.clone(), ReplicaId(1)).expect("creates");
    for (index, command) in
        (1..).zip([Command::OpenSession { stamp_ms: 1 }].into_iter().chain(keys.iter().map(write)))
    {
        let command = encoding::encode(&command);
        machine
            .apply(&[Entry { index, position: b"p", membership: None, command: Some(&command) }])
            .expect("applies");
    }
    machine
}

fn content_hash(engine: &RocksEngine, partition: PartitionId) -> u64 {
    Machine::export(engine.view(), partition)
        .expect("reads")
        .expect("a replica")
        .content_hash()
        .expect("reads")
}

/// A snapshot's rows are written out before the replica's metadata and the removal of its former
/// keys are staged, so they end up in different tables.
#[test]
fn a_crash_during_the_ingestion_leaves_a_whole_replica_and_its_neighbour() {
    let own = PartitionId(2);
    let other = PartitionId(3);
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let [source, target] = dirs
        .each_ref()
        .map(|dir| RocksEngine::open(dir.path(), RocksOptions::default()).expect("opens"));
    disable_compactions(&target);
    // The partition was split at `m` in the entries that the snapshot skips.
    replica(&source, own, ["a", "m"], &["b", "c", "d", "e"]);
    let mut stale = replica(&target, own, ["a", "t"], &["a", "c", "s"]);
    target.flush().expect("flushes");
    let old = content(&target);
    replica(&target, other, ["t", "z"], &["t", "y"]);
    let flushed = content(&target);
    let neighbour = content_hash(&target, other);

    let export = Machine::export(source.view(), own).expect("reads").expect("a replica");
    let receive = |engine: &RocksEngine| {
        let mut import = Import::begin(engine, export.header().clone()).expect("begins");
        while let Some(from) = import.next() {
            let chunk = export.chunk(from, 0).expect("reads").expect("there is more");
            import.add(&chunk).expect("takes the chunk");
        }
        import.seal().expect("seals");
        import
    };
    let is_new = |engine: &RocksEngine| {
        (content_hash(engine, own), content_hash(engine, other))
            == (content_hash(&source, own), neighbour)
    };
    let retry = |reopened: Arc<RocksEngine>| {
        let mut machine = Machine::open(reopened.clone(), own).expect("opens").expect("a replica");
        machine.install(receive(&reopened)).expect("installs");
        assert!(is_new(&reopened), "the second attempt");
    };
    let import = receive(&target);
    let contents =
        contents_after_crashes(&target, || drop(stale.install(import).expect("installs")), retry);
    assert!(contents == [old, flushed, content(&target)], "{} distinct states", contents.len());
    assert!(is_new(&target));
}

#[test]
fn many_installed_tables_do_not_hold_writers_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let (engine, mut stage) = begin(dir.path());
    put(&mut stage, &rows(true));
    assert!(stage.files.len() > 50, "{} tables", stage.files.len());
    stage.install().expect("installs");
    assert!((0..2).all(|_| engine.store().throttle.try_admit(1 << 30)), "writes are not throttled");
    engine.free_obsolete().expect("frees");
    engine.compact(b"", b"").expect("compacts");
    engine.free_obsolete().expect("frees");
    assert_eq!(engine.store().level0.extra(), Some(0), "the thresholds are the usual ones again");

    drop(engine);
    let said = std::fs::read_to_string(dir.path().join("LOG")).expect("RocksDB's own log");
    assert!(said.matches("ingested in L0").count() > 50, "the tables have not landed in level 0");
    assert!(!said.contains("Stopping writes") && !said.contains("Stalling writes"));
}

#[test]
fn the_tables_of_a_load_cover_their_rows_and_nothing_else() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = RocksEngine::open(dir.path(), RocksOptions::default()).expect("opens");
    let mut stage = Box::new(RocksStage::new(engine.store(), 0).expect("a stage").for_load());
    stage.gathered_bytes_max = 3 * VALUE_BYTES;
    stage.file_bytes_max = 110 * VALUE_BYTES;
    stage.replace(b"m", b"n").expect("a range");
    put(&mut stage, &rows(true));
    stage.install().expect("installs");
    assert!(content(&engine) == rows(true));
    let tables = engine.store().db.live_files().expect("lists");
    assert!(tables.len() > 3 && tables.iter().all(|table| table.level == 6), "{tables:?}");
    let first = tables.into_iter().filter_map(|table| table.start_key).min();
    assert_eq!(first, Some(b"m00001".to_vec()), "a range tombstone would start at `m`");
}

/// Small namespaces must not share a table, because that table would then overlap the table of a
/// large namespace between them.
#[test]
fn a_load_lands_in_the_last_level_whatever_the_order_of_its_namespaces() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = RocksEngine::open(dir.path(), RocksOptions::default()).expect("opens");
    for descriptor in
        kontiki_types::partition::initial_partitions(&[Bytes::from("m")], &[NodeId(1)])
    {
        Machine::create(engine.clone(), descriptor, ReplicaId(1)).expect("creates");
    }
    let mut load = Load::begin(engine.clone(), Version(7)).expect("begins");
    for (namespace, rows) in [(7, 3), (1, 3), (4, 3000), (2, 3), (3, 3)] {
        for row in 0..rows {
            let ttl_ms = (row == 1).then_some(60_000);
            load.put(NamespaceId(namespace), format!("{row:05}").as_bytes(), &[7; 1000], ttl_ms)
                .expect("a row");
        }
    }
    load.finish().expect("finishes");
    let (data, _) = crate::schema::data(&KeyRange::namespace(NamespaceId::DEFAULT));
    let mut tables = engine.store().db.live_files().expect("lists");
    tables.retain(|table| table.end_key.as_ref().is_some_and(|end| *end >= data));
    assert!(tables.iter().all(|table| table.level == 6), "{tables:?}");
    assert_eq!(tables.len(), 8, "the rows and the deadlines of four runs of adjacent namespaces");
    assert_eq!(engine.stats().compaction_debt_bytes, 0);
}

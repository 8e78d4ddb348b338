//! A replica's storage paths: the log, the state machine and reads.

use std::collections::VecDeque;
use std::hint::black_box;
use std::sync::Arc;

use kontiki_bench::Failure;
use kontiki_bench::workload::Source;
use kontiki_storage::disk::FileDisk;
use kontiki_storage::engine::{
    Batch, CacheBudget, Cursor, Engine, EngineStats, Horizons, MemoryEngine, Part, RocksEngine,
    RocksOptions, Stage, View,
};
use kontiki_storage::log::{Log, LogOptions, Record};
use kontiki_storage::machine::{Entry, Machine, MachineReader};
use kontiki_storage::mvcc;
use kontiki_storage::schema::Key;
use kontiki_types::read::Scan;
use kontiki_types::{
    Bytes, Command, Descriptor, Fault, KeyRange, NamespaceId, NodeId, Read, ReplicaId, Reply,
    SessionId, StoreId, Version, encoding,
};
use tempfile::TempDir;

use super::{KEYS, Operation, PARTITION, WRITERS, command, internal, session, source};

/// The number of entries that the log keeps. Older ones are purged, so that a long measurement does
/// not fill the disk.
const ENTRIES_KEPT: u64 = 1000;

fn directory() -> Result<TempDir, Failure> {
    tempfile::tempdir().map_err(Failure::doing("making a directory"))
}

fn rocks(dir: &TempDir) -> Result<Arc<RocksEngine>, Failure> {
    RocksEngine::open(dir.path(), RocksOptions::default())
        .map_err(Failure::doing("opening RocksDB"))
}

struct Append {
    log: Log,
    head: Bytes,
    body: Bytes,
    index: u64,
    _dir: TempDir,
}

pub(super) fn append() -> Result<Box<dyn Operation>, Failure> {
    let dir = directory()?;
    let disk =
        FileDisk::open(dir.path()).map_err(Failure::doing("opening the directory of the log"))?;
    let (log, _) = Log::open(Arc::new(disk), StoreId([1; 16]), LogOptions::default())
        .map_err(Failure::doing("opening the log"))?;
    let body = encoding::encode(&command(&mut source(), session(Version(1)), 1));
    // `head` has the length of the header that Raft puts before a command.
    Ok(Box::new(Append {
        log,
        head: Bytes::from_static(&[1; 18]),
        body: Bytes::from(body),
        index: 0,
        _dir: dir,
    }))
}

impl Operation for Append {
    fn prepare(&mut self, _count: u64) -> Result<(), Failure> {
        let Some(upto) = self.index.checked_sub(ENTRIES_KEPT) else { return Ok(()) };
        let purge = Record::Purge { group: PARTITION, upto, state: Bytes::new() };
        self.log.write(&[purge]).map_err(Failure::doing("purging"))
    }

    fn run(&mut self) -> Result<(), Failure> {
        self.index += 1;
        let entry = Record::Entry {
            group: PARTITION,
            index: self.index,
            head: self.head.clone(),
            body: self.body.clone(),
        };
        self.log.write(&[entry]).map_err(Failure::doing("appending"))
    }
}

/// A state machine that applies one entry after another.
struct Apply {
    machine: Machine,
    source: Source,
    session: SessionId,
    made: u64,
    /// The commands, encoded in advance.
    commands: VecDeque<Vec<u8>>,
    index: u64,
}

impl Apply {
    fn new(engine: Arc<dyn Engine>) -> Result<Self, Failure> {
        let descriptor =
            Descriptor::new(PARTITION, KeyRange::namespace(NamespaceId::DEFAULT), &[NodeId(1)]);
        let mut machine = Machine::create(engine, descriptor, ReplicaId(1))
            .map_err(Failure::doing("creating a replica"))?;
        let open = encoding::encode(&Command::<Bytes>::OpenSession { stamp_ms: 1_700_000_000_000 });
        let reply = apply_one(&mut machine, 1, &open)?;
        let Some(Reply::SessionOpened(session)) = reply else {
            return Err(Failure::new(format!("the session was not opened: {reply:?}")));
        };
        Ok(Self {
            machine,
            source: source(),
            session,
            made: 0,
            commands: VecDeque::new(),
            index: 1,
        })
    }
}

fn apply_one(machine: &mut Machine, index: u64, command: &[u8]) -> Result<Option<Reply>, Failure> {
    let entry = Entry { index, position: &[7; 18], membership: None, command: Some(command) };
    let applied = machine.apply(&[entry]).map_err(Failure::doing("applying"))?;
    Ok(applied.replies.into_iter().next())
}

impl Operation for Apply {
    fn prepare(&mut self, count: u64) -> Result<(), Failure> {
        for _ in 0..count {
            self.commands.push_back(encoding::encode(&command(
                &mut self.source,
                self.session,
                self.made,
            )));
            self.made += 1;
        }
        Ok(())
    }

    fn run(&mut self) -> Result<(), Failure> {
        let command =
            self.commands.pop_front().ok_or_else(|| Failure::new("no command was prepared"))?;
        self.index += 1;
        match apply_one(&mut self.machine, self.index, &command)? {
            // Fail if a write was rejected, because a rejected write is cheap and would look like
            // an improvement.
            Some(Reply::Writes(outcomes)) if outcomes.iter().all(Result::is_ok) => Ok(()),
            other => Err(Failure::new(format!("the writes were answered with {other:?}"))),
        }
    }
}

pub(super) fn apply() -> Result<Box<dyn Operation>, Failure> {
    Ok(Box::new(Apply::new(Arc::new(Forgetful(MemoryEngine::new())))?))
}

pub(super) fn engine_write() -> Result<Box<dyn Operation>, Failure> {
    let dir = directory()?;
    let engine = rocks(&dir)?;
    let mut source = source();
    let mut version = 0;
    let mut batch = || {
        let mut batch = Batch::new();
        for _ in 0..WRITERS {
            version += 1;
            let key = kontiki_types::key::internal(NamespaceId::DEFAULT, &source.key(KEYS));
            let key = Key::Data { key, version: Version(version) };
            batch.put_with(|out| key.encode_into(out), |out| mvcc::put_into(&source.value(), out));
        }
        batch
    };
    let batches: Vec<Batch> = (0..64).map(|_| batch()).collect();
    let mut turn = 0;
    Ok(Box::new(move || {
        let _dir = &dir;
        turn = (turn + 1) % batches.len();
        engine.write(&batches[turn]).map_err(Failure::doing("writing"))
    }))
}

/// A replica on RocksDB that holds one version of every key, in a cached table file.
struct Filled {
    reader: MachineReader,
    _machine: Machine,
    _dir: TempDir,
}

impl Filled {
    fn new() -> Result<Self, Failure> {
        let dir = directory()?;
        let engine = rocks(&dir)?;
        let mut filling = Apply::new(engine.clone())?;
        let keys: Vec<u64> = (0..KEYS).collect();
        for (entry, keys) in (0..).zip(keys.chunks(WRITERS as usize)) {
            let mut command = command(&mut filling.source, filling.session, entry);
            if let Command::Writes { writes, .. } = &mut command {
                writes.truncate(keys.len());
                for (write, n) in writes.iter_mut().zip(keys) {
                    if let Some(kontiki_types::Op::Put { key, .. }) = write.ops.first_mut() {
                        *key = internal(*n);
                    }
                }
            }
            filling.commands.push_back(encoding::encode(&command));
            filling.run()?;
        }
        engine.flush().map_err(Failure::doing("flushing"))?;
        Ok(Self { reader: filling.machine.reader(), _machine: filling.machine, _dir: dir })
    }

    /// Runs a read at `at`. `None` reads the newest version, which may be in the row cache.
    fn read(&self, read: &Read, at: Option<Version>) -> Result<(), Failure> {
        black_box(self.reader.read(read, at).map_err(Failure::doing("reading"))?);
        Ok(())
    }

    /// Returns the version just below the newest. Reads at that version bypass the row cache.
    fn older(&self) -> Option<Version> {
        self.reader.clock().0.checked_sub(1).map(Version)
    }

    /// Returns gets of random keys.
    fn gets() -> Vec<Read> {
        let mut source = source();
        let key = |source: &mut Source| {
            kontiki_types::key::internal(NamespaceId::DEFAULT, &source.key(KEYS))
        };
        (0..1024).map(|_| Read::Get { keys: vec![key(&mut source)] }).collect()
    }
}

/// Returns an operation that cycles through `reads`.
fn in_turn(filled: Filled, reads: Vec<Read>, at: Option<Version>) -> Box<dyn Operation> {
    let mut turn = 0;
    Box::new(move || {
        turn = (turn + 1) % reads.len();
        filled.read(&reads[turn], at)
    })
}

pub(super) fn get() -> Result<Box<dyn Operation>, Failure> {
    let filled = Filled::new()?;
    let reads = Filled::gets();
    let at = filled.older();
    Ok(in_turn(filled, reads, at))
}

pub(super) fn get_kept() -> Result<Box<dyn Operation>, Failure> {
    let filled = Filled::new()?;
    let reads = Filled::gets();
    for read in &reads {
        filled.read(read, None)?;
    }
    Ok(in_turn(filled, reads, None))
}

pub(super) fn scan() -> Result<Box<dyn Operation>, Failure> {
    let filled = Filled::new()?;
    let mut source = source();
    let page = |start: Bytes| {
        let range = KeyRange::in_namespace(NamespaceId::DEFAULT, &start, &[]);
        Read::Scan(Scan {
            range,
            reverse: false,
            keys_only: false,
            rows_max: 100,
            bytes_max: 1024 * 1024,
        })
    };
    let reads = (0..64).map(|_| page(source.key(KEYS))).collect();
    let at = filled.older();
    Ok(in_turn(filled, reads, at))
}

/// An engine that discards all batches, so that only the cost of our own code remains.
struct Forgetful(Arc<MemoryEngine>);

impl Engine for Forgetful {
    fn write(&self, batch: &Batch) -> Result<(), Fault> {
        black_box(batch);
        Ok(())
    }

    fn flush(&self) -> Result<(), Fault> {
        self.0.flush()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.0.get(key)
    }

    fn newest(&self, from: &[u8]) -> Result<Option<(Bytes, Bytes)>, Fault> {
        self.0.newest(from)
    }

    fn cursor<'a>(&'a self, from: &[u8], to: &[u8]) -> Result<Box<dyn Cursor + 'a>, Fault> {
        self.0.cursor(from, to)
    }

    fn view(&self) -> Arc<dyn View> {
        self.0.view()
    }

    fn stage(&self) -> Result<Box<dyn Stage>, Fault> {
        self.0.stage()
    }

    fn horizons(&self) -> &Horizons {
        self.0.horizons()
    }

    fn cache_budget(&self) -> &Arc<CacheBudget> {
        self.0.cache_budget()
    }

    fn parts(&self, from: &[u8], to: &[u8], part_bytes: u64) -> Result<Vec<Part>, Fault> {
        self.0.parts(from, to, part_bytes)
    }

    fn compact(&self, from: &[u8], to: &[u8]) -> Result<(), Fault> {
        self.0.compact(from, to)
    }

    fn stats(&self) -> EngineStats {
        self.0.stats()
    }
}

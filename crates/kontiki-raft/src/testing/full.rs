//! An in-memory engine with injectable disk faults. It can run out of space just for incoming
//! snapshots, be slow, or get stuck so that it must be reopened.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kontiki_storage::disk::{Disk, DiskFile, FileDisk};
use kontiki_storage::engine::{
    Batch, CacheBudget, Cursor, Engine, EngineStats, Health, Horizons, MemoryEngine, Part, Stage,
    View,
};
use kontiki_types::Fault;

/// The faults injected into a node's disk.
#[derive(Default)]
pub(crate) struct Troubles {
    /// There is no space for staging a snapshot.
    pub(crate) full: AtomicBool,
    /// Flushes fail.
    pub(crate) unflushable: AtomicBool,
    /// Installing a snapshot fails even though it was received and stored successfully.
    pub(crate) uninstallable: AtomicBool,
    /// How long it takes to finish writing a received snapshot (`seal`), and to flush, in ms.
    pub(crate) slow_ms: AtomicU64,
    /// How long writes take, in ms.
    pub(crate) applies_ms: AtomicU64,
    /// Whether writes are stalled. `waiting` counts the stalled writers.
    pub(crate) held_back: AtomicBool,
    pub(crate) waiting: AtomicU64,
    /// The engine accepts no writes until it is reopened.
    pub(crate) stuck: AtomicBool,
    /// Like `stuck`, but permanent, because a table is damaged.
    pub(crate) damaged: AtomicBool,
    /// The next compaction drops nothing, as if one of RocksDB's own had taken its tables.
    pub(crate) skips_compaction: AtomicBool,
    /// There is no space for another log segment.
    pub(crate) log_full: AtomicBool,
    /// Reads of the log fail.
    pub(crate) log_unreadable: AtomicBool,
}

pub(crate) struct Fillable {
    pub(crate) engine: Arc<MemoryEngine>,
    pub(crate) troubles: Arc<Troubles>,
}

#[allow(clippy::disallowed_methods, reason = "a slow disk blocks the thread that waits for it")]
fn wait(slow_ms: u64) {
    std::thread::sleep(Duration::from_millis(slow_ms));
}

/// The longest injected write stall, in ms. A test that ends the stall itself does so well before
/// this.
const HELD_BACK_MS_MAX: u64 = 20_000;

impl Fillable {
    fn check(&self) -> Result<(), Fault> {
        if self.troubles.damaged.load(Ordering::SeqCst) {
            return Err(Fault::corrupt("a table", "it is not what was written"));
        }
        match self.troubles.stuck.load(Ordering::SeqCst) {
            true => Err(Fault::io("writing", io::Error::other("an earlier flush has failed"))),
            false => Ok(()),
        }
    }
}

impl Engine for Fillable {
    fn write(&self, batch: &Batch) -> Result<(), Fault> {
        self.check()?;
        self.troubles.waiting.fetch_add(1, Ordering::SeqCst);
        for _ in 0..HELD_BACK_MS_MAX {
            if !self.troubles.held_back.load(Ordering::SeqCst) {
                break;
            }
            wait(1);
        }
        self.troubles.waiting.fetch_sub(1, Ordering::SeqCst);
        wait(self.troubles.applies_ms.load(Ordering::SeqCst));
        self.engine.write(batch)
    }

    fn write_now(&self, batch: &Batch) -> Result<bool, Fault> {
        let waits = self.troubles.held_back.load(Ordering::SeqCst)
            || self.troubles.applies_ms.load(Ordering::SeqCst) > 0;
        if waits { Ok(false) } else { self.write(batch).map(|()| true) }
    }

    fn health(&self) -> Health {
        self.check().map_or_else(Health::Stuck, |()| Health::Well)
    }

    /// Discards unflushed data.
    fn reopen(&self) -> Result<(), Fault> {
        self.engine.crash(0);
        self.troubles.stuck.store(false, Ordering::SeqCst);
        Ok(())
    }

    fn flush(&self) -> Result<(), Fault> {
        self.check()?;
        wait(self.troubles.slow_ms.load(Ordering::SeqCst));
        if self.troubles.unflushable.load(Ordering::SeqCst) {
            return Err(Fault::io("flushing memory", io::ErrorKind::Other.into()));
        }
        self.engine.flush()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.engine.get(key)
    }

    fn newest(&self, from: &[u8]) -> Result<Option<(Bytes, Bytes)>, Fault> {
        self.engine.newest(from)
    }

    fn cursor<'a>(&'a self, from: &[u8], to: &[u8]) -> Result<Box<dyn Cursor + 'a>, Fault> {
        self.engine.cursor(from, to)
    }

    fn view(&self) -> Arc<dyn View> {
        self.engine.view()
    }

    fn stage(&self) -> Result<Box<dyn Stage>, Fault> {
        Ok(Box::new(FillableStage { stage: self.engine.stage()?, troubles: self.troubles.clone() }))
    }

    fn parts(&self, from: &[u8], to: &[u8], part_bytes: u64) -> Result<Vec<Part>, Fault> {
        self.engine.parts(from, to, part_bytes)
    }
    fn compact(&self, from: &[u8], to: &[u8]) -> Result<(), Fault> {
        if self.troubles.skips_compaction.swap(false, Ordering::SeqCst) {
            return Ok(());
        }
        self.engine.compact(from, to)
    }

    fn horizons(&self) -> &Horizons {
        self.engine.horizons()
    }

    fn cache_budget(&self) -> &Arc<CacheBudget> {
        self.engine.cache_budget()
    }

    fn stats(&self) -> EngineStats {
        self.engine.stats()
    }
}

/// The log's directory.
pub(crate) struct FillableDisk {
    pub(crate) disk: FileDisk,
    pub(crate) troubles: Arc<Troubles>,
}

impl FillableDisk {
    fn is_full(&self) -> bool {
        self.troubles.log_full.load(Ordering::SeqCst)
    }
}

impl Disk for FillableDisk {
    fn open(&self, name: &str, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        match create && self.is_full() {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(Arc::new(LogFile {
                file: self.disk.open(name, create)?,
                troubles: self.troubles.clone(),
            })),
        }
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }

    fn free_bytes(&self) -> io::Result<Option<u64>> {
        if self.is_full() { Ok(Some(0)) } else { self.disk.free_bytes() }
    }
}

struct LogFile {
    file: Arc<dyn DiskFile>,
    troubles: Arc<Troubles>,
}

impl DiskFile for LogFile {
    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, buf)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        match self.troubles.log_unreadable.load(Ordering::SeqCst) {
            true => Err(io::Error::other("the device is offline")),
            false => self.file.read_at(offset, buf),
        }
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

struct FillableStage {
    stage: Box<dyn Stage>,
    troubles: Arc<Troubles>,
}

fn no_room(flag: &AtomicBool, action: &str) -> Result<(), Fault> {
    match flag.load(Ordering::SeqCst) {
        true => Err(Fault::io(action, io::Error::from(io::ErrorKind::StorageFull))),
        false => Ok(()),
    }
}

impl Stage for FillableStage {
    fn replace(&mut self, from: &[u8], to: &[u8]) -> Result<(), Fault> {
        self.stage.replace(from, to)
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        no_room(&self.troubles.full, "staging rows")?;
        self.stage.put(key, value)
    }

    fn seal(&mut self) -> Result<(), Fault> {
        wait(self.troubles.slow_ms.load(Ordering::SeqCst));
        self.stage.seal()
    }

    fn install(self: Box<Self>) -> Result<(), Fault> {
        no_room(&self.troubles.uninstallable, "installing rows")?;
        self.stage.install()
    }
}

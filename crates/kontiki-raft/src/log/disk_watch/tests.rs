//! Tests individual calls that hang while the disk probes succeed.

use std::sync::mpsc;

use bytes::Bytes;
use kontiki_storage::disk::{Disk, DiskFile, SimulatedDisk};
use kontiki_storage::engine::MemoryEngine;
use kontiki_storage::log::{Log, LogOptions, Record};
use kontiki_types::StoreId;
use tokio::sync::oneshot;

use super::*;
use crate::testing::Threads;

/// An executor that never runs its work, so that disk probes never finish and cannot affect the
/// test.
struct NoProbes;

impl Exec for NoProbes {
    fn spawn_log_writer(&self, _: LogWriter) -> io::Result<()> {
        unreachable!("no log here")
    }

    fn blocking(&self, _: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// Runs checks until one finds a hang, for at most a minute, and returns the elapsed time and the
/// hang.
fn first_hang(
    watch: &Arc<DiskWatch>,
    log_reads: &CallAges,
    mut between: impl FnMut(u32),
) -> Option<(Duration, String)> {
    let engine: Arc<dyn Engine> = MemoryEngine::new();
    (0..600).find_map(|check| {
        between(check);
        Some((CHECK_EVERY * check, watch.check(&engine, log_reads)?.to_string()))
    })
}

#[tokio::test]
async fn a_flush_hangs_only_while_it_makes_no_progress_and_sooner_if_batches_wait() {
    let watch = DiskWatch::new(Arc::new(NoProbes));
    let no_reads = CallAges::default();
    assert_eq!(
        first_hang(&watch, &no_reads, |check| watch.note_flush(Some((check / 50).into()))),
        None
    );
    let (after, said) =
        first_hang(&watch, &no_reads, |_| watch.note_flush(Some(100))).expect("it hangs");
    assert!(after == HELD_BACK_MAX && said.contains("a flush"), "{after:?}: {said}");
    assert_eq!(first_hang(&watch, &no_reads, |_| watch.note_flush(None)), None);

    let _waiting = watch.held_back.begin();
    let (after, said) =
        first_hang(&watch, &no_reads, |_| watch.note_flush(Some(100))).expect("it hangs");
    assert!(after == FLUSH_HANGS_AFTER && said.contains("a flush"), "{after:?}: {said}");
}

/// If set, the next read signals that it has begun and then blocks until the second channel is
/// closed.
type Gate = Arc<Mutex<Option<(oneshot::Sender<()>, mpsc::Receiver<()>)>>>;

struct Gated<T>(T, Gate);

impl Disk for Gated<SimulatedDisk> {
    fn open(&self, name: &str, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(Gated(self.0.open(name, create)?, self.1.clone())))
    }
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }
    fn sync_dir(&self) -> io::Result<()> {
        self.0.sync_dir()
    }
}

impl DiskFile for Gated<Arc<dyn DiskFile>> {
    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.0.write_at(offset, buf)
    }
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let gate = self.1.lock().take();
        if let Some((begun, released)) = gate {
            let _ = (begun.send(()), released.recv());
        }
        self.0.read_at(offset, buf)
    }
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

#[tokio::test]
async fn one_read_of_the_log_that_does_not_return_is_a_hang() {
    let gate = Gate::default();
    let group = PartitionId(2);
    let disk = Arc::new(Gated(SimulatedDisk::new(1), gate.clone()));
    let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
    let (mut log, _) = Log::open(disk, StoreId::default(), options).expect("opens");
    log.write(&[Record::Entry { group, index: 1, head: Bytes::new(), body: "entry".into() }])
        .expect("written");
    log.sync().expect("synced");

    let (begun, has_begun) = oneshot::channel();
    let (release, released) = mpsc::channel();
    *gate.lock() = Some((begun, released));
    let watch = DiskWatch::new(Arc::new(NoProbes));
    let reader = log.reader();
    let hanging = log.reader();
    let reading =
        tokio::spawn(Threads.blocking(Box::new(move || drop(hanging.read(group, 1..2, 0)))));
    has_begun.await.expect("the read begins");
    let (after, said) = first_hang(&watch, reader.disk_reads(), |_| {}).expect("it hangs");
    assert!(after == HANGS_AFTER && said.contains("raft log"), "{after:?}: {said}");
    drop(release);
    reading.await.expect("the read ends");
    assert_eq!(first_hang(&watch, reader.disk_reads(), |_| {}), None);
}

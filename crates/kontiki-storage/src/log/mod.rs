//! The Raft log of a node: one log shared by all groups, in segments that are written sequentially
//! once and then recycled.
//!
//! ```text
//!   write(records) ─► frame ─► pwrite ─► index                    0000000007.segment   header │ frame │ frame │ ...
//!   sync()         ─► fdatasync                                   0000000008.segment   header │ frame │ ▁▁▁▁▁▁▁▁  active
//!   reader.read()  ─► index ─► pread ─► entry CRC                 0000000003.spare     ready for reuse
//! ```
//!
//! # Rules
//!
//! - **Order.** Records become durable in the order in which they were written, across all groups.
//!   Recovery always finds a prefix of the written frames, which includes everything written before
//!   the last successful `sync`.
//! - **A failed fsync poisons the log** permanently, because the kernel may have dropped the dirty
//!   pages and will not report the error again (Rebello et al., "Can Applications Recover from
//!   fsync Failures?", ATC 2020). Any other failure poisons it too, with one exception: the disk
//!   was full, or file descriptors ran out, before anything was written. The log is then unchanged,
//!   and the write may be retried.
//! - **A frame never spans segments.** A frame that does not fit goes to the next segment, which is
//!   made as large as necessary. An oversized segment is deleted, not recycled.
//! - **Torn writes.** Any number of frames may be written between two syncs (a large `write`
//!   produces several). After a power failure, each of their sectors may be present or not.
//!   Recovery keeps the frames before the first invalid one. It drops the rest, even valid frames,
//!   because they were never acknowledged. Each frame records the last frame that was durable when
//!   it was written. If a later frame shows that the invalid one was durable, the log is corrupt
//!   and does not open. Corruption of the last frame written before a crash cannot be distinguished
//!   from a torn write.
//! - **A segment is recycled** when neither it nor an earlier segment holds a live entry of any
//!   group. Its votes, commit points and purge points are in the header of every later segment. The
//!   decision to recycle is made when the log rolls to a new segment, and is recorded in that
//!   segment's header, so a missing file is never mistaken for a recycled one. `relocation` frees
//!   later segments while an earlier one is needed.
//!
//! The byte layouts are described in `header`, `frame` and `record`.
//!
//! **Invariant:** this module uses no thread, clock or random number. `&mut` ensures a single
//! writer.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::limits::{FRAME_BYTES_MAX, SEGMENT_BYTES, SEGMENTS_SPARE_MAX};
use kontiki_types::{Fault, PartitionId, StoreId};

use self::frame::FrameBuffer;
use self::header::Header;
use self::index::Index;
use self::preallocation::{Draft, Retired};
use self::reader::Shared;
use self::recovery::Found;
use self::segment::Segment;
use crate::disk::Disk;
use crate::open_files;

mod frame;
mod header;
mod index;
mod preallocation;
mod reader;
mod record;
mod recovery;
mod relocation;
mod salvage;
mod segment;

pub use preallocation::Preallocation;
pub use reader::{Footprint, LogReader};
pub use record::Record;
pub use salvage::{SalvagedGroup, SalvagedLog};

/// In a segment that was not preallocated, this many bytes of zeros are written at a time, ahead of
/// the frames.
const FILL_BYTES: u64 = 1024 * 1024;

/// The advice given in errors about corruption.
const ADVICE: &str = "keep what is here, and restore this directory from a backup or replace this \
                      node by a new one (the other replicas have the data)";

/// Returns the fault for damage at byte `offset` of the file at `place`.
fn damaged(place: &str, offset: u64, detail: &str) -> Fault {
    Fault::corrupt(format!("{place} at byte {offset}"), format!("{detail}; {ADVICE}"))
}

/// Settings of a log. All defaults come from `limits`; tests use small ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogOptions {
    /// The size of a segment file, from 1 KiB to 1 GiB. It may differ from the size that the log
    /// was written with.
    pub segment_bytes: u64,
    /// The number of unused segments to keep for recycling. 0 disables both recycling and
    /// preallocation.
    pub spare_segments: usize,
    /// The maximum bytes of records in one frame. A larger record gets a frame of its own.
    pub frame_bytes_max: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: SEGMENT_BYTES,
            spare_segments: SEGMENTS_SPARE_MAX,
            frame_bytes_max: FRAME_BYTES_MAX,
        }
    }
}

impl LogOptions {
    fn check(&self) -> Result<(), Fault> {
        const KIB: u64 = 1024;
        if (KIB..=KIB * KIB * KIB).contains(&self.segment_bytes) {
            return Ok(());
        }
        let message = format!(
            "segment_bytes is {}, it must be 1 KiB to 1 GiB; set another size",
            self.segment_bytes
        );
        Err(Fault::io(
            "opening the raft log",
            std::io::Error::new(std::io::ErrorKind::InvalidInput, message),
        ))
    }
}

/// What a log held when it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// Every group that the log knows.
    pub groups: BTreeMap<PartitionId, RecoveredGroup>,
    /// Set if a torn write was found and dropped. This is harmless, but worth logging.
    pub torn: Option<TornTail>,
}

/// The recovered state of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredGroup {
    /// The last vote.
    pub vote: Option<Bytes>,
    /// The last commit point.
    pub committed: Option<Bytes>,
    /// The last purged index, and the opaque data that the caller stored with that purge.
    pub purged: Option<(u64, Bytes)>,
    /// The index of the first live entry, or of the next entry if there is none.
    pub first_index: u64,
    /// The last live entry's index; `None` if there is none.
    pub last_index: Option<u64>,
}

/// The location of a torn write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The name of the segment file.
    pub file: String,
    /// The offset of the first dropped frame.
    pub offset: u64,
}

/// The writing end of the log.
pub struct Log {
    shared: Arc<Shared>,
    store: StoreId,
    spares: Preallocation,
    frame_bytes_max: usize,
    frame: FrameBuffer,
    active: Arc<Segment>,
    /// The offset of the next frame.
    tail: u64,
    /// The active segment's file has no holes (unallocated blocks) up to this offset.
    filled: u64,
    next_sequence: u64,
    /// All frames up to this sequence number are durable.
    synced: u64,
    /// The fault that poisoned this log.
    poison: Option<Fault>,
}

/// How an attempt to write failed.
enum Failure {
    /// The write failed before it changed the log.
    Before(Fault),
    /// The write failed midway, so the state of the disk is unknown.
    Midway(Fault),
}

impl Log {
    /// Returns whether the directory holds any log segment. A caller whose engine holds applied
    /// entries must check this before [`Log::open`]. Otherwise a missing log would be replaced by
    /// an empty one, which lacks the votes and acknowledged entries.
    pub fn exists(disk: &dyn Disk) -> Result<bool, Fault> {
        recovery::has_segments(disk)
    }

    /// Opens the log in a directory, or creates a new one. All recovered state is durable. A log
    /// with a different store id (the id of a data directory) is rejected.
    pub fn open(
        disk: Arc<dyn Disk>,
        store: StoreId,
        options: LogOptions,
    ) -> Result<(Self, Recovered), Fault> {
        options.check()?;
        let Found { index, segments, active, tail, filled, next_sequence, spares, torn } =
            recovery::recover(&disk, store, &options)?;
        let groups = index.groups.iter().map(|(group, found)| (*group, found.recovered()));
        let recovered = Recovered { groups: groups.collect(), torn };
        let shared = Shared::default();
        *shared.state.write() = reader::State { index, segments, tail, unreadable: 0 };
        let log = Self {
            shared: Arc::new(shared),
            store,
            spares,
            frame_bytes_max: options.frame_bytes_max,
            frame: FrameBuffer::default(),
            active,
            tail,
            filled,
            next_sequence,
            synced: next_sequence - 1,
            poison: None,
        };
        Ok((log, recovered))
    }

    /// Writes records, in one frame if they fit. They are readable at once, but durable only after
    /// `sync`. On failure, the log is either unchanged or poisoned. After a crash, a prefix of the
    /// records may be present. Without records, only gives back the disk space that a purge would.
    pub fn write(&mut self, records: &[Record]) -> Result<(), Fault> {
        self.check_alive()?;
        self.shared.state.read().index.check(records).map_err(Fault::Invariant)?;
        let mut rest = records;
        while !rest.is_empty() {
            let (now, later) = rest.split_at(self.frame.fill(rest, self.frame_bytes_max));
            match self.write_frame(now) {
                Ok(()) => rest = later,
                Err(Failure::Before(fault)) if rest.len() == records.len() => return Err(fault),
                Err(Failure::Before(fault) | Failure::Midway(fault)) => return Err(self.end(fault)),
            }
        }
        if records.is_empty()
            || records
                .iter()
                .any(|record| matches!(record, Record::Purge { .. } | Record::Forget { .. }))
        {
            self.release_if_scarce()?;
        }
        Ok(())
    }

    /// Rolls early if unneeded segments, or the active one, take much of a nearly full disk. Such a
    /// disk gets too few writes to fill the segment.
    fn release_if_scarce(&mut self) -> Result<(), Fault> {
        let unneeded = self.size_bytes() - self.reader().needed_bytes();
        if (self.spares.is_scarce(unneeded) || self.spares.is_oversized(self.active.size))
            && let Err(Failure::Midway(fault)) = self.roll(0)
        {
            return Err(self.end(fault));
        }
        Ok(())
    }

    /// Starts a new segment, and removes all files that hold no live entry, so that the next
    /// recovery need not read them.
    pub fn shrink(&mut self) -> Result<(), Fault> {
        self.check_alive()?;
        // A spare file would take a whole segment's space, whereas a new file is sparse.
        self.spares.remove_all()?;
        match self.roll(0) {
            Ok(()) => self.spares.remove_all(),
            Err(Failure::Before(fault)) => Err(fault),
            Err(Failure::Midway(fault)) => Err(self.end(fault)),
        }
    }

    /// Makes all writes durable. A failure poisons the log.
    pub fn sync(&mut self) -> Result<(), Fault> {
        self.check_alive()?;
        let written = self.next_sequence - 1;
        if self.synced < written {
            let synced = self.active.file.sync_data();
            synced.map_err(|error| {
                self.end(Fault::io(format!("fdatasync of {}", self.active.place), error))
            })?;
            self.synced = written;
        }
        Ok(())
    }

    /// Returns a reader.
    pub fn reader(&self) -> LogReader {
        LogReader { shared: Arc::clone(&self.shared) }
    }

    /// Returns a handle with which another thread can prepare spare segments.
    pub fn preallocation(&self) -> Preallocation {
        self.spares.clone()
    }

    /// Calls [`Preallocation::prepare`] until it has no more work.
    pub fn prepare_spare(&self) -> Result<(), Fault> {
        while self.spares.prepare()? {}
        Ok(())
    }

    /// Returns the total bytes of all segment files, excluding preallocated spare files.
    pub fn size_bytes(&self) -> u64 {
        self.reader().size_bytes()
    }

    /// Returns whether the log can still be written. A write that finds no disk space or no file
    /// descriptor leaves the log unchanged. Any other fault poisons it.
    pub fn is_alive(&self) -> bool {
        self.poison.is_none()
    }

    fn check_alive(&self) -> Result<(), Fault> {
        match &self.poison {
            None => Ok(()),
            Some(Fault::Io { action, source }) => Err(Fault::Io {
                action: format!("the raft log has ended because {action}"),
                source: Arc::clone(source),
            }),
            Some(fault) => Err(fault.clone()),
        }
    }

    fn end(&mut self, fault: Fault) -> Fault {
        self.poison = Some(fault.clone());
        fault
    }

    /// Writes the buffered frame, which holds these records.
    fn write_frame(&mut self, records: &[Record]) -> Result<(), Failure> {
        let bytes = self.frame.total_bytes();
        if self.tail + bytes > self.active.size {
            self.roll(bytes)?;
        }
        self.fill(self.tail + bytes)?;

        let offset = self.tail;
        let frame = self.frame.finish(self.active.id, self.next_sequence, self.synced);
        if let Err(error) = self.active.file.write_at(offset, frame) {
            let fault = Fault::io(format!("writing {} at byte {offset}", self.active.place), error);
            return Err(Failure::Midway(fault));
        }

        self.tail += bytes;
        self.next_sequence += 1;
        self.spares.follow(bytes);

        let mut state = self.shared.state.write();
        state.tail = self.tail;
        state
            .index
            .apply_frame(self.active.id, offset, records)
            .map_err(|detail| Failure::Midway(Fault::Invariant(detail)))
    }

    /// Fills the sparse segment file with zeros up to `to` and some way beyond. Syncing a frame
    /// that was written into a hole needs a file system journal commit (190 us instead of 130 us,
    /// measured on ext4). Filling ahead pays that cost only once per megabyte.
    fn fill(&mut self, to: u64) -> Result<(), Failure> {
        let from = self.filled.max(self.tail);
        if from >= to {
            return Ok(());
        }
        let to = (to + FILL_BYTES).min(self.active.size);
        let zeros = vec![0; usize::try_from(to - from).unwrap_or_default()];
        let filled = self.active.file.write_at(from, &zeros);
        filled.map_err(|error| {
            classify_early_fault(Fault::io(
                format!("filling {} at byte {from}", self.active.place),
                error,
            ))
        })?;
        self.filled = to;
        Ok(())
    }

    /// Seals the active segment and starts a new one with room for the frame. Recycles the segments
    /// that are no longer needed.
    fn roll(&mut self, frame_bytes: u64) -> Result<(), Failure> {
        self.sync().map_err(Failure::Midway)?;
        let id = self.active.id + 1;
        let (groups, oldest) = {
            let state = self.shared.state.read();
            (state.index.hard_states(), state.index.oldest().map_or(id, |(_, segment)| segment))
        };

        let mut header = Header {
            id,
            size: 0,
            oldest,
            previous: self.active.id,
            previous_end: self.tail,
            first_sequence: self.next_sequence,
            store: self.store,
            groups,
        };

        let tail = header.encode().len() as u64;
        let draft = self.spares.take(tail + frame_bytes).map_err(classify_early_fault)?;
        header.size = draft.size;
        if let Err(fault) = draft.write(0, &header.encode()) {
            self.spares.discard(&draft);
            return Err(classify_early_fault(fault));
        }

        self.activate(draft, id, tail, oldest..id, None)
    }

    /// Makes a draft the active segment, and recycles all others that are not `kept`. A draft with
    /// frames brings its own `index`.
    fn activate(
        &mut self,
        draft: Draft,
        id: u64,
        tail: u64,
        kept: Range<u64>,
        index: Option<Index>,
    ) -> Result<(), Failure> {
        self.filled = draft.filled;
        self.active = Arc::new(self.spares.publish(draft, id).map_err(Failure::Midway)?);
        self.tail = tail;

        let mut state = self.shared.state.write();
        let (needed, retired): (BTreeMap<_, _>, BTreeMap<_, _>) =
            std::mem::take(&mut state.segments).into_iter().partition(|(id, _)| kept.contains(id));
        state.segments = needed;
        state.segments.insert(id, Arc::clone(&self.active));
        state.tail = tail;
        if let Some(index) = index {
            state.index = index;
        }
        drop(state);

        // Readers get their segments from the segment map, so the segments just removed from it
        // cannot gain new readers.
        let retired: Vec<_> = retired
            .into_values()
            .map(|segment| Retired {
                id: segment.id,
                size: segment.size,
                reuse: Arc::strong_count(&segment) == 1,
            })
            .collect();
        self.spares.recycle(&retired).map_err(Failure::Midway)
    }
}

/// Classifies a fault that occurred before a frame's header was written. A transient fault leaves
/// the log unchanged.
fn classify_early_fault(fault: Fault) -> Failure {
    let no_descriptor =
        matches!(&fault, Fault::Io { source, .. } if open_files::are_exhausted(source));
    if fault.is_disk_full() || no_descriptor {
        Failure::Before(fault)
    } else {
        Failure::Midway(fault)
    }
}

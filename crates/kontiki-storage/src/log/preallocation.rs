//! Preallocates spare files that become the next segments. A spare is as long as a segment, and has
//! been written from end to end once. Writing a frame into it changes neither its length nor its
//! block map, so `fdatasync` needs no file system journal commit, which would account for half of
//! the sync's duration.
//!
//! ```text
//!   prepare (any thread, ahead) ─┐                    ┌─► rename to the next segment
//!                                ├─► ready spares ────┤
//!   oldest segment, not needed ──┘                    └─► none ready: a sparse file, at once; the writer fills it as it goes
//! ```
//!
//! A spare holds no needed data, so its name need not be durable. A crash may undo the rename from
//! old segment to spare but keep the later rename from spare to new segment, so that one file has
//! two names. Recovery removes both names: the old segment's without reading the file, and the
//! newest segment's after copying its frames to a fresh file.
//!
//! **Invariant:** a spare that is put to use holds no valid frame of a future segment. While the
//! log runs, a segment receives frames only after its name is durable, so the segment's id, which
//! those frames' checksums cover, is never given to a future segment. Recovery, however, writes the
//! frames before it renames the file, so an interrupted recovery may leave valid frames in a spare.
//! A spare is therefore used only by the process that created it, and the next process removes it.

use std::io;
use std::sync::Arc;

use kontiki_types::Fault;
use parking_lot::Mutex;

use super::segment::{FileKind, Segment};
use crate::disk::{Disk, DiskFile};

/// The bytes of zeros written and synced at once. The log's own syncs queue behind earlier writes
/// to the device. A piece of this size delays those syncs by a few milliseconds, whereas a whole
/// 64 MiB segment on each of three nodes delays them by up to half a second (measured).
const PIECE_BYTES: u64 = 1024 * 1024;

/// The preallocated spare files that will become a log's next segments. Cheap to clone, so that
/// another thread can prepare them.
#[derive(Clone)]
pub struct Preallocation {
    disk: Arc<dyn Disk>,
    /// The size of a segment while the disk has room.
    usual_bytes: u64,
    keep: usize,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    segment_bytes: u64,
    /// The spare files that are ready for use.
    ready: Vec<Spare>,
    next_number: u64,
    preparing: Preparing,
    /// How many bytes of zeros are due to be written to the next spare file. Each byte written to
    /// the log adds two bytes to this amount.
    due: u64,
    /// Whether a write has met a disk quota since this was last asked.
    has_met_quota: bool,
}

/// The number and the full size of a spare file.
#[derive(Clone, Copy)]
struct Spare {
    number: u64,
    size: u64,
}

/// The state of the spare being prepared. Only one is prepared at a time.
#[derive(Default)]
enum Preparing {
    #[default]
    None,
    /// A thread is writing a chunk of zeros to the spare file.
    Busy,
    /// The spare file is filled with zeros up to `offset`, and waits for the next chunk.
    Begun { spare: Spare, file: Arc<dyn DiskFile>, offset: u64 },
}

/// A file that is about to become a segment.
pub(crate) struct Draft {
    name: String,
    pub(crate) place: String,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) size: u64,
    /// The file has no holes (unallocated blocks) up to this offset.
    pub(crate) filled: u64,
}

impl Preallocation {
    /// Removes the spare files that were found on disk, and starts with none. An interrupted
    /// recovery may have written valid frames into one of them, under the id that the next segment
    /// now gets. If that file were reused, the stale frames after the segment's own frames would be
    /// mistaken for part of the segment.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        segment_bytes: u64,
        keep: usize,
        found: &[u64],
    ) -> Result<Self, Fault> {
        for number in found {
            let name = FileKind::Spare(*number).name();
            disk.remove(&name)
                .map_err(|error| Fault::io(format!("removing {}", disk.place(&name)), error))?;
        }
        let state = State { segment_bytes, ..State::default() };
        Ok(Self { disk, usual_bytes: segment_bytes, keep, state: Arc::new(Mutex::new(state)) })
    }

    /// Returns the size of new segments.
    pub fn segment_bytes(&self) -> u64 {
        self.state.lock().segment_bytes
    }

    /// Returns whether [`Preallocation::limit_segments`] would change the size of new segments.
    pub fn would_resize(&self, bytes_max: u64) -> bool {
        self.segment_bytes() != self.usual_bytes.min(bytes_max)
    }

    /// Limits the size of new segments, and removes the spare files, which have the former size.
    /// Blocks.
    pub fn limit_segments(&self, bytes_max: u64) -> Result<(), Fault> {
        self.state.lock().segment_bytes = self.usual_bytes.min(bytes_max);
        self.remove_all()
    }

    /// Removes the spare files, except one that another thread is writing. The next is prepared as
    /// the log grows. Blocks.
    pub(crate) fn remove_all(&self) -> Result<(), Fault> {
        let mut state = self.state.lock();
        state.due = 0;
        let mut obsolete = std::mem::take(&mut state.ready);
        if let Preparing::Begun { spare, .. } = state.preparing {
            obsolete.push(spare);
            state.preparing = Preparing::None;
        }
        drop(state);

        obsolete.into_iter().try_for_each(|spare| self.remove(spare))
    }

    /// Records a failed write to the log's disk, if its cause is a disk quota.
    pub fn note_fault(&self, fault: &Fault) {
        if matches!(
            fault,
            Fault::Io { source, .. } if source.kind() == io::ErrorKind::QuotaExceeded
        ) {
            self.state.lock().has_met_quota = true;
        }
    }

    /// Returns whether a write has met a disk quota since the last call.
    pub fn take_met_quota(&self) -> bool {
        std::mem::take(&mut self.state.lock().has_met_quota)
    }

    /// Returns whether it is time to call [`Preallocation::prepare`]. A spare is prepared
    /// gradually, two bytes for each byte written to the log, so it is ready when the active
    /// segment is half full. Preparing it all at once on every node of a newly started cluster
    /// would cost an eighth of the write throughput in the first seconds (measured).
    pub fn wanted(&self) -> bool {
        let state = self.state.lock();
        let is_due = state.due >= piece_bytes(state.segment_bytes)
            && !matches!(state.preparing, Preparing::Busy);
        self.keep > 0 && (state.ready.len() > self.keep || state.ready.is_empty() && is_due)
    }

    /// Returns whether so many bytes of unneeded segments are a large part of the free disk space.
    pub(crate) fn is_scarce(&self, unneeded: u64) -> bool {
        let has_little_free =
            || matches!(self.disk.free_bytes(), Ok(Some(free)) if free < 8 * unneeded);
        self.is_oversized(unneeded) || (unneeded > 2 * self.segment_bytes() && has_little_free())
    }

    /// Returns whether segments are limited for lack of room, and so many bytes are far more than a
    /// new one takes.
    pub(crate) fn is_oversized(&self, bytes: u64) -> bool {
        let segment_bytes = self.segment_bytes();
        segment_bytes < self.usual_bytes && bytes > 2 * segment_bytes
    }

    /// Records that the log has grown by a frame.
    pub(crate) fn follow(&self, frame_bytes: u64) {
        let mut state = self.state.lock();
        if state.ready.is_empty() {
            state.due = (state.due + 2 * frame_bytes).min(state.segment_bytes);
        }
    }

    fn remove(&self, spare: Spare) -> Result<(), Fault> {
        let name = FileKind::Spare(spare.number).name();
        let removed = self.disk.remove(&name);
        removed.map_err(|error| {
            Fault::io(format!("removing the spare segment {}", self.disk.place(&name)), error)
        })
    }

    /// Does one step of the work: removes a surplus spare file, or writes and syncs a MiB of zeros.
    /// Returns whether there is more to do. Any thread may call it while the log is being written.
    /// Pausing between calls disturbs the log's writes less. Fails if the disk is full or has no
    /// room for two more segments. Nothing is lost then, and the log continues without a spare.
    pub fn prepare(&self) -> Result<bool, Fault> {
        let (spare, begun) = {
            let mut state = self.state.lock();
            if state.ready.len() > self.keep
                && let Some(surplus) = state.ready.pop()
            {
                let more = state.ready.len() > self.keep;
                drop(state);
                self.remove(surplus)?;
                return Ok(more);
            }

            if self.keep == 0 || !state.ready.is_empty() {
                return Ok(false);
            }

            match std::mem::replace(&mut state.preparing, Preparing::Busy) {
                Preparing::Busy => return Ok(false),
                Preparing::None => {
                    (Spare { number: state.take_number(), size: state.segment_bytes }, None)
                }
                Preparing::Begun { spare, file, offset } => (spare, Some((file, offset))),
            }
        };

        let name = FileKind::Spare(spare.number).name();
        let made = begun.as_ref().map_or(0, |(_, offset)| *offset);
        let begun = self
            .check_room(spare.size, made)
            .and_then(|()| begun.map_or_else(|| Ok((self.disk.open(&name, true)?, 0)), Ok));
        let written = begun.and_then(|(file, offset)| {
            let piece = piece_bytes(spare.size).min(spare.size - offset);
            file.write_at(offset, &vec![0; usize::try_from(piece).unwrap_or(usize::MAX)])?;
            file.sync_data()?;
            Ok((file, offset + piece))
        });

        let mut state = self.state.lock();
        state.preparing = Preparing::None;
        state.due = state.due.saturating_sub(piece_bytes(spare.size));

        match written {
            Ok(_) if spare.size != state.segment_bytes => {
                drop(state);
                self.remove(spare).map(|()| true)
            }
            Ok((file, offset)) if offset < spare.size => {
                state.preparing = Preparing::Begun { spare, file, offset };
                Ok(true)
            }
            Ok(_) => {
                state.ready.push(spare);
                Ok(false)
            }
            Err(error) => {
                drop(state);
                let _ = self.disk.remove(&name);
                let fault = Fault::io(
                    format!("writing the spare segment {}", self.disk.place(&name)),
                    error,
                );
                self.note_fault(&fault);
                Err(fault)
            }
        }
    }

    /// Fails if finishing the spare file would leave less than one segment's worth of free disk
    /// space. `made` bytes of the file exist already.
    fn check_room(&self, size: u64, made: u64) -> io::Result<()> {
        let free = self.disk.free_bytes()?;
        let wanted = size.saturating_mul(2).saturating_sub(made);
        if let Some(free) = free.filter(|free| *free < wanted) {
            let why = format!(
                "{free} bytes are free, and {wanted} should be, so that the log has room; free \
                 some disk space"
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        Ok(())
    }

    /// Returns a file of at least `size` bytes: a ready spare if possible, otherwise a new sparse
    /// file.
    pub(crate) fn take(&self, size: u64) -> Result<Draft, Fault> {
        let mut state = self.state.lock();
        let ready = state.take_ready(size);
        let Spare { number, size } = ready.unwrap_or_else(|| Spare {
            number: state.take_number(),
            size: size.max(state.segment_bytes),
        });
        drop(state);

        let name = FileKind::Spare(number).name();
        let place = self.disk.place(&name);
        let opened = self.disk.open(&name, ready.is_none()).and_then(|file| {
            if ready.is_none() {
                file.write_at(size - 1, &[0])?;
            }
            Ok(file)
        });
        match opened {
            Ok(file) => Ok(Draft {
                name,
                place,
                file,
                size,
                filled: if ready.is_some() { size } else { 0 },
            }),
            Err(error) => {
                let _ = self.disk.remove(&name);
                Err(Fault::io(
                    format!("making room for the next raft log segment in {place}"),
                    error,
                ))
            }
        }
    }

    /// Removes a file that was meant to become a segment but did not.
    pub(crate) fn discard(&self, draft: &Draft) {
        // The file may hold anything by now. If removing it fails too, the next recovery removes
        // it.
        let _ = self.disk.remove(&draft.name);
    }

    /// Gives the file its final name as segment `id`. When this returns, its name and contents are
    /// durable.
    pub(crate) fn publish(&self, draft: Draft, id: u64) -> Result<Segment, Fault> {
        let name = FileKind::Segment(id).name();
        let place = self.disk.place(&name);
        let done = draft
            .file
            .sync_data()
            .and_then(|()| self.disk.rename(&draft.name, &name))
            .and_then(|()| self.disk.sync_dir());
        done.map_err(|error| {
            Fault::io(
                format!("starting the raft log segment {place} (fdatasync, rename, fsync)"),
                error,
            )
        })?;
        Ok(Segment { id, size: draft.size, file: draft.file, place })
    }

    /// Disposes of the files of segments that are no longer needed. A file becomes a spare if
    /// `reuse` says that no reader has it open, and is removed otherwise. Surplus spares are
    /// removed later, in [`Preallocation::prepare`], because the log waits for this call, and
    /// removing a file can take a tenth of a second on a file system mounted with `discard`.
    pub(crate) fn recycle(&self, segments: &[Retired]) -> Result<(), Fault> {
        let mut renamed = Vec::new();
        // Surplus spares are removed slowly, which a nearly full disk cannot wait for.
        let is_scarce = self.is_scarce(segments.iter().map(|retired| retired.size).sum());
        for retired in segments {
            let name = FileKind::Segment(retired.id).name();
            let place = self.disk.place(&name);
            let is_wanted =
                self.keep > 0 && !(is_scarce && self.ready() + renamed.len() >= self.keep);
            let reuse = is_wanted && retired.reuse && retired.size == self.segment_bytes();
            let number = reuse.then(|| self.state.lock().take_number());
            let done = match number {
                Some(number) => self.disk.rename(&name, &FileKind::Spare(number).name()),
                None => self.disk.remove(&name),
            };
            done.map_err(|error| Fault::io(format!("recycling {place}"), error))?;
            renamed.extend(number.map(|number| Spare { number, size: retired.size }));
        }
        self.state.lock().ready.extend(renamed);
        Ok(())
    }

    /// Returns whether there are more spare files than should be kept. If so,
    /// [`Preallocation::prepare`] removes one.
    pub fn has_surplus(&self) -> bool {
        self.state.lock().ready.len() > self.keep
    }

    /// Returns the number of spares that are ready.
    pub fn ready(&self) -> usize {
        self.state.lock().ready.len()
    }
}

impl State {
    /// Removes a spare file of at least `size` bytes from the ready list. The next spare is then
    /// prepared gradually, as the log grows.
    fn take_ready(&mut self, size: u64) -> Option<Spare> {
        let ready = self.ready.pop_if(|spare| size <= spare.size)?;
        self.due = 0;
        Some(ready)
    }

    fn take_number(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        number
    }
}

/// Returns how many bytes of zeros are written at a time. This is at most a quarter of a segment,
/// so that small segments are prepared in several steps like large ones.
fn piece_bytes(segment_bytes: u64) -> u64 {
    (segment_bytes / 4).clamp(1, PIECE_BYTES)
}

/// A segment that is not needed any more.
pub(crate) struct Retired {
    pub(crate) id: u64,
    pub(crate) size: u64,
    /// Whether the file may be recycled, because no reader has it open.
    pub(crate) reuse: bool,
}

#[cfg(test)]
mod tests;

//! Moves the live entries of a group to the end of the log, so that the segments which held them can be recycled. That bounds the
//! log while a group cannot be purged.
//!
//! ```text
//!   one frame:   Truncate(from the first live entry) │ Entry │ Entry │ ...
//! ```
//!
//! **Invariant:** the group's entries stay the same, also after a crash, because a frame is recovered whole or not at all.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use kontiki_types::{Fault, PartitionId};

use super::frame::{FRAME_HEADER_BYTES, FrameHeader, align};
use super::index::Location;
use super::record::{Record, View};
use super::{Failure, Log, classify_early_fault, recovery};

/// The frame is written in pieces of about this size, to bound the memory.
const PIECE_BYTES: usize = 1024 * 1024;
/// The largest frame. Recovery reads a frame into memory at once.
const BODY_BYTES_MAX: u64 = 1024 * 1024 * 1024;

impl Log {
    /// Moves a group's live entries to the end of the log, durably. On failure, the log is either unchanged or poisoned.
    pub fn relocate(&mut self, group: PartitionId) -> Result<(), Fault> {
        self.check_alive()?;
        let Some(footprint) = self.reader().footprint(group) else { return Ok(()) };
        let indexes = footprint.first..footprint.first + footprint.entries;
        let body_bytes = Record::Truncate { group, from: indexes.start }.size_bytes() as u64 + footprint.stored_bytes();
        if body_bytes > BODY_BYTES_MAX {
            let message = format!("they have {body_bytes} bytes, and the limit is {BODY_BYTES_MAX}");
            return Err(Fault::io(format!("moving the entries of {group} in the raft log"), io::Error::other(message)));
        }

        match self.write_relocated(group, indexes, body_bytes as u32) {
            Ok(()) => {}
            Err(Failure::Before(fault)) => return Err(fault),
            Err(Failure::Midway(fault)) => return Err(self.end(fault)),
        }
        self.sync()?;
        self.release_if_scarce()
    }

    /// Writes the frame's header last, so that the log is unchanged if the body cannot be completed.
    fn write_relocated(&mut self, group: PartitionId, indexes: Range<u64>, length: u32) -> Result<(), Failure> {
        let total_bytes = align(FRAME_HEADER_BYTES as u64 + u64::from(length));
        if self.tail + total_bytes > self.active.size {
            self.roll(total_bytes)?;
        }
        self.fill(self.tail + FRAME_HEADER_BYTES as u64)?;

        let mut header = FrameHeader { crc: 0, length, sequence: self.next_sequence, synced: self.synced };
        let mut sum = header.begin_sum(self.active.id);
        let locations = self.write_body(group, indexes.clone(), &mut sum)?;
        header.crc = sum.finalize();
        self.write_at(self.tail, &header.encode()).map_err(Failure::Midway)?;
        self.tail += total_bytes;
        self.next_sequence += 1;

        let broken = |detail| Failure::Midway(Fault::Invariant(detail));
        let mut state = self.shared.state.write();
        state.tail = self.tail;
        state.index.apply(View::Truncate { group, from: indexes.start }, Location::default()).map_err(broken)?;
        for (index, location) in indexes.zip(locations) {
            state.index.apply(View::Entry { group, index, length: location.length }, location).map_err(broken)?;
        }
        Ok(())
    }

    /// Writes the body of the frame that begins at the tail, and returns the new location of each entry.
    fn write_body(&self, group: PartitionId, indexes: Range<u64>, sum: &mut crc32fast::Hasher) -> Result<Vec<Location>, Failure> {
        let reader = self.reader();
        let mut locations = Vec::new();
        let mut offset = self.tail + FRAME_HEADER_BYTES as u64;
        let mut piece = Vec::new();
        Record::Truncate { group, from: indexes.start }.encode_into(&mut piece);

        let mut next = indexes.start;
        while next < indexes.end {
            let entries = reader.read(group, next..indexes.end, PIECE_BYTES).map_err(Failure::Before)?;
            next += entries.len() as u64;
            for (index, body) in entries {
                let record = Record::Entry { group, index, head: Bytes::new(), body };
                let at = offset + piece.len() as u64;
                let location = recovery::location(self.active.id, at, record.view());
                locations.push(
                    location.ok_or_else(|| Failure::Before(Fault::Invariant(format!("a record at byte {at} of a segment"))))?,
                );
                record.encode_into(&mut piece);
            }

            sum.update(&piece);
            if next == indexes.end {
                let padded_end = align(offset + piece.len() as u64);
                piece.resize((padded_end - offset) as usize, 0);
            }
            self.write_at(offset, &piece).map_err(classify_early_fault)?;
            offset += piece.len() as u64;
            piece.clear();
        }
        Ok(locations)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), Fault> {
        let written = self.active.file.write_at(offset, bytes);
        written.map_err(|error| Fault::io(format!("writing {} at byte {offset}", self.active.place), error))
    }
}

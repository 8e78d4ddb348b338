//! Recovery rebuilds the index from the log's files, and creates a fresh segment in which the log
//! continues.
//!
//! ```text
//!   list ─► newest header ─► walk back to `oldest` ─► replay forward ─► end of the newest ─► rewrite it ─► remove the rest
//! ```
//!
//! - The segments form a chain. The newest segment's header names the oldest one still needed, and
//!   each header names its predecessor, which reveals missing files. Files outside the chain are
//!   left over from an interrupted recovery, roll or relocation, and are removed unread.
//! - A segment with a successor must be valid up to the end that the successor recorded. Anything
//!   else is corruption.
//! - The newest segment ends at its first invalid frame. If a later valid frame proves that the
//!   invalid one was once durable (see `frame`), that too is corruption.
//! - The valid frames of the newest segment are then **moved**: they are written to a fresh file
//!   under the next id, which is synced and then renamed. As a result, nothing is ever appended
//!   after a torn tail. Data that was read only from the page cache is durable before anything
//!   depends on it, even if an fsync of the old file had failed. And repeated restarts do not
//!   accumulate segments.
//! - The new id may have been used before, by a recovery that lost power before the name was
//!   durable. That recovery's file is then a spare again, or an old segment outside the chain. It
//!   is removed in either case, so the fresh file contains no other frames.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use kontiki_types::{Fault, StoreId};

use super::frame::{FRAME_ALIGN, FRAME_HEADER_BYTES, FrameBuffer, FrameHeader};
use super::header::Header;
use super::index::{Index, Location};
use super::preallocation::{Draft, Preallocation, Retired};
use super::record::decode;
use super::segment::{FileKind, Segment, Window};
use super::{ADVICE, LogOptions, TornTail, damaged};
use crate::disk::Disk;

/// The chunk size when searching for valid frames after an invalid one.
const SEARCH_BYTES: usize = 64 * 1024;
/// The stride of the search for valid frames, which equals the alignment of frames.
const STEP: usize = FRAME_ALIGN as usize;
/// The bytes written at a time when the newest segment's frames are copied to a fresh file.
const MOVE_BYTES: usize = 1024 * 1024;

/// The recovered state from which the log continues.
pub(crate) struct Found {
    pub(crate) index: Index,
    pub(crate) segments: BTreeMap<u64, Arc<Segment>>,
    pub(crate) active: Arc<Segment>,
    /// The offset of the next frame in the active segment.
    pub(crate) tail: u64,
    /// The active segment's file has no holes (unallocated blocks) up to this offset.
    pub(crate) filled: u64,
    /// The sequence number of the next frame. All earlier frames are durable.
    pub(crate) next_sequence: u64,
    pub(crate) spares: Preallocation,
    pub(crate) torn: Option<TornTail>,
}

/// A segment and its header, which names the preceding segment.
struct Link {
    segment: Segment,
    header: Header,
}

/// Recovers the log of a directory, or makes the first segment of a new one.
pub(crate) fn recover(
    disk: &Arc<dyn Disk>,
    store: StoreId,
    options: &LogOptions,
) -> Result<Found, Fault> {
    let (ids, spare_numbers) = list(disk.as_ref())?;
    let chain = walk(disk.as_ref(), &ids)?;
    check_store(&chain, store)?;
    // From here on, the directory is modified.
    let spares = Preallocation::open(
        Arc::clone(disk),
        options.segment_bytes,
        options.spare_segments,
        &spare_numbers,
    )?;
    let Some(newest) = chain.last() else { return fresh(store, spares) };

    let new_id = newest.segment.id + 1;
    let mut replay = Replay::start(&chain);
    for (at, link) in chain.iter().enumerate() {
        replay.check_header(link)?;
        match chain.get(at + 1) {
            Some(next) => replay.sealed(link, next.header.previous_end)?,
            None => replay.newest(link, new_id)?,
        }
    }
    replay.check_complete(disk.as_ref(), chain.first().map_or(0, |link| link.segment.id))?;
    let Replay { index, sequence, end: tail, torn } = replay;

    let oldest = index.oldest().map_or(new_id, |(_, segment)| segment);
    let header = Header { id: new_id, oldest, ..newest.header.clone() };
    let (active, filled) = move_newest(&newest.segment, tail, header, &spares)?;
    let active = Arc::new(active);
    let mut segments: BTreeMap<u64, Arc<Segment>> = BTreeMap::new();
    for link in chain {
        if (oldest..new_id - 1).contains(&link.segment.id) {
            segments.insert(link.segment.id, Arc::new(link.segment));
        }
    }
    spares.recycle(&leftovers(&ids, &segments))?;
    segments.insert(new_id, Arc::clone(&active));
    Ok(Found { index, segments, active, tail, filled, next_sequence: sequence, spares, torn })
}

/// Whether there is any segment.
pub(crate) fn has_segments(disk: &dyn Disk) -> Result<bool, Fault> {
    Ok(!list(disk)?.0.is_empty())
}

/// Lists the ids of the segments and the numbers of the spare files. Other files are left alone,
/// because the segments' headers reveal a wrong directory.
fn list(disk: &dyn Disk) -> Result<(BTreeSet<u64>, Vec<u64>), Fault> {
    let names = disk.list().map_err(|error| {
        Fault::io(format!("listing the raft log's directory {}", disk.place("")), error)
    })?;
    let mut ids = BTreeSet::new();
    let mut spares = Vec::new();
    for name in &names {
        match FileKind::parse(name) {
            Some(FileKind::Segment(id)) => {
                ids.insert(id);
            }
            Some(FileKind::Spare(number)) => spares.push(number),
            None => {}
        }
    }

    // No header names the newest segment, so the log would open without it after a tool has renamed
    // or compressed it.
    for name in &names {
        if let Some(id) = FileKind::segment_behind(name).filter(|id| Some(id) > ids.last()) {
            let segment = FileKind::Segment(id).name();
            let detail = format!(
                "it seems to be the missing file {segment}; put that file back, or move this one \
                 away if it is not"
            );
            return Err(Fault::corrupt(disk.place(name), detail));
        }
    }

    spares.sort_unstable();
    Ok((ids, spares))
}

/// Returns the chain of segments that ends at the newest one, oldest first.
fn walk(disk: &dyn Disk, ids: &BTreeSet<u64>) -> Result<Vec<Link>, Fault> {
    let mut chain = Vec::new();
    let Some(newest) = ids.last() else { return Ok(chain) };
    let mut oldest = None;
    let mut id = *newest;
    loop {
        let (segment, header) = Segment::open(disk, id)?;
        let oldest = *oldest.get_or_insert(header.oldest);
        let previous = header.previous;
        if id < oldest || (id > oldest && previous >= id) {
            let detail = format!(
                "it names segment {previous} as its predecessor and {oldest} as the oldest of the \
                 log"
            );
            return Err(damaged(&segment.place, 32, &detail));
        }

        let place = segment.place.clone();
        chain.push(Link { segment, header });
        if id == oldest {
            break;
        }

        if !ids.contains(&previous) {
            let missing = disk.place(&FileKind::Segment(previous).name());
            let detail = format!(
                "the file is missing, but {place} follows it and the log needs all segments from \
                 {oldest} on; {ADVICE}"
            );
            return Err(Fault::corrupt(missing, detail));
        }
        id = previous;
    }

    chain.reverse();
    Ok(chain)
}

/// Checks that the log belongs to this store (data directory). Another store's log holds votes and
/// entries of replicas that this store does not have.
fn check_store(chain: &[Link], store: StoreId) -> Result<(), Fault> {
    let Some(link) = chain.iter().find(|link| link.header.store != store) else { return Ok(()) };
    let found = link.header.store;
    let detail = format!(
        "it belongs to the log of store {found}, and this data directory is store {store}: the \
         files were copied or mounted from another node; put this store's own log back, or replace \
         this node by a new one (the other replicas have the data)"
    );
    Err(Fault::corrupt(format!("{} at byte 72", link.segment.place), detail))
}

/// Creates the first segment of a new log.
fn fresh(store: StoreId, spares: Preallocation) -> Result<Found, Fault> {
    let draft = spares.take(0)?;
    let size = draft.size;
    let groups = Vec::new();
    let header = Header {
        id: 1,
        size,
        oldest: 1,
        previous: 0,
        previous_end: 0,
        first_sequence: 1,
        store,
        groups,
    }
    .encode();
    draft.write(0, &header)?;
    let tail = header.len() as u64;
    let filled = draft.filled;
    let active = Arc::new(spares.publish(draft, 1)?);
    let segments = BTreeMap::from([(1, Arc::clone(&active))]);
    Ok(Found {
        index: Index::default(),
        segments,
        active,
        tail,
        filled,
        next_sequence: 1,
        spares,
        torn: None,
    })
}

/// The result of looking for a frame at an offset.
pub(super) enum FrameAt<'w> {
    Good(FrameHeader, &'w [u8]),
    Bad(String),
}

pub(super) fn frame_at<'w>(
    window: &'w mut Window<'_>,
    offset: u64,
    end: u64,
) -> Result<FrameAt<'w>, Fault> {
    let Some(header) = FrameHeader::parse(window.get(offset, FRAME_HEADER_BYTES)?) else {
        return Ok(FrameAt::Bad("the segment ends inside its header".to_owned()));
    };
    if header.length == 0 || offset.saturating_add(header.total_bytes()) > end {
        return Ok(FrameAt::Bad(format!(
            "its length is given as {}, there is room for {}",
            header.length,
            end.saturating_sub(offset)
        )));
    }
    let id = window.segment().id;
    let length = usize::try_from(header.length).unwrap_or(usize::MAX);
    let body = window.get(offset + FRAME_HEADER_BYTES as u64, length)?;
    let sum = header.sum(id, body);
    if body.len() < length || sum != header.crc {
        return Ok(FrameAt::Bad(format!(
            "its CRC-32 is {:08x}, its bytes give {sum:08x}",
            header.crc
        )));
    }
    Ok(FrameAt::Good(header, body))
}

/// Returns the next offset at which a frame with one of these sequence numbers could start. Stale
/// frames in a recycled segment have lower numbers, so they are skipped without computing their
/// checksums.
pub(super) fn candidate(
    window: &mut Window<'_>,
    mut offset: u64,
    sequences: Range<u64>,
) -> Result<Option<(u64, FrameHeader)>, Fault> {
    let zeros = vec![0_u8; SEARCH_BYTES];
    loop {
        let chunk = window.get(offset, SEARCH_BYTES)?;
        // Every recovery searches a whole segment, most of which was never written. Skip all-zero
        // chunks with one comparison.
        let written = if zeros.starts_with(chunk) { 0 } else { chunk.len() };
        for (at, place) in (offset..).step_by(STEP).zip((0..written).step_by(STEP)) {
            let Some(found) = chunk.get(place..).and_then(FrameHeader::parse) else { break };
            if sequences.contains(&found.sequence) && found.synced < found.sequence {
                return Ok(Some((at, found)));
            }
        }

        // The last header of a chunk may be incomplete, so the next chunk starts with it.
        let whole = chunk.len().saturating_sub(FRAME_HEADER_BYTES - 1).next_multiple_of(STEP);
        if whole == 0 {
            return Ok(None);
        }
        offset += whole as u64;
    }
}

/// The state of the log, as far as it has been replayed.
struct Replay {
    index: Index,
    /// The sequence number that the next frame must have.
    sequence: u64,
    /// The end offset of the last segment read.
    end: u64,
    torn: Option<TornTail>,
}

impl Replay {
    fn start(chain: &[Link]) -> Self {
        let (groups, sequence) = chain
            .first()
            .map(|link| (&link.header.groups[..], link.header.first_sequence))
            .unwrap_or_default();
        Self { index: Index::from_hard_states(groups), sequence, end: 0, torn: None }
    }

    /// Checks that a segment begins with the state that replaying its predecessors produced.
    fn check_header(&self, link: &Link) -> Result<(), Fault> {
        if link.header.first_sequence != self.sequence {
            let stored = link.header.first_sequence;
            let found = self.sequence;
            let detail = format!(
                "it says that its first frame is {stored}, but the segments before it end with \
                 frame {}",
                found - 1
            );
            return Err(damaged(&link.segment.place, 56, &detail));
        }
        if link.header.groups != self.index.hard_states() {
            let detail =
                "the votes and purge points in its header are not those of the segments before it";
            return Err(damaged(&link.segment.place, 56, detail));
        }
        Ok(())
    }

    /// Replays a segment other than the newest, up to the end offset that its successor's header
    /// records.
    fn sealed(&mut self, link: &Link, end: u64) -> Result<(), Fault> {
        let mut window = Window::new(&link.segment);
        let mut offset = link.first_frame();
        while offset < end {
            let sequence = self.sequence;
            match frame_at(&mut window, offset, end)? {
                FrameAt::Good(header, body) => {
                    offset = self.frame(&link.segment, link.segment.id, offset, header, body)?
                }
                FrameAt::Bad(why) => {
                    let detail = format!(
                        "frame {sequence} is bad ({why}), but the next segment recorded good \
                         frames up to byte {end}"
                    );
                    return Err(damaged(&link.segment.place, offset, &detail));
                }
            }
        }

        if offset > end {
            let detail = format!(
                "the next segment recorded its end there, but its first frame starts at byte \
                 {offset}"
            );
            return Err(damaged(&link.segment.place, end, &detail));
        }

        self.end = end;
        Ok(())
    }

    /// Replays the newest segment up to its first invalid frame. The index locates its entries at
    /// the same offsets in segment `new_id`, to which they will be copied.
    fn newest(&mut self, link: &Link, new_id: u64) -> Result<(), Fault> {
        let segment = &link.segment;
        let mut window = Window::new(segment);
        let mut offset = link.first_frame();
        let mut synced = 0;
        let why = loop {
            match frame_at(&mut window, offset, segment.size)? {
                FrameAt::Good(header, body)
                    if header.sequence == self.sequence && header.synced >= synced =>
                {
                    synced = header.synced;
                    offset = self.frame(segment, new_id, offset, header, body)?;
                }
                // In a log written by an older Kontiki version, the last frame may be followed by
                // frames that an interrupted recovery wrote into the same file under the same
                // segment id.
                FrameAt::Good(header, _) => {
                    break format!(
                        "in its place is frame {} of an earlier attempt",
                        header.sequence
                    );
                }
                FrameAt::Bad(why) => break why,
            }
        };

        self.end = offset;
        let began = FrameHeader::parse(window.get(offset, FRAME_HEADER_BYTES)?)
            .is_some_and(|found| found.sequence == self.sequence);
        let later = self.search_behind(&mut window, offset, &why)?;
        if began || later {
            self.torn = Some(TornTail { file: segment.place.clone(), offset });
        }
        Ok(())
    }

    /// Searches for valid frames after an invalid one, at every offset where a frame could start.
    /// Returns whether there are any. Fails if one proves that the invalid frame was durable.
    fn search_behind(&self, window: &mut Window<'_>, bad: u64, why: &str) -> Result<bool, Fault> {
        let Segment { size, ref place, .. } = *window.segment();
        let mut any = false;
        let mut offset = bad;
        while let Some((at, found)) =
            candidate(window, offset, self.sequence + 1..self.sequence.saturating_add(size))?
        {
            let good = matches!(frame_at(window, at, size)?, FrameAt::Good(..));
            if good && found.synced >= self.sequence {
                let frame = self.sequence;
                let later = found.sequence;
                let detail = format!(
                    "frame {frame} is bad ({why}), but frame {later} at byte {at} is good and was \
                     written after frame {frame} was durable: this is damage, not an interrupted \
                     write"
                );
                return Err(damaged(place, bad, &detail));
            }
            any |= good;
            offset = at + if good { found.total_bytes() } else { FRAME_ALIGN };
        }
        Ok(any)
    }

    /// Applies a valid frame, and returns the offset of the next one.
    fn frame(
        &mut self,
        segment: &Segment,
        locate_in: u64,
        offset: u64,
        header: FrameHeader,
        body: &[u8],
    ) -> Result<u64, Fault> {
        let bad = |at: u64, detail: String| damaged(&segment.place, at, &detail);
        if header.sequence != self.sequence {
            return Err(bad(
                offset,
                format!(
                    "a good frame has number {}, expected is {}",
                    header.sequence, self.sequence
                ),
            ));
        }
        let start = offset + FRAME_HEADER_BYTES as u64;
        for record in decode(body) {
            let (at, view) = record.map_err(|detail| bad(offset, detail))?;
            let at = start + at as u64;
            let location = Location::of(locate_in, at, view)
                .ok_or_else(|| bad(at, "it lies beyond 4 GiB".to_owned()))?;
            self.index.apply(view, location).map_err(|detail| bad(at, detail))?;
        }
        self.sequence += 1;
        Ok(offset + header.total_bytes())
    }

    /// Checks that every live entry was found in a segment.
    fn check_complete(&self, disk: &dyn Disk, oldest: u64) -> Result<(), Fault> {
        for (group, index) in &self.index.groups {
            if let Some((from, to)) = index.missing() {
                let place = disk.place(&FileKind::Segment(oldest).name());
                let detail = format!(
                    "entries {from} to {} of {group} should be in the log, but are in no segment",
                    to - 1
                );
                return Err(damaged(&place, 64, &detail));
            }
        }
        Ok(())
    }
}

impl Link {
    fn first_frame(&self) -> u64 {
        self.header.encode().len() as u64
    }
}

/// Copies the valid frames of a segment to a fresh file, at the same offsets and under the new id.
/// Returns the new segment and the offset up to which it has no holes.
fn move_newest(
    old: &Segment,
    end: u64,
    header: Header,
    spares: &Preallocation,
) -> Result<(Segment, u64), Fault> {
    let draft = spares.take(end)?;
    let id = header.id;
    let mut out = Header { size: draft.size, ..header }.encode();
    let mut window = Window::new(old);
    let mut frame = FrameBuffer::default();
    let mut offset = out.len() as u64;
    let mut written = 0;
    while offset < end {
        let FrameAt::Good(found, body) = frame_at(&mut window, offset, end)? else {
            spares.discard(&draft);
            let detail = "the frame was good a moment ago and is bad now: the disk gives different \
                          bytes each time";
            return Err(damaged(&old.place, offset, detail));
        };
        frame.fill_encoded(body);
        out.extend_from_slice(frame.finish(id, found.sequence, found.synced));
        offset += found.total_bytes();

        if out.len() >= MOVE_BYTES {
            draft.write(written, &out)?;
            written = offset;
            out.clear();
        }
    }

    draft.write(written, &out)?;
    let filled = draft.filled;
    Ok((spares.publish(draft, id)?, filled))
}

/// Returns the segment files that are no longer needed. They are removed rather than recycled,
/// because they may have holes.
fn leftovers(ids: &BTreeSet<u64>, keep: &BTreeMap<u64, Arc<Segment>>) -> Vec<Retired> {
    ids.iter()
        .filter(|id| !keep.contains_key(id))
        .map(|id| Retired { id: *id, size: 0, reuse: false })
        .collect()
}

impl Draft {
    /// Writes bytes to the file that will become a segment.
    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Fault> {
        self.file
            .write_at(offset, bytes)
            .map_err(|error| Fault::io(format!("writing {} at byte {offset}", self.place), error))
    }
}

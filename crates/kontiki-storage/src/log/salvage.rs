//! Reads what is left of a log that recovery rejects: every frame that passes its checksum, in
//! whichever segments exist.
//!
//! Frames are numbered, so a lost one shows as a jump. What it held is unknown, and so each group
//! may lack its last entries until a later entry or a later segment header shows where its log
//! ends.
//!
//! **Invariant:** the files are not modified.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::{Fault, PartitionId, StoreId};

use super::frame::{FRAME_ALIGN, FRAME_HEADER_BYTES, FrameHeader};
use super::header::Header;
use super::record::{ENTRY_HEADER_BYTES, View, decode, entry_payload};
use super::recovery::{FrameAt, candidate, frame_at};
use super::segment::{FileKind, Segment, Window};
use crate::disk::Disk;

/// More frames than this are never lost in a row. The limit keeps random bytes from passing as the
/// header of a frame.
const JUMP_FRAMES_MAX: u64 = 1 << 40;

/// The readable part of a log.
#[derive(Default)]
pub struct SalvagedLog {
    segments: Vec<Segment>,
    groups: BTreeMap<PartitionId, SalvagedGroup>,
    /// The sequence number of the next frame, or 0 if it is unknown.
    sequence: u64,
    /// Whether frames were lost after the last readable header, so that whole groups may be
    /// missing.
    has_lost_frames: bool,
}

/// The readable part of one group's log.
#[derive(Clone, Debug, Default)]
pub struct SalvagedGroup {
    /// The index of the first entry that was not purged.
    pub first: u64,
    /// The index after the last entry that is known to have existed.
    pub next: u64,
    /// Whether there may have been entries from `next` on.
    pub may_lack_end: bool,
    /// The last readable commit point.
    pub committed: Option<Bytes>,
    entries: BTreeMap<u64, RecordPosition>,
}

#[derive(Clone, Copy, Debug)]
struct RecordPosition {
    /// An index into `SalvagedLog::segments`.
    segment: usize,
    offset: u64,
    payload_bytes: usize,
}

impl SalvagedGroup {
    /// Returns whether every entry from `index` on is readable.
    pub fn is_complete_from(&self, index: u64) -> bool {
        !self.may_lack_end
            && self.entries.range(index..).count() as u64 == self.next.saturating_sub(index)
    }

    fn end_before(&mut self, next: u64) {
        self.entries.split_off(&next);
        self.next = next;
    }

    fn start_at(&mut self, first: u64) {
        self.first = self.first.max(first);
        self.next = self.next.max(self.first);
        self.entries = self.entries.split_off(&self.first);
    }
}

impl SalvagedLog {
    /// Reads the segments that belong to `store`.
    pub fn read(disk: &dyn Disk, store: StoreId) -> Result<Self, Fault> {
        let mut log = Self { has_lost_frames: true, ..Self::default() };
        for (segment, header) in open_chain(disk, store)? {
            match &header {
                Some(header) => log.note_header(header),
                // Nothing proves that the previous segment was read to its end, unless a frame of
                // this one follows on.
                None if log.sequence == 0 => log.note_lost_frames(),
                None => {}
            }

            let end = log.read_frames(
                &segment,
                header.as_ref().map_or(0, |header| header.encode().len() as u64),
            )?;
            let was_truncated = header.as_ref().is_none_or(|header| segment.size < header.size);
            let next = FrameHeader::parse(Window::new(&segment).get(end, FRAME_HEADER_BYTES)?);
            if end == 0 || (was_truncated && next.is_none_or(|next| next.sequence == log.sequence))
            {
                log.note_lost_frames();
            }
            log.segments.push(segment);
        }
        Ok(log)
    }

    /// Returns the store that the newest readable segment header names.
    pub fn store(disk: &dyn Disk) -> Result<Option<StoreId>, Fault> {
        let header = |id| Segment::open_unchecked(disk, id).ok()?.header().ok();
        Ok(segment_ids(disk)?.into_iter().rev().find_map(header).map(|header| header.store))
    }

    /// Returns the groups that the log has a trace of.
    pub fn groups(&self) -> impl Iterator<Item = PartitionId> {
        self.groups.keys().copied()
    }

    /// Returns what is known about a group.
    pub fn group(&self, group: PartitionId) -> SalvagedGroup {
        let unknown =
            || SalvagedGroup { may_lack_end: self.has_lost_frames, ..SalvagedGroup::default() };
        self.groups.get(&group).cloned().unwrap_or_else(unknown)
    }

    /// Returns whether the log may have had groups of which no trace is left.
    pub fn may_lack_groups(&self) -> bool {
        self.has_lost_frames
    }

    /// Returns the readable entries of a group from the index `from` on, each with its index.
    pub fn entries(
        &self,
        group: PartitionId,
        from: u64,
    ) -> impl Iterator<Item = Result<(u64, Bytes), Fault>> {
        let places =
            self.groups.get(&group).into_iter().flat_map(move |found| found.entries.range(from..));
        places.map(move |(index, place)| {
            let segment = &self.segments[place.segment];
            let at = || format!("{} at byte {}", segment.place, place.offset);

            let mut record = vec![0; ENTRY_HEADER_BYTES + place.payload_bytes];
            segment
                .file
                .read_at(place.offset, &mut record)
                .map_err(|error| Fault::io(format!("reading {}", at()), error))?;
            let payload = entry_payload(&record.into(), group, *index);
            Ok((
                *index,
                payload.ok_or_else(|| {
                    Fault::corrupt(at(), "the disk gives different bytes each time")
                })?,
            ))
        })
    }

    /// Records that frames are missing here, or at the end of the log.
    pub fn note_lost_frames(&mut self) {
        self.has_lost_frames = true;
        self.groups.values_mut().for_each(|group| group.may_lack_end = true);
    }

    /// Takes the state of all groups from a header, which makes up for all lost records other than
    /// entries.
    fn note_header(&mut self, header: &Header) {
        let mut before = std::mem::take(&mut self.groups);
        for (id, state) in &header.groups {
            let mut group = before.remove(id).unwrap_or_default();
            group.end_before(state.bounds.next.unwrap_or_default());
            group.start_at(state.bounds.first);
            group.may_lack_end = false;
            group.committed.clone_from(&state.committed);
            self.groups.insert(*id, group);
        }
        self.sequence = header.first_sequence;
        self.has_lost_frames = false;
    }

    /// Reads the intact frames of the next segment from `start` on, and returns the offset after
    /// the last one.
    fn read_frames(&mut self, segment: &Segment, start: u64) -> Result<u64, Fault> {
        let mut window = Window::new(segment);
        let mut offset = start;
        let mut end = start;
        while let Some((at, found)) =
            candidate(&mut window, offset, self.sequence..self.sequence + JUMP_FRAMES_MAX)?
        {
            let FrameAt::Good(_, body) = frame_at(&mut window, at, segment.size)? else {
                offset = at + FRAME_ALIGN;
                continue;
            };

            if found.sequence != self.sequence {
                self.note_lost_frames();
            }
            for (position, view) in decode(body).flatten() {
                self.note_record(view, at + (FRAME_HEADER_BYTES + position) as u64);
            }
            self.sequence = found.sequence + 1;
            end = at + found.total_bytes();
            offset = end;
        }
        Ok(end)
    }

    fn note_record(&mut self, view: View<'_>, offset: u64) {
        let unknown =
            SalvagedGroup { may_lack_end: self.has_lost_frames, ..SalvagedGroup::default() };
        let group = self.groups.entry(view.group()).or_insert(unknown);
        match view {
            View::Entry { index, length, .. } => {
                // This also makes up for a lost truncation.
                group.end_before(index.saturating_add(1));
                group.entries.insert(
                    index,
                    RecordPosition {
                        segment: self.segments.len(),
                        offset,
                        payload_bytes: length as usize,
                    },
                );
                group.may_lack_end = false;
            }
            View::Truncate { from, .. } => group.end_before(from.min(group.next).max(group.first)),
            View::Purge { upto, .. } => group.start_at(upto.saturating_add(1)),
            View::Committed { committed, .. } => {
                group.committed = Some(Bytes::copy_from_slice(committed))
            }
            View::Forget { group } => {
                self.groups.remove(&group);
            }
            View::Vote { .. } => {}
        }
    }
}

/// Returns the ids of all segments, oldest first.
fn segment_ids(disk: &dyn Disk) -> Result<Vec<u64>, Fault> {
    let names = disk.list().map_err(|error| {
        Fault::io(format!("listing the raft log's directory {}", disk.place("")), error)
    })?;
    let id_of = |name: &String| {
        if let FileKind::Segment(id) = FileKind::parse(name)? { Some(id) } else { None }
    };
    let mut ids: Vec<u64> = names.iter().filter_map(id_of).collect();
    ids.sort_unstable();
    Ok(ids)
}

/// Opens the segments that may be part of the log, oldest first, each with its header if that is
/// intact.
fn open_chain(disk: &dyn Disk, store: StoreId) -> Result<Vec<(Segment, Option<Header>)>, Fault> {
    let mut ids = segment_ids(disk)?;
    let mut chain = Vec::new();
    while let Some(id) = ids.pop() {
        let segment = Segment::open_unchecked(disk, id)?;
        let header = match segment.header() {
            Ok(header) if header.store != store => continue,
            Ok(header) => Some(header).filter(|header| header.id == id),
            Err(fault @ Fault::Io { .. }) => return Err(fault),
            Err(_) => None,
        };

        // The other files are left over from an interrupted recovery or roll.
        if let Some(header) = &header {
            ids.retain(|earlier| (header.oldest..=header.previous).contains(earlier));
        }
        chain.push((segment, header));
    }
    chain.reverse();
    Ok(chain)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::disk::SimulatedDisk;
    use crate::log::{Log, LogOptions, Record};

    const BUSY: PartitionId = PartitionId(2);
    const IDLE: PartitionId = PartitionId(3);

    /// Writes one entry of `IDLE`, and then ten of `BUSY`. Each of the three segments has up to
    /// four frames.
    fn written() -> SimulatedDisk {
        let disk = SimulatedDisk::new(1);
        let options =
            LogOptions { segment_bytes: 4600, spare_segments: 0, ..LogOptions::default() };
        let (mut log, _) =
            Log::open(Arc::new(disk.clone()), StoreId::default(), options).expect("opens");
        for (group, index) in [(IDLE, 0)].into_iter().chain((0..10).map(|index| (BUSY, index))) {
            log.write(&[Record::Entry {
                group,
                index,
                head: Bytes::new(),
                body: vec![7; 1000].into(),
            }])
            .expect("writes");
            log.sync().expect("syncs");
        }
        assert_eq!(log.reader().segments(), 3);
        disk
    }

    /// Returns the entries of `BUSY` that are lost, and whether `BUSY` and `IDLE` may lack their
    /// ends.
    fn lost_after(
        damage: impl FnOnce(&SimulatedDisk) -> std::io::Result<()>,
    ) -> (Vec<u64>, [bool; 2]) {
        let disk = written();
        damage(&disk).expect("damages");

        let log = SalvagedLog::read(&disk, StoreId::default()).expect("reads");
        let found: Vec<u64> =
            log.entries(BUSY, 0).map(|entry| entry.expect("is intact").0).collect();
        assert_eq!(log.group(BUSY).is_complete_from(0), found.len() == 10);
        (
            (0..10).filter(|index| !found.contains(index)).collect(),
            [BUSY, IDLE].map(|group| log.group(group).may_lack_end),
        )
    }

    #[test]
    fn only_the_damaged_frames_are_lost_and_every_loss_shows() {
        let [second, third] = [2, 3].map(|id| FileKind::Segment(id).name());
        assert_eq!(lost_after(|_| Ok(())), (vec![], [false, false]));
        assert_eq!(lost_after(|disk| disk.flip_bit(&second, 8 * 1500)), (vec![4], [false, false]));
        assert_eq!(lost_after(|disk| disk.remove(&second)), (vec![3, 4, 5, 6], [false, false]));
        assert_eq!(
            lost_after(|disk| disk.flip_bit(&third, 8 * 20)),
            (vec![], [false, false]),
            "a header"
        );
        assert_eq!(lost_after(|disk| disk.flip_bit(&third, 8 * 1500)), (vec![8], [false, true]));
        assert_eq!(lost_after(|disk| disk.truncate(&third, 1500)), (vec![8, 9], [true, true]));
        assert_eq!(lost_after(|disk| disk.truncate(&third, 0)), (vec![7, 8, 9], [true, true]));
    }
}

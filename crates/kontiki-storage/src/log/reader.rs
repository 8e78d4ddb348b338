//! Reads entries while the log is being written. The index gives an entry's location, `pread`
//! fetches its bytes, and its CRC verifies them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::{Fault, PartitionId};
use parking_lot::RwLock;

use super::index::{Index, Location};
use super::record::{ENTRY_HEADER_BYTES, entry_payload};
use super::segment::Segment;
use super::{RecoveredGroup, damaged};
use crate::disk::CallAges;

/// Entries at most this many bytes apart are read with one system call. Reading other groups'
/// records in between costs less than another call.
const GAP_BYTES_MAX: u64 = 4 * 1024;
/// The maximum bytes of one read call, unless a single entry is larger.
const RUN_BYTES_MAX: u64 = 1024 * 1024;

/// What the writer and its readers share.
#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) state: RwLock<State>,
    reads: CallAges,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) index: Index,
    /// The open segments, by id.
    pub(crate) segments: BTreeMap<u64, Arc<Segment>>,
    /// The bytes written to the newest segment.
    pub(crate) tail: u64,
    /// The newest segment that a relocation could not read, or 0.
    pub(crate) unreadable: u64,
}

/// The space that a group occupies in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footprint {
    /// The index of its first live entry.
    pub first: u64,
    /// The number of live entries.
    pub entries: u64,
    /// The payload bytes of the live entries.
    pub bytes: u64,
    /// The segment that holds the first live entry. Neither it nor any later segment can be
    /// recycled.
    pub segment: u64,
}

/// Reads entries, including those that are not durable yet. Cheap to clone, and usable from any
/// thread.
#[derive(Clone)]
pub struct LogReader {
    pub(crate) shared: Arc<Shared>,
}

/// Entries that are read with one call.
struct Run {
    segment: Arc<Segment>,
    start: u64,
    end: u64,
    /// Each entry's index and its offset in the segment.
    entries: Vec<(u64, u64)>,
}

impl LogReader {
    /// Returns the live entries of `range` in order, each as `head ++ body`. Stops before the entry
    /// that would exceed `bytes_max`, but returns at least one if any exists. If the start of the
    /// range has been purged, starts at the first live entry.
    pub fn read(
        &self,
        group: PartitionId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Bytes)>, Fault> {
        let mut entries = Vec::new();
        for run in self.plan(group, range, bytes_max)? {
            let _reading = self.shared.reads.begin();
            run.read(group, &mut entries)?;
        }
        Ok(entries)
    }

    /// Returns the file reads in progress.
    pub fn disk_reads(&self) -> &CallAges {
        &self.shared.reads
    }

    /// Looks up the entries' locations, and groups nearby entries into runs that take one read
    /// each. A run keeps its segment from being recycled.
    fn plan(
        &self,
        group: PartitionId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Run>, Fault> {
        let state = self.shared.state.read();
        let Some(found) = state.index.groups.get(&group) else { return Ok(Vec::new()) };
        let mut runs: Vec<Run> = Vec::new();
        let mut bytes = 0;
        for (index, Location { segment, offset, length }) in found.locations(range.start, range.end)
        {
            bytes += length as usize;
            if bytes > bytes_max && !runs.is_empty() {
                break;
            }

            let start = u64::from(offset);
            let end = u64::from(offset) + u64::from(length) + ENTRY_HEADER_BYTES as u64;
            match runs.last_mut() {
                Some(run) if run.takes(segment, start, end) => {
                    run.end = end;
                    run.entries.push((index, start));
                }
                _ => {
                    let segment = state.segments.get(&segment).cloned().ok_or_else(|| {
                        Fault::Invariant(format!(
                            "entry {index} of {group} is in raft log segment {segment}, which is \
                             not open"
                        ))
                    })?;
                    runs.push(Run { segment, start, end, entries: vec![(index, start)] });
                }
            }
        }
        Ok(runs)
    }

    /// The last index of a group; `None` if it has no live entries.
    pub fn last_index(&self, group: PartitionId) -> Option<u64> {
        self.shared.state.read().index.groups.get(&group)?.last_index()
    }

    /// Returns a group's state as recovery would report it, or `None` if the group is unknown.
    pub fn recovered(&self, group: PartitionId) -> Option<RecoveredGroup> {
        Some(self.shared.state.read().index.groups.get(&group)?.recovered())
    }

    /// Returns the space that a group occupies in the log, or `None` if it has no live entries.
    pub fn footprint(&self, group: PartitionId) -> Option<Footprint> {
        let state = self.shared.state.read();
        let found = state.index.groups.get(&group)?;
        let (segment, entries, bytes) = found.footprint()?;
        Some(Footprint { first: found.hard.bounds.first, entries, bytes, segment })
    }

    /// Returns the lowest log index such that the group's entries from there on total at most
    /// `bytes_max` bytes.
    pub fn tail_start(&self, group: PartitionId, bytes_max: u64) -> Option<u64> {
        Some(self.shared.state.read().index.groups.get(&group)?.tail_start(bytes_max))
    }

    /// Returns the segment of a group's first live entry at or after `index`, if there is one.
    pub fn segment_of(&self, group: PartitionId, index: u64) -> Option<u64> {
        let state = self.shared.state.read();
        let (_, location) = state.index.groups.get(&group)?.locations(index, u64::MAX).next()?;
        Some(location.segment)
    }

    /// Returns the index before which a group must be purged, so that it has no entry in the
    /// segments before `segment`.
    pub fn first_index_from(&self, group: PartitionId, segment: u64) -> Option<u64> {
        Some(self.shared.state.read().index.groups.get(&group)?.first_index_from(segment))
    }

    /// Returns how many bytes of frames, at most, the next recovery would read. Purged entries
    /// count too.
    pub fn recovery_bytes(&self) -> u64 {
        let state = self.shared.state.read();
        state.tail + state.segments.values().rev().skip(1).map(|sealed| sealed.size).sum::<u64>()
    }

    /// Returns the ids of the oldest and the newest segment, or `None` if there is none.
    pub fn segment_range(&self) -> Option<(u64, u64)> {
        let state = self.shared.state.read();
        Some((*state.segments.keys().next()?, *state.segments.keys().next_back()?))
    }

    /// Returns the total bytes of all segment files, excluding preallocated spare files.
    pub fn size_bytes(&self) -> u64 {
        self.shared.state.read().segments.values().map(|segment| segment.size).sum()
    }

    /// Returns the total bytes of the segments that are still needed: the active one, and those
    /// from the oldest live entry on.
    ///
    /// Use this figure, not [`Self::size_bytes`], to decide whether to purge. A purge lowers this
    /// figure at once, whereas the unneeded segments are recycled only when the active one is full,
    /// which can take days if few writes arrive.
    pub fn needed_bytes(&self) -> u64 {
        let state = self.shared.state.read();
        let oldest = state.index.oldest().map(|(_, segment)| segment).or(state
            .segments
            .keys()
            .next_back()
            .copied());
        state.segments.range(oldest.unwrap_or_default()..).map(|(_, segment)| segment.size).sum()
    }

    /// Returns the number of segments.
    pub fn segments(&self) -> usize {
        self.shared.state.read().segments.len()
    }

    /// Returns whether the log still has a segment that a relocation could not read. Such a log
    /// cannot be opened again.
    pub fn has_unreadable_segment(&self) -> bool {
        let state = self.shared.state.read();
        state.segments.contains_key(&state.unreadable)
    }

    /// The group that keeps the oldest segment from being recycled: purge it first if the log is
    /// over its budget.
    pub fn pinned_by(&self) -> Option<PartitionId> {
        self.shared.state.read().index.oldest().map(|(group, _)| group)
    }
}

impl Run {
    fn takes(&self, segment: u64, start: u64, end: u64) -> bool {
        self.segment.id == segment
            && start >= self.end
            && start - self.end <= GAP_BYTES_MAX
            && end - self.start <= RUN_BYTES_MAX
    }

    fn read(&self, group: PartitionId, out: &mut Vec<(u64, Bytes)>) -> Result<(), Fault> {
        let Segment { place, file, .. } = &*self.segment;
        let mut buf = vec![0; usize::try_from(self.end - self.start).unwrap_or_default()];
        let read = file.read_at(self.start, &mut buf);
        buf.truncate(read.map_err(|error| {
            Fault::io(format!("reading {place} at byte {}", self.start), error)
        })?);
        let bytes = Bytes::from(buf);
        for (index, offset) in &self.entries {
            let at = usize::try_from(offset - self.start).unwrap_or(usize::MAX).min(bytes.len());
            let payload = entry_payload(&bytes.slice(at..), group, *index).ok_or_else(|| {
                let detail = format!(
                    "here should be entry {index} of {group}, but its CRC-32 or its header is wrong"
                );
                damaged(place, *offset, &detail)
            })?;
            out.push((*index, payload));
        }
        Ok(())
    }
}

//! The in-memory index of the log: each group's hard state and the location of each of its live
//! entries. The writer updates it after each write, and shares it with the readers.
//!
//! ```text
//!   purged ─┐ first                      next
//!   ░░░░░░░░│ entry │ entry │ entry │ ...│          entries[i] is where entry `next - entries.len() + i` lies
//! ```
//!
//! During recovery, a group's lowest entries may have no location, because their segments are gone
//! and a later purge record will discard them. When recovery ends, every live entry must have a
//! location.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kontiki_types::PartitionId;
use kontiki_types::limits::{LOG_RECORD_BYTES_MAX, LOG_STATE_BYTES_MAX};

use super::RecoveredGroup;
use super::frame::FRAME_HEADER_BYTES;
use super::record::{Record, View};

/// The location of an entry's record, and the length of its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) segment: u64,
    pub(crate) offset: u32,
    pub(crate) length: u32,
}

impl Location {
    /// Returns the location of a record, or `None` if its offset is beyond 4 GiB.
    pub(crate) fn of(segment: u64, offset: u64, view: View<'_>) -> Option<Self> {
        let length = if let View::Entry { length, .. } = view { length } else { 0 };
        Some(Self { segment, offset: u32::try_from(offset).ok()?, length })
    }
}

/// The range of log indexes of a group's live (not purged or truncated) entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bounds {
    /// The index of the first live entry, or of the next entry if there is none.
    pub(crate) first: u64,
    /// The index that the next entry must have. `None` until the group has had an entry or a purge.
    pub(crate) next: Option<u64>,
    pub(crate) purged: Option<u64>,
}

impl Bounds {
    /// Applies a record to the bounds, or returns why the record is invalid at this point.
    fn step(&mut self, view: View<'_>) -> Result<(), String> {
        match view {
            View::Entry { group, index, .. } => {
                if index == u64::MAX || self.next.is_some_and(|next| next != index) {
                    let expected =
                        self.next.map_or("any index below the highest".to_owned(), |next| {
                            format!("index {next}")
                        });
                    return Err(format!(
                        "entry {index} of {group} does not follow: the log expects {expected}"
                    ));
                }
                if self.next.is_none() {
                    self.first = index;
                }
                self.next = Some(index + 1);
            }
            View::Truncate { from, .. } => {
                if let Some(next) = self.next.filter(|next| from < *next) {
                    self.next = Some(from.max(self.first).min(next));
                }
            }
            View::Purge { group, upto, .. } => {
                let after = upto.checked_add(1).ok_or_else(|| {
                    format!("the purge of {group} up to {upto} leaves no index to go on")
                })?;
                if self.purged.is_none_or(|purged| purged < upto) {
                    self.purged = Some(upto);
                    self.first = self.first.max(after);
                    self.next = Some(self.next.map_or(after, |next| next.max(after)));
                }
            }
            View::Vote { .. } | View::Committed { .. } => {}
            View::Forget { .. } => *self = Self::default(),
        }

        Ok(())
    }
}

/// The state of a group other than its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HardState {
    pub(crate) vote: Option<Bytes>,
    pub(crate) committed: Option<Bytes>,
    /// The caller's opaque data for the last purged index, `bounds.purged`. Empty if there has been
    /// no purge.
    pub(crate) purged_state: Bytes,
    pub(crate) bounds: Bounds,
}

/// One Raft group's hard state and the locations of its entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupIndex {
    pub(crate) hard: HardState,
    entries: VecDeque<Location>,
    /// Payload bytes of `entries`.
    bytes: u64,
}

impl GroupIndex {
    fn next(&self) -> u64 {
        self.hard.bounds.next.unwrap_or(self.hard.bounds.first)
    }

    /// Returns the log index of the first entry whose location on disk is known.
    fn base(&self) -> u64 {
        self.next() - self.entries.len() as u64
    }

    /// Returns the log index of the last live entry.
    pub(crate) fn last_index(&self) -> Option<u64> {
        (self.next() > self.hard.bounds.first).then(|| self.next() - 1)
    }

    /// Returns the group's state as recovery would report it.
    pub(crate) fn recovered(&self) -> RecoveredGroup {
        let hard = &self.hard;
        RecoveredGroup {
            vote: hard.vote.clone(),
            committed: hard.committed.clone(),
            purged: hard.bounds.purged.map(|upto| (upto, hard.purged_state.clone())),
            first_index: hard.bounds.first,
            last_index: self.last_index(),
        }
    }

    /// Returns the log indexes `[from, to)` of the live entries whose location on disk is unknown.
    pub(crate) fn missing(&self) -> Option<(u64, u64)> {
        let from = self.hard.bounds.first;
        (from < self.base()).then(|| (from, self.base()))
    }

    /// The segment of the first live entry.
    fn oldest_segment(&self) -> Option<u64> {
        self.entries.front().map(|location| location.segment)
    }

    /// Returns the segment of the first live entry, the number of entries with a location, and
    /// their payload bytes.
    pub(crate) fn footprint(&self) -> Option<(u64, u64, u64)> {
        Some((self.oldest_segment()?, self.entries.len() as u64, self.bytes))
    }

    /// Returns the lowest log index such that the entries from there on total at most `bytes_max`
    /// bytes.
    pub(crate) fn tail_start(&self, bytes_max: u64) -> u64 {
        let mut bytes = 0;
        let fits = self.entries.iter().rev().take_while(|location| {
            bytes += u64::from(location.length);
            bytes <= bytes_max
        });
        self.next() - fits.count() as u64
    }

    /// Returns the log index of the first entry in `segment` or a later one, or the next index if
    /// there is none.
    pub(crate) fn first_index_from(&self, segment: u64) -> u64 {
        self.base() + self.entries.partition_point(|location| location.segment < segment) as u64
    }

    /// Returns the locations of the entries in `[from, to)`, in order.
    pub(crate) fn locations(&self, from: u64, to: u64) -> impl Iterator<Item = (u64, Location)> {
        let base = self.base();
        let from = from.clamp(base, self.next());
        let skip = usize::try_from(from - base).unwrap_or(usize::MAX);
        (from..to).zip(self.entries.iter().skip(skip).copied())
    }

    fn apply(&mut self, view: View<'_>, location: Location) -> Result<(), String> {
        let base = self.base();
        let purged = self.hard.bounds.purged;
        self.hard.bounds.step(view)?;

        match view {
            View::Entry { .. } => {
                self.entries.push_back(location);
                self.bytes += u64::from(location.length);
                return Ok(());
            }
            View::Purge { state, .. } if self.hard.bounds.purged != purged => {
                self.hard.purged_state = Bytes::copy_from_slice(state);
            }
            View::Vote { vote, .. } => self.hard.vote = Some(Bytes::copy_from_slice(vote)),
            View::Committed { committed, .. } => {
                self.hard.committed = Some(Bytes::copy_from_slice(committed))
            }
            View::Truncate { .. } | View::Purge { .. } | View::Forget { .. } => {}
        }

        // Drop the locations that are now out of bounds: first those after the end, then those
        // before the start.
        let first = self.hard.bounds.first;
        let next = self.next();
        let keep = usize::try_from(next.saturating_sub(base))
            .unwrap_or(usize::MAX)
            .min(self.entries.len());
        let behind: u64 =
            self.entries.drain(keep..).map(|location| u64::from(location.length)).sum();
        let dead = usize::try_from(first.saturating_sub(base))
            .unwrap_or(usize::MAX)
            .min(self.entries.len());
        let before: u64 =
            self.entries.drain(..dead).map(|location| u64::from(location.length)).sum();
        self.bytes -= behind + before;
        Ok(())
    }
}

/// The in-memory index of all Raft groups.
#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    pub(crate) groups: BTreeMap<PartitionId, GroupIndex>,
}

impl Index {
    /// Builds the in-memory index from the hard states in a segment's header. No entry's location
    /// on disk is known yet.
    pub(crate) fn from_hard_states(states: &[(PartitionId, HardState)]) -> Self {
        let group = |(group, hard): &(PartitionId, HardState)| {
            (*group, GroupIndex { hard: hard.clone(), ..GroupIndex::default() })
        };
        Self { groups: states.iter().map(group).collect() }
    }

    /// Returns every group's hard state, for the header of the next segment.
    pub(crate) fn hard_states(&self) -> Vec<(PartitionId, HardState)> {
        self.groups.iter().map(|(group, index)| (*group, index.hard.clone())).collect()
    }

    /// Checks that the records may be appended in this order. Changes nothing.
    pub(crate) fn check(&self, records: &[Record]) -> Result<(), String> {
        let mut touched: BTreeMap<PartitionId, Bounds> = BTreeMap::new();
        for record in records {
            check_size(record)?;
            let group = record.group();
            let known =
                || self.groups.get(&group).map(|index| index.hard.bounds).unwrap_or_default();
            touched.entry(group).or_insert_with(known).step(record.view())?;
        }
        Ok(())
    }

    /// Applies one record; `location` matters for entries only.
    pub(crate) fn apply(&mut self, view: View<'_>, location: Location) -> Result<(), String> {
        if let View::Forget { group } = view {
            self.groups.remove(&group);
            return Ok(());
        }
        self.groups.entry(view.group()).or_default().apply(view, location)
    }

    /// Applies the records of the frame that starts at `offset` in a segment.
    pub(crate) fn apply_frame(
        &mut self,
        segment: u64,
        offset: u64,
        records: &[Record],
    ) -> Result<(), String> {
        let mut at = offset + FRAME_HEADER_BYTES as u64;
        for record in records {
            let view = record.view();
            let location = Location::of(segment, at, view)
                .ok_or_else(|| format!("a record at byte {at} of a segment"))?;
            self.apply(view, location)?;
            at += record.size_bytes() as u64;
        }
        Ok(())
    }

    /// Returns the group whose first live entry is in the oldest segment, and that segment.
    pub(crate) fn oldest(&self) -> Option<(PartitionId, u64)> {
        let places =
            self.groups.iter().filter_map(|(group, index)| Some((*group, index.oldest_segment()?)));
        places.min_by_key(|(_, segment)| *segment)
    }
}

fn check_size(record: &Record) -> Result<(), String> {
    let (what, actual, limit) = match record {
        Record::Entry { head, body, .. } => {
            ("entry", head.len() + body.len(), LOG_RECORD_BYTES_MAX)
        }
        Record::Purge { state, .. } => ("purge state", state.len(), LOG_STATE_BYTES_MAX),
        Record::Vote { vote, .. } => ("vote", vote.len(), LOG_STATE_BYTES_MAX),
        Record::Committed { committed, .. } => {
            ("commit point", committed.len(), LOG_STATE_BYTES_MAX)
        }
        Record::Truncate { .. } | Record::Forget { .. } => return Ok(()),
    };
    if actual > limit {
        return Err(format!(
            "the {what} of {} has {actual} bytes, the limit is {limit}",
            record.group()
        ));
    }
    Ok(())
}

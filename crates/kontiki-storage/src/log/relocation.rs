//! Bounds the log while some group cannot be purged. The newest segments are replaced by one that
//! has only their live entries, and the older ones stay where they are. So entries that are too
//! many to copy, or unreadable, need not be touched.
//!
//! ```text
//!   before:   7 ████ ◄─ 8 ███░ ◄─ 9 ░█░░ ◄─ 10 ░░░░ ◄─ 11 ░░█▁        █ live   ░ purged   ▁ unused
//!   after:    7 ████ ◄─ 8 ███░ ◄─ 12 ██▁▁
//! ```
//!
//! The new segment takes over the header of the first one that it replaces, and its records lead
//! from there to the present state. Recovery therefore sees an ordinary chain.
//!
//! **Invariant:** every group's entries and hard state stay the same, also after a crash, because
//! the new segment gets its name only when it is complete and durable.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::{Fault, PartitionId};

use super::frame::{FRAME_ALIGN, FRAME_HEADER_BYTES, FrameBuffer};
use super::header::Header;
use super::index::{Bounds, GroupIndex, Index};
use super::preallocation::Draft;
use super::reader::State;
use super::record::{ENTRY_HEADER_BYTES, Record};
use super::{Failure, Log, classify_early_fault};

/// Entries are copied in pieces of about this size, to bound the memory.
const PIECE_BYTES: usize = 1024 * 1024;
/// All writes wait for a relocation, so it copies more than this only if it would otherwise free
/// nothing.
const COPY_BYTES_USUAL: u64 = 128 * 1024 * 1024;
/// The most that a relocation copies. Offsets in a segment have 32 bits.
const COPY_BYTES_MAX: u64 = 3 * 1024 * 1024 * 1024;
/// The most that a frame adds to its records.
const FRAME_OVERHEAD_BYTES: u64 = FRAME_HEADER_BYTES as u64 + FRAME_ALIGN;
/// Room for the frame that ends a new segment.
const LAST_FRAME_BYTES: u64 = 2 * FRAME_OVERHEAD_BYTES;

/// Which segments a relocation replaces.
#[derive(Clone, Copy)]
struct Plan {
    /// The first of them. All later ones are replaced too.
    from: u64,
    /// The most room that their live entries can need.
    entry_bytes: u64,
}

/// Why a relocation has not taken place.
enum Obstacle {
    Unreadable { segment: u64, fault: Fault },
    Write(Failure),
}

impl Log {
    /// Frees the space of the purged entries that follow the oldest live one, if that is at least
    /// twice what must be copied. A segment that turns out to be unreadable is kept, and reported
    /// once to `on_damage`. On failure, the log is either unchanged or poisoned.
    pub fn relocate(&mut self, mut on_damage: impl FnMut(Fault)) -> Result<(), Fault> {
        self.sync()?;
        loop {
            let plan = plan(&self.shared.state.read());
            let Some(plan) = plan else { return Ok(()) };

            match self.replace_segments(plan) {
                Ok(()) => return Ok(()),
                Err(Obstacle::Unreadable { segment, fault }) => {
                    self.shared.state.write().unreadable = segment;
                    on_damage(fault);
                }
                Err(Obstacle::Write(Failure::Before(fault))) => return Err(fault),
                Err(Obstacle::Write(Failure::Midway(fault))) => return Err(self.end(fault)),
            }
        }
    }

    fn replace_segments(&mut self, Plan { from, entry_bytes }: Plan) -> Result<(), Obstacle> {
        let (index, first_replaced) = {
            let state = self.shared.state.read();
            (state.index.clone(), state.segments[&from].clone())
        };
        let start = first_replaced
            .header()
            .map_err(|fault| Obstacle::Unreadable { segment: from, fault })?;
        drop(first_replaced);

        let id = self.active.id + 1;
        let oldest = index
            .oldest()
            .map(|(_, segment)| segment)
            .filter(|oldest| *oldest < from)
            .unwrap_or(id);
        let records = hard_state_records(&start, &index, from);
        let record_bytes: u64 =
            records.iter().map(|record| record.size_bytes() as u64 + FRAME_OVERHEAD_BYTES).sum();
        let header_bytes = start.encode().len() as u64;

        let draft = self
            .spares
            .take(header_bytes + record_bytes + entry_bytes + LAST_FRAME_BYTES)
            .map_err(early)?;
        let header = Header { id, oldest, size: draft.size, ..start };
        let mut copy =
            Replacement { draft, id, index, tail: header_bytes, sequence: header.first_sequence };
        if let Err(obstacle) = self.fill_replacement(&mut copy, &header, &records, from) {
            self.spares.discard(&copy.draft);
            return Err(obstacle);
        }

        let Replacement { draft, index, tail, sequence, .. } = copy;
        self.next_sequence = sequence;
        self.synced = sequence - 1;
        self.activate(draft, id, tail, oldest..from, Some(index)).map_err(Obstacle::Write)
    }

    fn fill_replacement(
        &self,
        copy: &mut Replacement,
        header: &Header,
        records: &[Record],
        from: u64,
    ) -> Result<(), Obstacle> {
        let to_copy =
            |(group, found): (&PartitionId, &GroupIndex)| (*group, found.first_index_from(from));
        let firsts: Vec<_> = copy.index.groups.iter().map(to_copy).collect();

        copy.draft.write(0, &header.encode()).map_err(early)?;
        copy.append(records, self.frame_bytes_max)?;
        for (group, first) in &firsts {
            self.copy_entries(copy, *group, *first)?;
        }

        // A header can hold bounds that no records lead to.
        if copy.index.hard_states() != self.shared.state.read().index.hard_states() {
            return Err(refused("a relocation would change a group's hard state".to_owned()));
        }

        // Damage to the last frame would pass for a torn write, so that frame has no effect.
        let no_change =
            firsts.first().map(|(group, _)| Record::Truncate { group: *group, from: u64::MAX });
        copy.append(no_change.as_slice(), self.frame_bytes_max)
    }

    fn copy_entries(
        &self,
        copy: &mut Replacement,
        group: PartitionId,
        mut next: u64,
    ) -> Result<(), Obstacle> {
        let reader = self.reader();
        while let Some(segment) = reader.segment_of(group, next) {
            // A piece comes from one segment, so that a fault shows which segment must stay.
            let end = reader.first_index_from(group, segment + 1).unwrap_or(u64::MAX);
            let piece = reader.read(group, next..end, PIECE_BYTES);
            let piece = piece.map_err(|fault| Obstacle::Unreadable { segment, fault })?;

            next += piece.len() as u64;
            let record = |(index, body)| Record::Entry { group, index, head: Bytes::new(), body };
            let records: Vec<_> = piece.into_iter().map(record).collect();
            copy.append(&records, self.frame_bytes_max)?;
        }
        Ok(())
    }
}

/// Chooses the segments whose replacement frees the most, less twice the bytes to copy. Only those
/// after an unreadable one are eligible.
fn plan(state: &State) -> Option<Plan> {
    let (_, oldest) = state.index.oldest()?;
    let mut live_bytes = BTreeMap::<u64, u64>::new();
    for (_, location) in state.index.groups.values().flat_map(|group| group.locations(0, u64::MAX))
    {
        let bytes = u64::from(location.length) + ENTRY_HEADER_BYTES as u64 + FRAME_OVERHEAD_BYTES;
        *live_bytes.entry(location.segment).or_default() += bytes;
    }

    let mut best = None;
    let mut best_gain = 0;
    let mut freed = 0;
    let mut entry_bytes = 0;
    for (at, (id, segment)) in
        state.segments.range(oldest.max(state.unreadable + 1)..).rev().enumerate()
    {
        entry_bytes += live_bytes.get(id).unwrap_or(&0);
        if entry_bytes > if best.is_some() { COPY_BYTES_USUAL } else { COPY_BYTES_MAX } {
            break;
        }

        // The active segment only makes way for the new one.
        freed += if at == 0 { 0 } else { segment.size };
        let gain = freed.saturating_sub(2 * entry_bytes);
        if gain > best_gain {
            best_gain = gain;
            best = Some(Plan { from: *id, entry_bytes });
        }
    }
    best
}

/// Returns the records that lead from the hard states at the start of the segment `from` to the
/// present ones, and leave each group with only its entries in earlier segments.
fn hard_state_records(start: &Header, now: &Index, from: u64) -> Vec<Record> {
    let is_gone = |group: &PartitionId| !now.groups.contains_key(group);
    let gone = start.groups.iter().map(|(group, _)| *group).filter(is_gone);
    let mut records: Vec<_> = gone.map(|group| Record::Forget { group }).collect();

    for (&group, found) in &now.groups {
        let Bounds { first, next, purged } = found.hard.bounds;
        let first_copied = found.first_index_from(from);
        // A group without earlier entries starts afresh, because it may have been forgotten and
        // created again meanwhile.
        if first_copied == first {
            records.push(Record::Forget { group });
            // Only an entry can set a first index that does not follow a purge. The truncation
            // removes it again.
            if next.is_some() && purged.and_then(|upto| upto.checked_add(1)) != Some(first) {
                records.push(Record::Entry {
                    group,
                    index: first,
                    head: Bytes::new(),
                    body: Bytes::new(),
                });
            }
        }

        let recovered = found.recovered();
        records.push(Record::Truncate { group, from: first_copied });
        records.extend(recovered.purged.map(|(upto, state)| Record::Purge { group, upto, state }));
        records.extend(recovered.vote.map(|vote| Record::Vote { group, vote }));
        records.extend(recovered.committed.map(|committed| Record::Committed { group, committed }));
    }
    records
}

/// The new segment while it is written, and the index that the log will have with it.
struct Replacement {
    draft: Draft,
    id: u64,
    index: Index,
    tail: u64,
    sequence: u64,
}

impl Replacement {
    fn append(&mut self, mut records: &[Record], frame_bytes_max: usize) -> Result<(), Obstacle> {
        let mut frame = FrameBuffer::default();
        while !records.is_empty() {
            let (now, later) = records.split_at(frame.fill(records, frame_bytes_max));
            // No frame is visible before all are durable.
            let bytes = frame.finish(self.id, self.sequence, self.sequence - 1);
            self.draft.write(self.tail, bytes).map_err(early)?;
            self.index.apply_frame(self.id, self.tail, now).map_err(refused)?;

            self.tail += bytes.len() as u64;
            self.sequence += 1;
            records = later;
        }
        Ok(())
    }
}

fn early(fault: Fault) -> Obstacle {
    Obstacle::Write(classify_early_fault(fault))
}

fn refused(detail: String) -> Obstacle {
    Obstacle::Write(Failure::Before(Fault::Invariant(detail)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kontiki_types::StoreId;

    use super::*;
    use crate::disk::SimulatedDisk;
    use crate::log::LogOptions;

    #[test]
    fn impossible_bounds_fail_a_relocation_but_not_the_log() {
        for purged in [9, u64::MAX] {
            let options = LogOptions { segment_bytes: 1024, ..LogOptions::default() };
            let (mut log, _) =
                Log::open(Arc::new(SimulatedDisk::new(1)), StoreId::default(), options)
                    .expect("opens");
            let entry = Record::Entry {
                group: PartitionId(1),
                index: 0,
                head: Bytes::new(),
                body: Bytes::new(),
            };
            log.write(&[entry]).and_then(|()| log.shrink()).expect("writes");

            let mut odd = GroupIndex::default();
            odd.hard.bounds = Bounds { first: 3, next: Some(3), purged: Some(purged) };
            log.shared.state.write().index.groups.insert(PartitionId(2), odd);
            assert!(matches!(log.relocate(drop), Err(Fault::Invariant(_))) && log.is_alive());
        }
    }
}

//! A zone map of a watched range: for each page that a pass has read, the lowest version that was
//! still to be delivered there. If a backlog needs several passes, the later ones skip the zones
//! that have nothing for them.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use kontiki_types::{KeyRange, Version};

/// The memory for the zones of one watch. Keys beyond them are read by every pass.
const BYTES_MAX: usize = 256 * 1024;
/// The memory of a zone apart from its key, which it shares with its neighbour.
const ZONE_BYTES: usize = 96;

/// Key ranges that do not overlap, each with a lower bound on its undelivered versions.
#[derive(Debug, Default)]
pub(super) struct Zones {
    by_start: BTreeMap<Bytes, (Bytes, Version)>,
    bytes: usize,
}

impl Zones {
    /// Returns the first part of `rest` that may have undelivered versions up to `upto`. It ends
    /// where the next zone begins.
    pub(super) fn first_due(&self, rest: &KeyRange, upto: Version) -> Option<KeyRange> {
        let mut start = &rest.start;
        while let Some((end, _)) = self.by_start.get(start).filter(|(_, lowest)| *lowest > upto) {
            if *end == rest.end {
                return None;
            }
            start = end;
        }

        let next = self.by_start.range::<Bytes, _>((Excluded(start), Unbounded)).next();
        Some(KeyRange::new(start.clone(), next.map_or(&rest.end, |(start, _)| start).clone()))
    }

    /// Records the lowest undelivered version in `read`, which is the beginning of a result of
    /// [`Zones::first_due`].
    pub(super) fn note(&mut self, read: KeyRange, lowest: Version) {
        if let Some(zone) = self.by_start.get_mut(&read.start) {
            *zone = (read.end, lowest);
        } else if self.bytes < BYTES_MAX {
            self.bytes += ZONE_BYTES + read.start.len();
            self.by_start.insert(read.start, (read.end, lowest));
        }
    }
}

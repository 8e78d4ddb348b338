//! Adds up the live bytes of consecutive records, in a histogram from which a split key is chosen.

use kontiki_types::Fault;

use crate::engine::Cursor;
use crate::engine::sampler::{RECORD_EFFORT_BYTES, record_bytes};
use crate::mvcc::{self, Kind};
use crate::schema;

/// The number of a key's versions that are stepped over before a seek skips the rest.
const STEPS_BEFORE_SEEK: usize = 8;
/// The maximum number of histogram buckets (`Stretch`) that one scan keeps.
const STRETCHES_MAX: usize = 128;

/// A histogram bucket: the bytes of the consecutive records that start at the key prefix `from`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stretch {
    pub(super) from: Vec<u8>,
    pub(super) bytes: u64,
}

/// The totals that a scan over records has accumulated.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) live_bytes: u64,
    read_bytes: u64,
    records: u64,
    pub(super) stretches: Vec<Stretch>,
    /// A new histogram bucket begins once the current one holds this many bytes.
    stretch_bytes: u64,
}

impl Tally {
    /// Advances key by key, from `from` until the cursor ends or `bytes_max` more bytes have been
    /// read. Returns where to resume.
    pub(super) fn walk(
        &mut self,
        cursor: &mut dyn Cursor,
        from: &[u8],
        bytes_max: u64,
    ) -> Result<Option<Vec<u8>>, Fault> {
        let read_bytes_max = self.read_bytes.saturating_add(bytes_max);
        let mut part = Vec::new();
        cursor.seek(from)?;
        while cursor.valid() {
            if self.read_bytes >= read_bytes_max {
                return Ok(Some(key_part(cursor)?.to_vec()));
            }
            part.clear();
            part.extend_from_slice(key_part(cursor)?);
            if mvcc::kind(cursor.key(), cursor.value())? == Kind::Put {
                self.add(&part, record_bytes(cursor));
            }
            self.pass_versions(cursor, &mut part)?;
        }
        Ok(None)
    }

    fn pass_versions(&mut self, cursor: &mut dyn Cursor, part: &mut Vec<u8>) -> Result<(), Fault> {
        for _ in 0..STEPS_BEFORE_SEEK {
            self.read_bytes += record_bytes(cursor);
            self.records += 1;
            cursor.next()?;
            if !cursor.key().starts_with(part) {
                return Ok(());
            }
        }
        part.extend([0xff; schema::VERSION_BYTES + 1]);
        cursor.seek(part)
    }

    fn add(&mut self, part: &[u8], bytes: u64) {
        self.live_bytes += bytes;
        if let Some(open) = self.stretches.last_mut().filter(|open| open.bytes < self.stretch_bytes)
        {
            open.bytes += bytes;
            return;
        }
        if self.stretches.len() == STRETCHES_MAX {
            let join = |[first, second]: &[Stretch; 2]| Stretch {
                from: first.from.clone(),
                bytes: first.bytes + second.bytes,
            };
            self.stretches = self.stretches.as_chunks().0.iter().map(join).collect();
            self.stretch_bytes = self.live_bytes / self.stretches.len() as u64;
        }
        self.stretches.push(Stretch { from: part.to_vec(), bytes });
    }

    pub(super) fn effort_bytes(&self) -> u64 {
        self.read_bytes + self.records * RECORD_EFFORT_BYTES
    }
}

/// Returns the start of the histogram bucket that comes closest to having half of the bytes before
/// it.
pub(super) fn middle_of(stretches: &[Stretch], live_bytes: u64) -> Option<&[u8]> {
    let first = &stretches.first()?.from;
    let before = stretches.iter().scan(0, |sum, stretch| {
        Some((std::mem::replace(sum, *sum + stretch.bytes), &stretch.from))
    });
    let inner = before.filter(|(_, from)| *from != first);
    inner.min_by_key(|(before, _)| before.abs_diff(live_bytes / 2)).map(|(_, from)| from.as_slice())
}

/// Like [`middle_of`], but only if at least a fifth of the bytes lies on each side.
pub(super) fn even_middle_of(stretches: &[Stretch]) -> Option<&[u8]> {
    let all: u64 = stretches.iter().map(|stretch| stretch.bytes).sum();
    let middle = middle_of(stretches, all)?;
    let before: u64 = stretches
        .iter()
        .filter(|stretch| stretch.from.as_slice() < middle)
        .map(|stretch| stretch.bytes)
        .sum();
    (before.min(all - before) >= all / 5).then_some(middle)
}

pub(super) fn key_part(cursor: &dyn Cursor) -> Result<&[u8], Fault> {
    schema::split_data(cursor.key()).map(|(part, _)| part).ok_or_else(|| no_data(cursor.key()))
}

pub(super) fn no_data(key: &[u8]) -> Fault {
    schema::corrupt(key, "it is stored among the data records, but is not one")
}

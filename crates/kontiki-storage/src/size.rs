//! Estimates the live bytes of a key range, and finds a key that divides them in half. Live bytes are the uncompressed
//! records of the newest versions, excluding tombstones. That is the size of a snapshot without history.
//!
//! ```text
//!   little in table files   read the whole range                                                exact
//!   otherwise               memtables:    read all of the range                                 exact
//!                           table files:  bisect the range into slices of known size on disk,
//!                                         sample a run in each 16th: live bytes per disk byte   about 2 MiB are read
//! ```
//!
//! A *run* is a sample of consecutive records. The runs account for compression, old versions and tombstones all at once. Sizes
//! on disk come from the tables' indexes, so a table that extends beyond the range counts only in part.

use bytes::Bytes;
use kontiki_types::{Fault, KeyRange, Version};

use crate::engine::{Cursor, Engine, View};
use crate::mvcc::{self, Kind};
use crate::schema;

/// A range with at most this many bytes in table files is read completely, unless that means reading more than
/// [`WHOLE_READ_BYTES_MAX`].
const WHOLE_TABLE_BYTES_MAX: u64 = 2 * 1024 * 1024;
const WHOLE_READ_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The range is bisected until each slice holds at most `1 / SLICES` of its bytes on disk. This bounds the error of the middle
/// key.
const SLICES: u64 = 48;
/// The maximum number of bisections. Without a limit, keys such as `ab`, `aab` and `aaab` would need one bisection each.
const HALVINGS_MAX: usize = 512;
/// The maximum number of runs of consecutive records that are sampled.
const RUNS: u64 = 16;
/// The bytes in a sampled run of records. This is 16 blocks, because sizes on disk are known only in whole blocks.
const RUN_BYTES: u64 = 128 * 1024;
/// A sampled run that has found only memtable records is extended up to this many bytes.
const RUN_BYTES_MAX: u64 = 8 * RUN_BYTES;
/// The number of a key's versions that are stepped over before a seek skips the rest.
const STEPS_BEFORE_SEEK: usize = 8;
/// The maximum number of histogram buckets (`Stretch`) that one scan keeps.
const STRETCHES_MAX: usize = 128;
/// The maximum number of attempts, if flushes and compactions change the table files during an estimate.
const ATTEMPTS: usize = 3;
/// A middle key longer than this many bytes is shortened as much as possible without changing which keys it separates. As a split
/// key, it goes into every copy of the partition map.
const MIDDLE_BYTES: usize = 64;
/// A range counts as growing at its end if this many of its last keys are new.
const END_KEYS: usize = 8;
/// The fixed cost of reading a record, expressed as the number of bytes that take as long to read.
const RECORD_EFFORT_BYTES: u64 = 256;

/// The size of a key range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Size {
    /// The bytes of the keys and values of the newest versions, with about 18 bytes of framing each.
    pub live_bytes: u64,
    /// The larger of the live bytes and the bytes in table files. The latter include old versions, but are compressed.
    pub stored_bytes: u64,
    /// An internal key with about half of the live bytes before it. `None` if the range has fewer than two keys.
    pub middle: Option<Bytes>,
    /// An internal key with about half of the stored bytes before it. `None` if no key leaves at least a fifth of those bytes on
    /// each side, which can happen because a split cannot divide the versions of one key.
    pub stored_middle: Option<Bytes>,
    /// When keys were last appended at the end of the range. Of the range's last few keys, this is the version of the one that
    /// was written least recently. `None` unless that version is newer than the version of the range's first key.
    pub end_written: Option<Version>,
    /// The cost of computing the estimate, in bytes read. Each byte takes roughly a nanosecond.
    pub effort_bytes: u64,
}

/// Estimates the size of the data in `range`. Blocks, because it reads the range's memtable records and up to a few MiB of
/// table files, bypassing the block cache.
pub fn estimate(engine: &dyn Engine, range: &KeyRange) -> Result<Size, Fault> {
    let (from, to) = schema::data(range);
    let mut size = Size::default();
    for _ in 0..ATTEMPTS {
        let table_bytes = engine.table_bytes(&from, &to)?;
        let view = engine.view();
        let (all, bounds) = (view.cursor(&from, &to)?, (&from[..], &to[..]));
        let mut survey = Survey { engine, view: &*view, bounds, all, on_disk: Vec::new(), effort_bytes: size.effort_bytes };
        let stretches = survey.stretches(&from, &to, table_bytes)?;
        let live_bytes = stretches.iter().map(|stretch| stretch.bytes).sum();
        let middle = middle_of(&stretches, live_bytes).map(|middle| survey.shortened(middle)).transpose()?;
        let on_disk = std::mem::take(&mut survey.on_disk);
        let stored = if table_bytes > live_bytes && !on_disk.is_empty() { &on_disk } else { &stretches };
        let stored_middle = even_middle_of(stored).map(|middle| survey.shortened(middle)).transpose()?;
        let (stored_bytes, end_written) = (table_bytes.max(live_bytes), survey.end_written(&from, &to)?);
        size = Size { live_bytes, stored_bytes, middle, stored_middle, end_written, effort_bytes: survey.effort_bytes };
        if engine.table_bytes(&from, &to)?.abs_diff(table_bytes) <= table_bytes / 32 {
            break;
        }
    }
    Ok(size)
}

/// A histogram bucket: the bytes of the consecutive records that start at the key prefix `from`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stretch {
    from: Vec<u8>,
    bytes: u64,
}

/// A part of the range, `[from, to)`, and its bytes in tables.
struct Slice {
    from: Vec<u8>,
    to: Vec<u8>,
    table_bytes: u64,
    is_one_key: bool,
}

/// The totals that a scan over records has accumulated.
#[derive(Default)]
struct Tally {
    live_bytes: u64,
    read_bytes: u64,
    records: u64,
    stretches: Vec<Stretch>,
    /// A new histogram bucket begins once the current one holds this many bytes.
    stretch_bytes: u64,
}

impl Tally {
    /// Advances key by key, up to `to` or until `read_bytes_max` bytes have been read. Returns whether it reached `to`.
    fn walk(&mut self, cursor: &mut dyn Cursor, to: &[u8], read_bytes_max: u64) -> Result<bool, Fault> {
        let mut part = Vec::new();
        while cursor.valid() && cursor.key() < to {
            if self.read_bytes >= read_bytes_max {
                return Ok(false);
            }
            part.clear();
            part.extend_from_slice(key_part(cursor)?);
            if mvcc::kind(cursor.key(), cursor.value())? == Kind::Put {
                self.add(&part, record_bytes(cursor));
            }
            self.pass_versions(cursor, &mut part)?;
        }
        Ok(true)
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
        if let Some(open) = self.stretches.last_mut().filter(|open| open.bytes < self.stretch_bytes) {
            open.bytes += bytes;
            return;
        }
        if self.stretches.len() == STRETCHES_MAX {
            let join = |pair: &[Stretch]| Stretch { from: pair[0].from.clone(), bytes: pair[0].bytes + pair[1].bytes };
            self.stretches = self.stretches.chunks_exact(2).map(join).collect();
            self.stretch_bytes = self.live_bytes / self.stretches.len() as u64;
        }
        self.stretches.push(Stretch { from: part.to_vec(), bytes });
    }

    fn effort_bytes(&self) -> u64 {
        self.read_bytes + self.records * RECORD_EFFORT_BYTES
    }
}

/// The state of one size estimate: a cursor over all records of a view, and the read cost so far.
struct Survey<'a> {
    engine: &'a dyn Engine,
    view: &'a dyn View,
    bounds: (&'a [u8], &'a [u8]),
    all: Box<dyn Cursor + 'a>,
    /// The distribution of the bytes in table files, if [`Survey::stretches`] has bisected the range.
    on_disk: Vec<Stretch>,
    effort_bytes: u64,
}

impl Survey<'_> {
    /// Replaces the cursor, which keeps its table files on the disk even after they are compacted. With large values, an estimate
    /// can take a second, and that is long enough for such files to fill a disk's reserve.
    fn renew_cursor(&mut self) -> Result<(), Fault> {
        self.all = self.view.cursor(self.bounds.0, self.bounds.1)?;
        Ok(())
    }

    /// Returns the distribution of the live bytes, as histogram buckets in key order.
    fn stretches(&mut self, from: &[u8], to: &[u8], table_bytes: u64) -> Result<Vec<Stretch>, Fault> {
        if table_bytes <= WHOLE_TABLE_BYTES_MAX {
            let mut whole = Tally::default();
            self.all.seek(from)?;
            let is_complete = whole.walk(self.all.as_mut(), to, WHOLE_READ_BYTES_MAX)?;
            self.effort_bytes += whole.effort_bytes();
            if is_complete {
                return Ok(whole.stretches);
            }
        }
        let mut stretches = self.in_memory(from, to)?.stretches;
        let slices = self.slices(from, to, table_bytes)?;
        let (mut begin, mut bytes) = (0, 0);
        for (at, slice) in slices.iter().enumerate() {
            bytes += slice.table_bytes;
            // A slice that is filled by the versions of one key is not representative of its neighbours, so it is sampled
            // separately.
            let is_apart = slice.is_one_key || slices.get(at + 1).is_none_or(|next| next.is_one_key);
            if is_apart || bytes > table_bytes / RUNS {
                stretches.extend(self.in_tables(&slices[begin..=at])?);
                (begin, bytes) = (at + 1, 0);
            }
        }
        self.on_disk = slices.into_iter().map(|slice| Stretch { from: slice.from, bytes: slice.table_bytes }).collect();
        stretches.retain(|stretch| stretch.bytes > 0);
        stretches.sort_unstable();
        Ok(stretches)
    }

    fn in_memory(&mut self, from: &[u8], to: &[u8]) -> Result<Tally, Fault> {
        let (mut tally, mut memory) = (Tally::default(), self.engine.memory_cursor(self.bounds.0, self.bounds.1)?);
        memory.seek(from)?;
        tally.walk(memory.as_mut(), to, u64::MAX)?;
        self.effort_bytes += tally.effort_bytes();
        Ok(tally)
    }

    /// Estimates, for consecutive slices of the range, the live bytes of the keys that are only in table files. It extrapolates
    /// from a run of records at the start of the first slice.
    fn in_tables(&mut self, slices: &[Slice]) -> Result<Vec<Stretch>, Fault> {
        let table_bytes: u64 = slices.iter().map(|slice| slice.table_bytes).sum();
        let (Some(first), Some(last), 1..) = (slices.first(), slices.last(), table_bytes) else { return Ok(Vec::new()) };
        let mut run = Tally::default();
        self.renew_cursor()?;
        self.all.seek(&first.from)?;
        let (end, run_table_bytes) = loop {
            if run.walk(self.all.as_mut(), &last.to, run.read_bytes + RUN_BYTES)? {
                break (last.to.clone(), table_bytes);
            }
            let end = key_part(self.all.as_ref())?.to_vec();
            let run_table_bytes = self.engine.table_bytes(&first.from, &end)?;
            if run_table_bytes > 0 || run.read_bytes >= RUN_BYTES_MAX {
                break (end, run_table_bytes);
            }
        };
        self.effort_bytes += run.effort_bytes();
        let run_live_bytes = run.live_bytes.saturating_sub(self.in_memory(&first.from, &end)?.live_bytes);
        let live_bytes = |slice: &Slice| {
            let scaled = (u128::from(slice.table_bytes) * u128::from(run_live_bytes)).checked_div(run_table_bytes.into());
            scaled.and_then(|scaled| u64::try_from(scaled).ok()).unwrap_or(slice.table_bytes)
        };
        Ok(slices.iter().map(|slice| Stretch { from: slice.from.clone(), bytes: live_bytes(slice) }).collect())
    }

    /// Bisects the largest slice until all are small. The slices cover the range, and each starts at an existing key.
    fn slices(&mut self, from: &[u8], to: &[u8], table_bytes: u64) -> Result<Vec<Slice>, Fault> {
        self.all.seek(from)?;
        if !self.all.valid() {
            return Ok(Vec::new());
        }
        let from = key_part(self.all.as_ref())?.to_vec();
        let mut slices =
            vec![Slice { table_bytes: self.engine.table_bytes(&from, to)?, from, to: to.to_vec(), is_one_key: false }];
        for _ in 0..HALVINGS_MAX {
            let large = slices.iter_mut().filter(|slice| !slice.is_one_key && slice.table_bytes > table_bytes / SLICES);
            let Some(slice) = large.max_by_key(|slice| slice.table_bytes) else { break };
            let Some(between) = self.between(slice)? else {
                slice.is_one_key = true;
                continue;
            };
            let left_bytes = self.engine.table_bytes(&slice.from, &between)?.min(slice.table_bytes);
            let to = std::mem::replace(&mut slice.to, between.clone());
            let right_bytes = std::mem::replace(&mut slice.table_bytes, left_bytes) - left_bytes;
            slices.push(Slice { from: between, to, table_bytes: right_bytes, is_one_key: false });
        }
        self.effort_bytes += slices.len() as u64 * RUN_BYTES / 4;
        slices.sort_unstable_by(|a, b| a.from.cmp(&b.from));
        Ok(slices)
    }

    /// Returns the first key prefix at or after the midpoint between a slice's first and last key, judged by the first byte
    /// in which they differ. Returns `None` if the slice has only one key.
    fn between(&mut self, slice: &Slice) -> Result<Option<Vec<u8>>, Fault> {
        self.renew_cursor()?;
        self.all.seek_for_prev(&slice.to)?;
        let last = key_part(self.all.as_ref())?;
        let Some(at) = slice.from.iter().zip(last).position(|(first, last)| first != last) else { return Ok(None) };
        let mut middle = last[..=at].to_vec();
        middle[at] -= last[at].saturating_sub(slice.from[at]) / 2;
        self.all.seek(&middle)?;
        Ok(Some(key_part(self.all.as_ref())?.to_vec()))
    }

    /// Decodes the internal key from a key prefix. A long key is truncated, but keeps enough bytes to sort after the
    /// preceding key.
    fn shortened(&mut self, part: &[u8]) -> Result<Bytes, Fault> {
        let internal = |part: &[u8]| schema::data_key(part).ok_or_else(|| no_data(part));
        let key = internal(part)?;
        self.all.seek_for_prev(part)?;
        if key.len() <= MIDDLE_BYTES || !self.all.valid() {
            return Ok(key);
        }
        let before = internal(key_part(self.all.as_ref())?)?;
        let shared = key.iter().zip(&before).take_while(|(own, other)| own == other).count();
        Ok(key.slice(..(shared + 1).clamp(MIDDLE_BYTES, key.len())))
    }

    fn end_written(&mut self, from: &[u8], to: &[u8]) -> Result<Option<Version>, Fault> {
        let version = |cursor: &dyn Cursor| schema::split_data(cursor.key()).map(|(_, version)| version);
        let (mut before, mut oldest) = (to.to_vec(), Some(Version(u64::MAX)));
        for _ in 0..END_KEYS {
            self.renew_cursor()?;
            self.all.seek_for_prev(&before)?;
            if !self.all.valid() {
                return Ok(None);
            }
            before = key_part(self.all.as_ref())?.to_vec();
            self.all.seek(&before)?;
            oldest = oldest.min(version(self.all.as_ref()));
        }
        self.all.seek(from)?;
        Ok(oldest.filter(|_| oldest > version(self.all.as_ref())))
    }
}

/// Returns the start of the histogram bucket that comes closest to having half of the bytes before it.
fn middle_of(stretches: &[Stretch], live_bytes: u64) -> Option<&[u8]> {
    let first = &stretches.first()?.from;
    let before = stretches.iter().scan(0, |sum, stretch| Some((std::mem::replace(sum, *sum + stretch.bytes), &stretch.from)));
    let inner = before.filter(|(_, from)| *from != first);
    inner.min_by_key(|(before, _)| before.abs_diff(live_bytes / 2)).map(|(_, from)| from.as_slice())
}

/// Like [`middle_of`], but only if at least a fifth of the bytes lies on each side.
fn even_middle_of(stretches: &[Stretch]) -> Option<&[u8]> {
    let all: u64 = stretches.iter().map(|stretch| stretch.bytes).sum();
    let middle = middle_of(stretches, all)?;
    let before: u64 = stretches.iter().filter(|stretch| stretch.from.as_slice() < middle).map(|stretch| stretch.bytes).sum();
    (before.min(all - before) >= all / 5).then_some(middle)
}

fn record_bytes(cursor: &dyn Cursor) -> u64 {
    (cursor.key().len() + cursor.value().len()) as u64
}

fn key_part(cursor: &dyn Cursor) -> Result<&[u8], Fault> {
    schema::split_data(cursor.key()).map(|(part, _)| part).ok_or_else(|| no_data(cursor.key()))
}

fn no_data(key: &[u8]) -> Fault {
    Fault::corrupt(schema::place(key), "it is stored among the data records, but is not one")
}

#[cfg(test)]
mod tests;

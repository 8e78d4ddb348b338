//! Measures the live bytes of a key range, and finds a key that divides them in half. Live bytes
//! are the uncompressed records of the newest versions, excluding tombstones. That is the size of a
//! snapshot without history.
//!
//! ```text
//!   little in table files   count the whole range
//!   otherwise               count the memtables, and sample the table files
//!                           ├─ the sample is conclusive        done
//!                           ├─ a larger one would be cheap     sample again
//!                           └─ otherwise                       count the whole range
//! ```
//!
//! A sample is conclusive if its standard error is small, and if what it may have missed altogether
//! cannot matter. The fewer live bytes it finds for each stored byte, the more draws the second
//! condition takes.
//!
//! A quick sample has too few draws to rule out missed data by itself. But a range cannot hold more
//! than its last thorough size plus the bytes written since. A quick sample that comes close to
//! this ceiling has missed nothing that matters.

mod tally;

use bytes::Bytes;
use kontiki_types::{Fault, KeyRange, Version};

use self::tally::{Stretch, Tally, even_middle_of, key_part, middle_of, no_data};
use crate::engine::sampler::{self, PAGE_BYTES, SEEK_EFFORT_BYTES, Sampler, Unit};
use crate::engine::{Cursor, Engine};
use crate::schema;

/// A range with at most this many bytes in table files is counted, unless that costs more than
/// [`QUICK_EFFORT_BYTES`].
const WHOLE_TABLE_BYTES_MAX: u64 = 2 * 1024 * 1024;
/// A quick measurement begins no further sample or count that would cost more than this.
const QUICK_EFFORT_BYTES: u64 = 32 * 1024 * 1024;
/// The draws of the first sample. This also bounds the error of the middle key.
const FIRST_DRAWS: u64 = 40;
/// The draws that a sample needs if it finds one live byte for each stored byte. LZ4 compresses up
/// to 255 times, so a thousandth of the stored bytes can hold a fifth of the live bytes. A thorough
/// sample expects at least four draws there.
const QUICK_DRAWS: f64 = 32.0;
const THOROUGH_DRAWS: f64 = 4096.0;
/// The largest standard error of a conclusive sample, as a fraction of the size.
const ERROR_MAX: f64 = 0.04;
/// The maximum number of attempts, if flushes move records from the memtables to the table files
/// during a sample.
const ATTEMPTS: usize = 3;
/// A middle key longer than this many bytes is shortened as much as possible without changing which
/// keys it separates. As a split key, it goes into every copy of the partition map.
const MIDDLE_BYTES: usize = 64;
/// A range counts as growing at its end if this many of its last keys are new.
const END_KEYS: usize = 8;

/// How far a size can be trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Precision {
    /// From a sample of bounded cost. It is too low if a small share of the stored bytes holds much
    /// of the live data.
    Quick,
    /// Within 20 % for data of any shape. It may cost as much as a count.
    Thorough,
    /// Every key was counted.
    #[default]
    Exact,
}

/// The size of a key range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Size {
    /// The bytes of the keys and values of the newest versions, with about 18 bytes of framing
    /// each.
    pub live_bytes: u64,
    /// The larger of the live bytes and the bytes in table files. The latter include old versions,
    /// but are compressed.
    pub stored_bytes: u64,
    /// An internal key with about half of the live bytes before it. `None` if the range has fewer
    /// than two keys.
    pub middle: Option<Bytes>,
    /// An internal key with about half of the stored bytes before it. `None` if no key leaves at
    /// least a fifth of those bytes on each side, which can happen because a split cannot divide
    /// the versions of one key.
    pub stored_middle: Option<Bytes>,
    /// When keys were last appended at the end of the range. Of the range's last few keys, this is
    /// the version of the one that was written least recently. `None` unless that version is newer
    /// than the version of the range's first key.
    pub end_written: Option<Version>,
    /// The cost of computing the estimate, in bytes read. Each byte takes roughly a nanosecond.
    pub effort_bytes: u64,
    /// The precision that was reached, which is at least the requested one.
    pub precision: Precision,
    /// The standard error, if the sample was not conclusive.
    doubt_bytes: Option<u64>,
    /// The live bytes of the latest measurement that was better than quick, and whether a small
    /// sample misjudged the range then.
    verified_bytes: u64,
    is_misleading: bool,
    baseline: Option<Baseline>,
}

/// A thorough size, and the replica's counter of written bytes when its measurement began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Baseline {
    live_bytes: u64,
    written_bytes: u64,
}

impl Size {
    /// Raises a new, conclusive quick sample to [`Precision::Thorough`] if it is within an eighth
    /// of the most that the range can hold. `written_bytes` is `MachineReader::written_bytes` from
    /// before the measurement, and `previous` is the last result.
    #[must_use]
    pub fn confirmed_by(mut self, written_bytes: u64, previous: Option<&Self>) -> Self {
        if self.precision > Precision::Quick {
            self.baseline = Some(Baseline { live_bytes: self.live_bytes, written_bytes });
            return self;
        }
        let Some(&Self { baseline: Some(baseline), is_misleading, .. }) = previous else {
            return self;
        };

        let ceiling =
            baseline.live_bytes.saturating_add(written_bytes.wrapping_sub(baseline.written_bytes));
        if self.doubt_bytes.is_some() || self.live_bytes.abs_diff(ceiling) > ceiling / 8 {
            return self;
        }
        Self {
            precision: Precision::Thorough,
            verified_bytes: self.live_bytes,
            is_misleading,
            baseline: Some(baseline),
            ..self
        }
    }

    /// Combines this size with the previous one of the same range. The last thorough size stays
    /// until a quick sample clearly contradicts it. If the range is known to mislead small samples,
    /// they cannot lower its size at all.
    #[must_use]
    pub fn after(mut self, previous: &Self) -> Self {
        if self.precision > Precision::Quick || previous.verified_bytes == 0 {
            return self;
        }
        self.verified_bytes = previous.verified_bytes;
        self.is_misleading = previous.is_misleading;
        self.baseline = previous.baseline;

        let doubt_bytes = self.doubt_bytes.unwrap_or(0);
        let has_grown = self.live_bytes > self.verified_bytes + 2 * doubt_bytes;
        let has_shrunk = self.doubt_bytes.is_none()
            || self.live_bytes + 4 * doubt_bytes < self.verified_bytes / 2;
        if has_grown || (has_shrunk && !self.is_misleading) {
            return self;
        }

        self.live_bytes = self.verified_bytes;
        self.middle.clone_from(&previous.middle);
        if self.stored_bytes < self.live_bytes {
            self.stored_bytes = self.live_bytes;
            self.stored_middle.clone_from(&previous.stored_middle);
        }
        self
    }
}

/// Measures the data in `range`, bypassing the block cache. Each seed samples other positions.
/// Blocks, but fails soon after `is_cancelled` returns `true`.
pub fn measure(
    engine: &dyn Engine,
    range: &KeyRange,
    precision: Precision,
    seed: u64,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Size, Fault> {
    let (from, to) = schema::data(range);
    let table_bytes = engine.table_bytes(&from, &to)?;
    let sampler = Sampler::new(engine, Unit::Key, seed, is_cancelled);
    let mut survey = Survey { engine, sampler, from: &from, to: &to, table_bytes, first: None };
    let Live { bytes: live_bytes, stretches, precision, doubt_bytes } = survey.live(precision)?;

    let Survey { sampler, first, .. } = survey;
    let is_misleading = first.as_ref().is_some_and(|first| {
        first.live_bytes.abs_diff(live_bytes).max(first.error_bytes) > live_bytes / 10
    });
    let stored = first
        .as_ref()
        .filter(|_| table_bytes > live_bytes)
        .map_or(&stretches, |first| &first.on_disk);
    let middle = middle_of(&stretches, stretches.iter().map(|stretch| stretch.bytes).sum());
    sampler.read(&from, &to, |cursor| {
        Ok(Size {
            live_bytes,
            stored_bytes: table_bytes.max(live_bytes),
            middle: middle.map(|middle| shortened(cursor, middle)).transpose()?,
            stored_middle: even_middle_of(stored)
                .map(|middle| shortened(cursor, middle))
                .transpose()?,
            end_written: end_written(cursor, &from, &to)?,
            effort_bytes: sampler.effort_bytes,
            precision,
            doubt_bytes,
            verified_bytes: if precision > Precision::Quick { live_bytes } else { 0 },
            is_misleading,
            baseline: None,
        })
    })
}

/// The live bytes of a range, and their distribution in key order.
struct Live {
    bytes: u64,
    stretches: Vec<Stretch>,
    precision: Precision,
    doubt_bytes: Option<u64>,
}

/// What one sample says about the whole range, including the memtables.
#[derive(Clone, Default)]
struct Extrapolation {
    live_bytes: u64,
    error_bytes: u64,
    live: Vec<Stretch>,
    on_disk: Vec<Stretch>,
    /// What the sample has cost, and what a count would cost.
    effort_bytes: u64,
    count_effort_bytes: u64,
}

/// The state of one measurement.
struct Survey<'a> {
    engine: &'a dyn Engine,
    sampler: Sampler<'a>,
    from: &'a [u8],
    to: &'a [u8],
    table_bytes: u64,
    first: Option<Extrapolation>,
}

impl Survey<'_> {
    fn live(&mut self, wanted: Precision) -> Result<Live, Fault> {
        if self.table_bytes <= WHOLE_TABLE_BYTES_MAX
            && let Some(live) =
                self.count(if self.table_bytes == 0 { u64::MAX } else { QUICK_EFFORT_BYTES })?
        {
            return Ok(live);
        }

        let mut attempts = 0;
        loop {
            let unflushed_bytes = self.engine.stats().unflushed_bytes;
            let memory = self.in_memory(self.from, self.to)?;
            let live = self.refine(&memory, wanted)?;

            // Records that were flushed meanwhile may have been counted twice.
            let is_disturbed = memory.live_bytes > live.bytes / 16
                && self.engine.stats().unflushed_bytes < unflushed_bytes;
            attempts += 1;
            if live.precision == Precision::Exact || !is_disturbed || attempts == ATTEMPTS {
                return Ok(live);
            }
            self.table_bytes = self.engine.table_bytes(self.from, self.to)?;
        }
    }

    /// Takes ever larger samples, until one is conclusive or a count is cheaper.
    fn refine(&mut self, memory: &Tally, wanted: Precision) -> Result<Live, Fault> {
        let effort_max = if wanted == Precision::Quick { QUICK_EFFORT_BYTES } else { u64::MAX };
        let mut draws = FIRST_DRAWS as f64;
        let mut sample = self.sample(memory, FIRST_DRAWS)?;
        self.first = Some(sample.clone());
        loop {
            let live_bytes = sample.live_bytes.max(1) as f64;
            let for_error = draws * (sample.error_bytes as f64 / live_bytes / ERROR_MAX).powi(2);
            let needed = for_error.max(match wanted {
                Precision::Quick => QUICK_DRAWS * self.table_bytes as f64 / live_bytes,
                Precision::Thorough => THOROUGH_DRAWS * self.table_bytes as f64 / live_bytes,
                Precision::Exact => f64::INFINITY,
            });
            if draws >= needed {
                return Ok(Live {
                    bytes: sample.live_bytes,
                    stretches: sample.live,
                    precision: wanted,
                    doubt_bytes: None,
                });
            }

            let growth = (1.25 * needed / draws).max(2.0);
            let next_effort = (sample.effort_bytes.max(1) as f64 * growth) as u64;
            if sample.count_effort_bytes <= next_effort.min(effort_max) {
                match self.count(effort_max.saturating_mul(2))? {
                    Some(live) => return Ok(live),
                    None => break,
                }
            }
            let growth = growth.min(effort_max as f64 / sample.effort_bytes.max(1) as f64);
            if growth < 2.0 {
                break;
            }
            draws *= growth;
            sample = self.sample(memory, draws as u64)?;
        }

        // One unlikely draw can multiply the estimate. It then makes up the error too.
        let bytes = sample.live_bytes.saturating_sub(sample.error_bytes).max(memory.live_bytes);
        Ok(Live {
            bytes,
            stretches: sample.live,
            precision: Precision::Quick,
            doubt_bytes: Some(sample.error_bytes),
        })
    }

    fn sample(&mut self, memory: &Tally, count: u64) -> Result<Extrapolation, Fault> {
        let effort_before = self.sampler.effort_bytes;
        let draws = self.sampler.draw(self.from, self.to, count)?;
        let mut sample =
            Extrapolation { count_effort_bytes: memory.effort_bytes(), ..Extrapolation::default() };
        let mut scaled = Vec::new();
        for draw in &draws {
            let unflushed = self.in_memory(&draw.cell.from, &draw.cell.to)?;
            let all = self.scan(&draw.cell.from, &draw.cell.to, u64::MAX)?.unwrap_or_default();
            self.sampler.effort_bytes += SEEK_EFFORT_BYTES;

            let bytes = draw.scale(all.live_bytes.saturating_sub(unflushed.live_bytes));
            scaled.push(bytes);
            sample.count_effort_bytes +=
                draw.scale(all.effort_bytes().saturating_sub(unflushed.effort_bytes()));
            sample
                .live
                .extend((bytes > 0).then(|| Stretch { from: draw.stratum.from.clone(), bytes }));
            sample
                .on_disk
                .push(Stretch { from: draw.stratum.from.clone(), bytes: draw.stratum.table_bytes });
        }

        sample.live.extend_from_slice(&memory.stretches);
        sample.live.sort_unstable();
        sample.live_bytes = memory.live_bytes + scaled.iter().sum::<u64>();
        sample.error_bytes = sampler::standard_error(&draws, &scaled);
        sample.effort_bytes = self.sampler.effort_bytes - effort_before;
        Ok(sample)
    }

    fn count(&mut self, effort_max: u64) -> Result<Option<Live>, Fault> {
        let tally = self.scan(self.from, self.to, effort_max)?;
        Ok(tally.map(|tally| Live {
            bytes: tally.live_bytes,
            stretches: tally.stretches,
            precision: Precision::Exact,
            doubt_bytes: None,
        }))
    }

    /// Reads all keys of `[from, to)`. Returns `None` if that costs more than `effort_max`.
    fn scan(&mut self, from: &[u8], to: &[u8], effort_max: u64) -> Result<Option<Tally>, Fault> {
        let mut tally = Tally::default();
        let mut resume = Some(from.to_vec());
        while let Some(from) = resume.take_if(|_| tally.effort_bytes() < effort_max) {
            resume =
                self.sampler.read(&from, to, |cursor| tally.walk(cursor, &from, PAGE_BYTES))?;
        }
        self.sampler.effort_bytes += tally.effort_bytes();
        Ok(resume.is_none().then_some(tally))
    }

    fn in_memory(&mut self, from: &[u8], to: &[u8]) -> Result<Tally, Fault> {
        let mut tally = Tally::default();
        tally.walk(self.engine.memory_cursor(from, to)?.as_mut(), from, u64::MAX)?;
        self.sampler.effort_bytes += tally.effort_bytes();
        Ok(tally)
    }
}

/// Decodes the internal key from a key prefix. A long key is truncated, but keeps enough bytes to
/// sort after the preceding key.
fn shortened(cursor: &mut dyn Cursor, part: &[u8]) -> Result<Bytes, Fault> {
    let internal = |part: &[u8]| schema::data_key(part).ok_or_else(|| no_data(part));
    let key = internal(part)?;
    cursor.seek_for_prev(part)?;
    if key.len() <= MIDDLE_BYTES || !cursor.valid() {
        return Ok(key);
    }
    let before = internal(key_part(cursor)?)?;
    let shared = key.iter().zip(&before).take_while(|(own, other)| own == other).count();
    Ok(key.slice(..(shared + 1).clamp(MIDDLE_BYTES, key.len())))
}

fn end_written(cursor: &mut dyn Cursor, from: &[u8], to: &[u8]) -> Result<Option<Version>, Fault> {
    let version =
        |cursor: &dyn Cursor| schema::split_data(cursor.key()).map(|(_, version)| version);
    let mut before = to.to_vec();
    let mut oldest = Some(Version(u64::MAX));
    for _ in 0..END_KEYS {
        cursor.seek_for_prev(&before)?;
        if !cursor.valid() {
            return Ok(None);
        }
        before = key_part(cursor)?.to_vec();
        cursor.seek(&before)?;
        oldest = oldest.min(version(cursor));
    }
    cursor.seek(from)?;
    Ok(oldest.filter(|_| oldest > version(cursor)))
}

#[cfg(test)]
mod tests;

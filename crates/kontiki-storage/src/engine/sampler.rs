//! Draws a random sample of a key range, at positions weighted by stored bytes. Sizes, split keys
//! and garbage all come from it.
//!
//! ```text
//!   range    ├───────────────────────────────────┤   bisected by the sizes in the tables' indexes
//!   strata   ├────────┼──────┼──────────┼────────┤   each is bisected further, and one half is chosen at random each time
//!   cells       ├┤        ├┤   ├┤             ├┤     the caller reads these completely
//! ```
//!
//! What a cell holds, divided by the probability of drawing it, is an unbiased estimate for its
//! stratum (the Horvitz-Thompson estimator). The indexes know sizes only in whole compressed
//! blocks, but that adds only variance, which the sample measures.

use std::io;

use kontiki_types::Fault;

use super::{Cursor, Engine};
use crate::schema;

/// A slice with at most this many bytes in table files is not bisected.
const CELL_BYTES: u64 = 32 * 1024;
/// If each of [`PROBES`] cells holds more than this uncompressed, cells are made up to
/// [`SHRINKAGE_MAX`] times smaller.
const CELL_READ_BYTES: u64 = 64 * 1024;
const PROBES: usize = 3;
const SHRINKAGE_MAX: u64 = 16;
/// Keys such as `ab`, `aab` and `aaab` need one bisection each, so these limit the strata for each
/// requested draw, and the bisections within a stratum.
const STRATA_PER_DRAW_MAX: u64 = 16;
const DEPTH_MAX: usize = 256;
/// The fixed costs of a seek and of a step, expressed as the number of bytes that take as long to
/// read.
pub(crate) const SEEK_EFFORT_BYTES: u64 = 8 * 1024;
pub(crate) const RECORD_EFFORT_BYTES: u64 = 256;
/// A long scan opens a new cursor after this many bytes, because a cursor keeps compacted table
/// files on the disk.
pub(crate) const PAGE_BYTES: u64 = 4 * 1024 * 1024;

/// What a bisection keeps together.
#[derive(Clone, Copy)]
pub(crate) enum Unit {
    /// All versions of a key.
    Key,
    Record,
}

/// The engine keys in `[from, to)`, and their bytes in table files.
#[derive(Clone, Debug)]
pub(crate) struct Slice {
    pub(crate) from: Vec<u8>,
    pub(crate) to: Vec<u8>,
    pub(crate) table_bytes: u64,
    /// The last unit, if it has been looked up.
    last: Option<Vec<u8>>,
}

/// A cell that stands for its stratum.
pub(crate) struct Draw {
    pub(crate) stratum: Slice,
    pub(crate) cell: Slice,
    probability: f64,
}

impl Draw {
    /// Extrapolates a quantity from the cell to the stratum.
    pub(crate) fn scale(&self, in_cell: u64) -> u64 {
        (in_cell as f64 / self.probability) as u64
    }
}

/// Returns the standard error of the sum of `scaled`, which has one result of [`Draw::scale`] for
/// each draw. Differences between strata count as error too, so the result tends to be too high.
pub(crate) fn standard_error(draws: &[Draw], scaled: &[u64]) -> u64 {
    let sampled = || draws.iter().zip(scaled).filter(|(draw, _)| draw.probability < 1.0);
    let table_bytes: u64 = sampled().map(|(draw, _)| draw.stratum.table_bytes).sum();
    let mean = sampled().map(|(_, value)| *value as f64).sum::<f64>() / table_bytes.max(1) as f64;

    let variance = |(draw, value): (&Draw, &u64)| {
        let residual = *value as f64 - mean * draw.stratum.table_bytes as f64;
        residual * residual * (1.0 - draw.probability)
    };
    sampled().map(variance).sum::<f64>().sqrt() as u64
}

/// The source of samples for one measurement. The same seed and the same tables give the same
/// samples.
pub(crate) struct Sampler<'a> {
    engine: &'a dyn Engine,
    unit: Unit,
    random: u64,
    cell_bytes: u64,
    is_cancelled: &'a dyn Fn() -> bool,
    /// The cost so far, in bytes read. The caller adds the cost of the records that it reads.
    pub(crate) effort_bytes: u64,
}

impl<'a> Sampler<'a> {
    pub(crate) fn new(
        engine: &'a dyn Engine,
        unit: Unit,
        seed: u64,
        is_cancelled: &'a dyn Fn() -> bool,
    ) -> Self {
        Self { engine, unit, random: seed, cell_bytes: CELL_BYTES, is_cancelled, effort_bytes: 0 }
    }

    /// Calls `read` with a new cursor over `[from, to)` that bypasses the block cache. Fails if the
    /// measurement is cancelled.
    pub(crate) fn read<T>(
        &self,
        from: &[u8],
        to: &[u8],
        read: impl FnOnce(&mut dyn Cursor) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        if (self.is_cancelled)() {
            return Err(Fault::io("measuring a key range", io::ErrorKind::Interrupted.into()));
        }
        let view = self.engine.view();
        let mut cursor = view.cursor(from, to)?;
        read(cursor.as_mut())
    }

    /// Divides `[from, to)` into strata of at most `1 / count` of its bytes in table files, where
    /// the keys allow it, and draws a cell from each. The strata are in key order, and each starts
    /// at an existing unit.
    pub(crate) fn draw(&mut self, from: &[u8], to: &[u8], count: u64) -> Result<Vec<Draw>, Fault> {
        let Some((from, _)) = self.find(from, to, |cursor| cursor.seek(from))? else {
            return Ok(Vec::new());
        };
        let table_bytes = self.engine.table_bytes(&from, to)?;
        let whole = Slice { from, to: to.to_vec(), table_bytes, last: None };
        self.fit_cells(&whole)?;

        let mut pending = vec![whole];
        let mut draws = Vec::new();
        while let Some(slice) = pending.pop() {
            let has_room = (draws.len() + pending.len()) as u64 / STRATA_PER_DRAW_MAX < count;
            if has_room
                && slice.table_bytes > table_bytes / count
                && let Some((left, right, _)) = self.bisect(&slice)?
            {
                pending.extend([right, left]);
            } else {
                draws.push(self.descend(slice)?);
            }
        }
        Ok(draws)
    }

    /// Chooses the size of cells, so that data that compresses well does not make a sample
    /// expensive.
    fn fit_cells(&mut self, whole: &Slice) -> Result<(), Fault> {
        self.cell_bytes = CELL_BYTES;
        let mut shrinkage = SHRINKAGE_MAX;
        for _ in 0..PROBES {
            let Slice { from, to, .. } = self.descend(whole.clone())?.cell;
            let mut read_bytes = 0;
            self.read(&from, &to, |cursor| {
                cursor.seek(&from)?;
                while cursor.valid() && read_bytes < shrinkage * CELL_READ_BYTES {
                    // A smaller cell would not make a single large record cheaper.
                    read_bytes += record_bytes(cursor).min(CELL_READ_BYTES);
                    cursor.next()?;
                }
                Ok(())
            })?;
            self.effort_bytes += read_bytes;

            shrinkage = read_bytes / CELL_READ_BYTES;
            if shrinkage <= 1 {
                return Ok(());
            }
        }
        self.cell_bytes /= shrinkage;
        Ok(())
    }

    fn descend(&mut self, stratum: Slice) -> Result<Draw, Fault> {
        let mut draw = Draw { cell: stratum.clone(), stratum, probability: 1.0 };
        for _ in 0..DEPTH_MAX {
            let Some((left, right, left_share)) = self.bisect(&draw.cell)? else { break };
            if self.fraction() < left_share {
                draw.cell = left;
                draw.probability *= left_share;
            } else {
                draw.cell = right;
                draw.probability *= 1.0 - left_share;
            }
        }
        Ok(draw)
    }

    /// Cuts a slice midway between its first and last unit, judged by the first byte in which they
    /// differ. Returns the halves and the left one's share of the weight, or `None` if the slice is
    /// small or has only one unit.
    fn bisect(&mut self, slice: &Slice) -> Result<Option<(Slice, Slice, f64)>, Fault> {
        let Slice { from, to, table_bytes, .. } = slice;
        if *table_bytes <= self.cell_bytes {
            return Ok(None);
        }
        let last = match &slice.last {
            Some(last) => last.clone(),
            None => self.find(from, to, |cursor| cursor.seek_for_prev(to))?.unwrap_or_default().0,
        };
        let Some(at) = from.iter().zip(&last).position(|(first, last)| first != last) else {
            return Ok(None);
        };
        let mut middle = last[..=at].to_vec();
        middle[at] -= last[at].saturating_sub(from[at]) / 2;
        let Some((split_key, split_key_bytes)) =
            self.find(from, to, |cursor| cursor.seek(&middle))?
        else {
            return Ok(None);
        };

        // The index may count a block on the wrong side of the cut, so each half weighs at least a
        // part of one. A block holds a whole record, which is assumed to compress as much as the
        // cells have shrunk.
        let block_bytes = split_key_bytes * self.cell_bytes / CELL_BYTES;
        let doubt_bytes = (block_bytes / 4).min(table_bytes / 4).max(self.cell_bytes / 32);
        let left_bytes = self.engine.table_bytes(from, &split_key)?.min(*table_bytes);
        let left_weight = left_bytes.clamp(doubt_bytes, table_bytes - doubt_bytes);

        let left = Slice {
            from: from.clone(),
            to: split_key.clone(),
            table_bytes: left_bytes,
            last: None,
        };
        let right = Slice {
            from: split_key,
            to: to.clone(),
            table_bytes: table_bytes - left_bytes,
            last: Some(last),
        };
        Ok(Some((left, right, left_weight as f64 / *table_bytes as f64)))
    }

    /// Returns the unit on which a seek lands, and the size of the record there.
    fn find(
        &mut self,
        from: &[u8],
        to: &[u8],
        seek: impl FnOnce(&mut dyn Cursor) -> Result<(), Fault>,
    ) -> Result<Option<(Vec<u8>, u64)>, Fault> {
        let found = self.read(from, to, |cursor| {
            seek(cursor)?;
            let unit = match self.unit {
                Unit::Key => schema::data_prefix(cursor.key()).unwrap_or(cursor.key()),
                Unit::Record => cursor.key(),
            };
            Ok(cursor.valid().then(|| (unit.to_vec(), record_bytes(cursor))))
        })?;
        // A large block takes much less time for each byte than many small ones.
        self.effort_bytes += SEEK_EFFORT_BYTES + found.as_ref().map_or(0, |(_, bytes)| bytes / 4);
        Ok(found)
    }

    /// Returns a pseudorandom number in `[0, 1)`, by SplitMix64.
    fn fraction(&mut self) -> f64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.random;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (bits >> 11) as f64 / (1_u64 << 53) as f64
    }
}

/// Returns the uncompressed size of the record under a cursor.
pub(crate) fn record_bytes(cursor: &dyn Cursor) -> u64 {
    (cursor.key().len() + cursor.value().len()) as u64
}

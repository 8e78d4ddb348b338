//! Exports a replica's state as a header followed by chunks of rows. The receiver requests the
//! chunks in order, and may request one again.
//!
//! ```text
//!   view ─► Export ─► header
//!                 ─► chunk(from "")      [sessions.. ──┐ rows      each chunk names the sub-range that it covers, even
//!                 ─► chunk(from = to) ◄────────────────┘           if it has no rows: together, the sub-ranges
//!                 ─► ... ─► None                                   cover all ranges of the state
//! ```
//!
//! Everything is read from one engine snapshot (`View`), so the export is consistent however long
//! it takes. No state is kept between chunks, so an interrupted snapshot transfer resumes at the
//! first chunk that the receiver lacks.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::{Fault, PartitionId};

use super::Machine;
use super::header::{self, Header};
use crate::engine::View;
use crate::schema;

/// A snapshot of one replica's state. Cheap to clone, and usable from any thread.
#[derive(Clone)]
pub struct Export {
    view: Arc<dyn View>,
    header: Arc<Header>,
}

/// All rows of one sub-range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// Where the sub-range begins.
    pub from: Bytes,
    /// Where the sub-range ends, and the next one begins.
    pub to: Bytes,
    /// The rows in the sub-range.
    pub rows: Rows,
}

/// Rows in wire format. Each row is the key's length, the value's length, the key and the value.
/// Each length takes four bytes and is little endian.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    bytes: Bytes,
    count: usize,
}

/// The size of a row's two length fields, in bytes.
const ROW_HEADER_BYTES: usize = 8;

/// Returns the engine ranges that hold a replica's rows, in order.
pub(super) fn ranges(header: &Header) -> Vec<(Vec<u8>, Vec<u8>)> {
    let by_key =
        schema::kinds_by_key(header.has_ends).iter().map(|kind| kind(&header.descriptor.range));
    [schema::sessions(header.descriptor.id)]
        .into_iter()
        .chain(by_key)
        .filter(|(from, to)| from < to)
        .collect()
}

impl Machine {
    /// Exports a partition's replica from an engine snapshot. Returns `None` if the snapshot has no
    /// such replica.
    pub fn export(view: Arc<dyn View>, partition: PartitionId) -> Result<Option<Export>, Fault> {
        let loaded = header::load(&|key| view.get(key), partition)?;
        Ok(loaded.map(|(header, _)| Export { view, header: Arc::new(header) }))
    }
}

impl Export {
    /// Returns the replica's metadata: everything in the snapshot except its rows.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the engine snapshot from which the export is read.
    pub fn view(&self) -> &Arc<dyn View> {
        &self.view
    }

    /// Returns the chunk that starts at `from`, or `None` if there are no more chunks. Pass an
    /// empty `from` for the first chunk, and then the previous chunk's `to`. A chunk ends before
    /// the row that would make it exceed `bytes_max`, but holds at least one row if any remains.
    pub fn chunk(&self, from: &[u8], bytes_max: usize) -> Result<Option<Chunk>, Fault> {
        let Some((start, end)) =
            ranges(&self.header).into_iter().find(|(_, end)| from < end.as_slice())
        else {
            return Ok(None);
        };
        let start = start.max(from.to_vec());
        let mut cursor = self.view.cursor(&start, &end)?;
        cursor.seek(&start)?;

        let mut bytes = Vec::new();
        let mut count = 0;
        while cursor.valid() {
            let key = cursor.key();
            let value = cursor.value();
            if count > 0 && bytes.len() + ROW_HEADER_BYTES + key.len() + value.len() > bytes_max {
                break;
            }

            for part in [key, value] {
                let length = u32::try_from(part.len())
                    .map_err(|_| schema::corrupt(key, "it has 4 GiB or more"))?;
                bytes.extend_from_slice(&length.to_le_bytes());
            }

            bytes.extend_from_slice(key);
            bytes.extend_from_slice(value);
            count += 1;
            cursor.next()?;
        }

        let to = if cursor.valid() { Bytes::copy_from_slice(cursor.key()) } else { end.into() };
        Ok(Some(Chunk { from: start.into(), to, rows: Rows { bytes: bytes.into(), count } }))
    }
}

impl Rows {
    /// Validates received bytes. If they are malformed, the fault says how.
    pub fn new(bytes: Bytes) -> Result<Self, Fault> {
        let mut rest = &bytes[..];
        let mut count = 0;
        while !rest.is_empty() {
            let at = bytes.len() - rest.len();
            let (_, after) = split(rest).ok_or_else(|| {
                Fault::corrupt(
                    format!("row {count} of a chunk, at byte {at} of {}", bytes.len()),
                    "it is truncated",
                )
            })?;
            rest = after;
            count += 1;
        }
        Ok(Self { bytes, count })
    }

    /// The bytes, as they are sent.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there is no row.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Keys and values, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let (row, after) = split(rest)?;
            rest = after;
            Some(row)
        })
    }
}

/// Splits off the first row. Returns `None` if it is truncated or there is none.
#[expect(clippy::type_complexity, reason = "a row and the rest, used in one place")]
fn split(bytes: &[u8]) -> Option<((&[u8], &[u8]), &[u8])> {
    let (key_bytes, rest) = bytes.split_first_chunk::<4>()?;
    let (value_bytes, rest) = rest.split_first_chunk::<4>()?;
    let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key_bytes) as usize)?;
    let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*value_bytes) as usize)?;
    Some(((key, value), rest))
}

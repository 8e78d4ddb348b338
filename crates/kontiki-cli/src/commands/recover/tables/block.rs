//! Recognises a block of a table from its own bytes, without the table's index.
//!
//! ```text
//!   block      contents, or their length and their compressed form │ compression:1 │ checksum:4
//!   contents   entries │ offsets of restart points:4 each, the first is 0 │ number of restart points:4
//!   entry      bytes shared with the previous key, further bytes, length of the value (varints) │ key │ value
//! ```
//!
//! Each form shows where it ends. RocksDB describes them in `table/format.h` and
//! `table/block_based/block_builder.cc`.

use std::borrow::Cow;
use std::io::Read as _;

use ruzstd::decoding::StreamingDecoder;
use twox_hash::XxHash3_64;

use super::input::Input;

const UNCOMPRESSED: u8 = 0;
const LZ4: u8 = 4;
/// Versions up to 0.1.2 compressed the last level with zstd.
const ZSTD: u8 = 7;
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The factor with which RocksDB mixes the compression byte into a checksum.
const CHECKSUM_PRIME: u32 = 0x6b90_83d9;
/// No block is this large, because it ends after the value that fills it.
const CONTENTS_BYTES_MAX: usize = 256 << 20;

/// Bytes that have the form of a block.
pub struct Block<'a> {
    /// The length in the file.
    pub size_bytes: usize,
    /// The salt with which the checksum would be right. RocksDB draws one for each table, so the
    /// block is intact only if this is the salt of its table.
    pub salt: u32,
    contents: Cow<'a, [u8]>,
}

impl<'a> Block<'a> {
    /// Parses the start of `bytes`, which lie at `offset` of their file.
    pub fn parse(bytes: &'a [u8], offset: u64) -> Option<Self> {
        let mut input = Input(bytes);
        // The first entry shares nothing, whereas the length of compressed contents is not zero.
        let (contents, compression) = if *bytes.first()? == 0 {
            let length = walk(bytes, |_, _, _| ())?;
            (Cow::Borrowed(input.take(length)?), UNCOMPRESSED)
        } else {
            let length = input.length().filter(|length| *length <= CONTENTS_BYTES_MAX)?;
            match input.0.starts_with(&ZSTD_MAGIC) {
                true => (Cow::Owned(zstd(&mut input, length)?), ZSTD),
                false => (Cow::Owned(lz4(&mut input, length)?), LZ4),
            }
        };

        let stored = &bytes[..bytes.len() - input.0.len()];
        input.u8().filter(|found| *found == compression)?;
        let checksum = input.u32()?;

        let unsalted = XxHash3_64::oneshot(stored) as u32
            ^ u32::from(compression).wrapping_mul(CHECKSUM_PRIME);
        let salt =
            checksum.wrapping_sub(unsalted) ^ (offset as u32).wrapping_add((offset >> 32) as u32);
        Some(Self { size_bytes: bytes.len() - input.0.len(), salt, contents })
    }

    /// Returns the keys and values, or `None` if the block has another layout, as an index has.
    pub fn entries(&self) -> Option<Vec<(Vec<u8>, &[u8])>> {
        let mut entries = Vec::new();
        let mut key = Vec::new();
        let length = walk(&self.contents, |shared, further, value| {
            key.truncate(shared);
            key.extend_from_slice(further);
            entries.push((key.clone(), value));
        })?;
        (length == self.contents.len()).then_some(entries)
    }
}

/// Visits the entries of the uncompressed contents at the start of `bytes`, and returns the length
/// of those contents.
fn walk<'a>(bytes: &'a [u8], mut visit: impl FnMut(usize, &'a [u8], &'a [u8])) -> Option<usize> {
    let mut input = Input(bytes);
    let mut key_bytes = 0;
    let mut entries = 0;
    // No key is empty, so four zeros can only be the first restart point.
    while !input.0.starts_with(&[0; 4]) {
        let shared = input.length().filter(|shared| *shared <= key_bytes)?;
        let further = input.length()?;
        let value_bytes = input.length()?;
        visit(shared, input.take(further)?, input.take(value_bytes)?);
        key_bytes = Some(shared + further).filter(|length| *length > 0)?;
        entries += 1;
    }

    // The offset of a restart point exceeds its number, so the first number that counts its
    // predecessors is the last.
    input.u32()?;
    for restarts in 1..=entries {
        if input.u32()? == restarts {
            return Some(bytes.len() - input.0.len());
        }
    }
    None
}

/// Decompresses an LZ4 block of `length` bytes. Libraries need the compressed length, which only
/// the table's index has.
fn lz4(input: &mut Input<'_>, length: usize) -> Option<Vec<u8>> {
    const MATCH_BYTES_MIN: usize = 4;

    let mut out = Vec::new();
    loop {
        let token = input.u8()?;
        let literal_bytes = lz4_length(input, token >> 4)?;
        out.extend_from_slice(input.take(literal_bytes)?);
        // Most offsets of a search fail here.
        if out.first() != Some(&0) || out.len() > length {
            return None;
        }
        if out.len() == length {
            return Some(out);
        }

        let distance = input.u16().filter(|distance| *distance > 0)?;
        let start = out.len().checked_sub(distance.into())?;
        let end = Some(out.len() + lz4_length(input, token & 0xf)? + MATCH_BYTES_MIN)
            .filter(|end| *end <= length)?;
        // A match may overlap its own output, which then repeats.
        while out.len() < end {
            let count = (out.len() - start).min(end - out.len());
            out.extend_from_within(start..start + count);
        }
    }
}

fn lz4_length(input: &mut Input<'_>, nibble: u8) -> Option<usize> {
    let mut length = usize::from(nibble);
    let mut goes_on = nibble == 0xf;
    while goes_on {
        let byte = input.u8()?;
        length += usize::from(byte);
        goes_on = byte == u8::MAX;
    }
    Some(length)
}

fn zstd(input: &mut Input<'_>, length: usize) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    StreamingDecoder::new(&mut input.0).ok()?.take(length as u64 + 1).read_to_end(&mut out).ok()?;
    (out.len() == length).then_some(out)
}

//! A part file of a backup: rows in key order, in compressed blocks with checksums.
//!
//! ```text
//!   header   "KONTIKIB" format:1 0 0 0 number:4 cluster:16 after:8 version:8 crc32:4      52 bytes
//!   block    length:4 crc32:4 body                                                        repeated
//!   end      ffffffff entries:8 crc32:4                                                   detects truncation
//!
//!   body     length of the entries:4, and the entries as one LZ4 block                    format 1: only the entries
//!   entry    kind:1 key length:4 value length:4 version:8 key value                       kind 1: put, 2: removed
//!            kind 3: a put with a TTL; the TTL in ms (8 bytes) precedes the key
//! ```
//!
//! Numbers are little endian. The header and the end marker each end with the CRC-32 of their own
//! other bytes, and a block's checksum is the CRC-32 of its body. The manifest also stores a
//! checksum of the whole file.
//!
//! **Invariant:** a reader checks a block's lengths before it allocates, so no file can make it
//! hold more than one block of the maximum size.

use std::io::{self, Read};

use bytes::{Buf as _, Bytes};
use kontiki_types::{ClusterId, Error, Version, limits};
use lz4_flex::block as lz4;
use serde::{Deserialize, Serialize};

use crate::error::{Detail, bad_file, failed};
use crate::report::Copied;
use crate::store::{Location, Opened, Sink};

const MAGIC: &[u8; 8] = b"KONTIKIB";
const FORMAT: u8 = 2;
/// The format of the parts of backup formats 1 to 9.
const FORMAT_UNCOMPRESSED: u8 = 1;
const HEADER_BYTES: usize = 52;
const ENTRY_HEAD_BYTES: usize = 17;
const TTL_BYTES: usize = 8;
/// The end marker, written in place of a block's length.
const END: u32 = u32::MAX;
/// The size of its entries at which a block is closed.
const BLOCK_BYTES: usize = 256 * 1024;
/// The maximum size of a block's entries, which may exceed `BLOCK_BYTES` by one entry.
const BLOCK_BYTES_MAX: usize = BLOCK_BYTES + ENTRY_HEAD_BYTES + TTL_BYTES + ROW_BYTES_MAX;
/// The maximum size of a block's body. Entries that do not compress grow slightly.
const BODY_BYTES_MAX: usize = size_of::<u32>() + lz4::get_maximum_output_size(BLOCK_BYTES_MAX);
const PUT: u8 = 1;
const REMOVED: u8 = 2;
/// The entry kind of a put with a TTL.
const PUT_WITH_TTL: u8 = 3;
/// The maximum combined size of a key and its value. There is one limit for both because a pinned
/// (etcd-compatible) namespace does not limit them separately.
const ROW_BYTES_MAX: usize = limits::PINNED_CHANGE_BYTES_MAX;

/// A backup's entry for one key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry {
    /// The key. The manifest specifies whether it is prefixed with its namespace id.
    pub key: Bytes,
    /// Its value; `None` if it was removed.
    pub value: Option<Bytes>,
    /// The version at which the key was written or removed.
    pub version: Version,
    /// The time that the value had left at the backup's time, or `None` if it never expires.
    pub ttl_ms: Option<u64>,
}

/// Returns the number of entries, and the size of their keys and values.
pub(crate) fn size_of_entries(entries: &[Entry]) -> Copied {
    let size = |entry: &Entry| entry.key.len() + entry.value.as_ref().map_or(0, Bytes::len);
    Copied { rows: entries.len() as u64, bytes: entries.iter().map(size).sum::<usize>() as u64 }
}

/// The header of a part. Only `number` differs between the parts of one backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// The id of the cluster that was backed up.
    pub cluster: ClusterId,
    /// The backup contains only writes after this version. Zero for a full backup.
    pub after: Version,
    /// The version of the backup's snapshot.
    pub version: Version,
    /// The part's number, starting at 1.
    pub number: u32,
}

impl Header {
    /// Returns the range of versions that an entry may have. The range is never empty, because an
    /// incremental backup with the same version as its base may still contain the entries of a new
    /// namespace.
    pub(crate) fn versions(&self) -> std::ops::RangeInclusive<Version> {
        Version(self.after.0.saturating_add(1)).min(self.version)..=self.version
    }

    pub(super) fn encode(&self, format: u8) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.extend_from_slice(MAGIC);
        bytes.extend([format, 0, 0, 0]);
        bytes.extend(self.number.to_le_bytes());
        bytes.extend(self.cluster.0);
        bytes.extend(self.after.0.to_le_bytes());
        bytes.extend(self.version.0.to_le_bytes());
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }
}

/// The manifest's description of one part file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Part {
    /// The file's name in the parts folder.
    pub file: String,
    /// The file's length in bytes.
    pub bytes: u64,
    /// The number of keys with a value.
    pub rows: u64,
    /// The number of rows that have a TTL.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub timed: u64,
    /// The number of deleted keys.
    pub removed: u64,
    /// CRC-32 of the whole file.
    pub crc32: u32,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The name of a part's file.
fn name_of(number: u32) -> String {
    format!("{number:06}")
}

/// Whether `name` is the name of a part file, either final or temporary.
pub(crate) fn is_file_name(name: &str) -> bool {
    let name = name.strip_suffix(".new").unwrap_or(name);
    name.parse().is_ok_and(|number| name_of(number) == name)
}

/// Writes one part, which appears under its name once it is complete and durable.
pub(crate) struct PartWriter {
    sink: Box<dyn Sink>,
    sum: crc32fast::Hasher,
    block: Vec<u8>,
    /// The size of the entries in the blocks that have been written.
    ended_bytes: u64,
    part: Part,
}

impl PartWriter {
    /// Creates a new part file in `folder`.
    pub(crate) fn create(folder: &Location, header: &Header) -> Result<Self, Error> {
        Self::over(folder.store.create(&folder.path.join(name_of(header.number)))?, header)
    }

    /// Starts a part in an empty file.
    pub(super) fn over(sink: Box<dyn Sink>, header: &Header) -> Result<Self, Error> {
        let part = Part { file: name_of(header.number), ..Part::default() };
        let sum = crc32fast::Hasher::new();
        let mut writer = Self { sink, sum, block: Vec::new(), ended_bytes: 0, part };
        writer.write(&header.encode(FORMAT))?;
        Ok(writer)
    }

    /// Appends an entry. Entries must be added in key order.
    pub(crate) fn push(&mut self, change: &Entry) -> Result<(), Error> {
        let (kind, value) = match &change.value {
            Some(value) if change.ttl_ms.is_some() => (PUT_WITH_TTL, value.as_ref()),
            Some(value) => (PUT, value.as_ref()),
            None => (REMOVED, &[][..]),
        };
        *(if kind != REMOVED { &mut self.part.rows } else { &mut self.part.removed }) += 1;
        self.block.push(kind);
        self.block.extend((change.key.len() as u32).to_le_bytes());
        self.block.extend((value.len() as u32).to_le_bytes());
        self.block.extend(change.version.0.to_le_bytes());
        if let (PUT_WITH_TTL, Some(ttl_ms)) = (kind, change.ttl_ms) {
            self.part.timed += 1;
            self.block.extend(ttl_ms.to_le_bytes());
        }
        self.block.extend_from_slice(&change.key);
        self.block.extend_from_slice(value);
        if self.block.len() >= BLOCK_BYTES { self.end_block() } else { Ok(()) }
    }

    /// Returns whether the part has any entry.
    pub(crate) fn has_entries(&self) -> bool {
        self.part.rows + self.part.removed > 0
    }

    /// Returns the size of the part so far, before compression. The work of reading it depends on
    /// that size.
    pub(crate) fn bytes(&self) -> u64 {
        HEADER_BYTES as u64 + self.ended_bytes + self.block.len() as u64
    }

    /// Completes the part, and makes it durable under its final name.
    pub(crate) fn finish(mut self) -> Result<Part, Error> {
        self.end_block()?;
        let mut end = END.to_le_bytes().to_vec();
        end.extend((self.part.rows + self.part.removed).to_le_bytes());
        end.extend(crc32fast::hash(&end).to_le_bytes());
        self.write(&end)?;
        self.sink.finish()?;
        Ok(Part { crc32: self.sum.finalize(), ..self.part })
    }

    fn end_block(&mut self) -> Result<(), Error> {
        if self.block.is_empty() {
            return Ok(());
        }
        let body = lz4::compress_prepend_size(&self.block);
        self.ended_bytes += self.block.len() as u64;
        self.block.clear();

        let mut head = (body.len() as u32).to_le_bytes().to_vec();
        head.extend(crc32fast::hash(&body).to_le_bytes());
        self.write(&head)?;
        self.write(&body)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.sum.update(bytes);
        self.part.bytes += bytes.len() as u64;
        self.sink.write(bytes)
    }
}

/// Reads one part sequentially, validating it along the way. The iterator ends after an error.
pub(super) struct PartReader {
    file: Box<dyn Read + Send>,
    /// The file's name in messages.
    path: String,
    expected: Part,
    header: Header,
    is_compressed: bool,
    sum: crc32fast::Hasher,
    bytes: u64,
    block: Bytes,
    rows: u64,
    removed: u64,
    done: bool,
}

impl PartReader {
    /// Opens a part that the manifest lists, and checks its header.
    pub(super) fn open(
        folder: &Location,
        expected: &Part,
        header: Header,
        range_bytes: u64,
    ) -> Result<Self, Error> {
        let path = folder.join(name_of(header.number));
        if expected.file != name_of(header.number) {
            return Err(bad_file(format!(
                "the manifest lists `{}` where {path} should be",
                expected.file
            )));
        }
        let opened =
            path.store.open(&path.path, range_bytes).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => {
                    bad_file(format!("{path} is missing; the backup is incomplete"))
                }
                _ => failed("reading", &path)(error),
            })?;
        Self::over(opened, path.to_string(), expected, header)
    }

    /// Starts reading an open file, and checks its header.
    pub(super) fn over(
        (file, length): Opened,
        path: String,
        expected: &Part,
        header: Header,
    ) -> Result<Self, Error> {
        let mut reader = Self {
            file,
            path,
            expected: expected.clone(),
            header,
            is_compressed: true,
            sum: crc32fast::Hasher::new(),
            bytes: 0,
            block: Bytes::new(),
            rows: 0,
            removed: 0,
            done: false,
        };

        if length != expected.bytes {
            let what = if length < expected.bytes {
                "it is truncated"
            } else {
                "something was added to it"
            };
            return Err(reader.damaged(&format!(
                "it has {length} bytes, the manifest says {}: {what}",
                expected.bytes
            )));
        }

        let found: [u8; HEADER_BYTES] = reader.read()?;
        if &found[..8] != MAGIC {
            return Err(reader.damaged("it is not a part of a Kontiki backup"));
        }

        let crc = crc32fast::hash(&found[..HEADER_BYTES - 4]).to_le_bytes();
        if found[HEADER_BYTES - 4..] == crc && found[8] > FORMAT {
            let path = &reader.path;
            return Err(bad_file(format!(
                "{path} has format {}, this program knows {FORMAT}; use a newer one",
                found[8]
            )));
        }

        reader.is_compressed = found[8] != FORMAT_UNCOMPRESSED;
        let format = if reader.is_compressed { FORMAT } else { FORMAT_UNCOMPRESSED };
        if header.encode(format) != found {
            return Err(reader.damaged("its header does not match the manifest"));
        }
        Ok(reader)
    }

    fn damaged(&self, why: &str) -> Error {
        Detail::Damaged.because(format!(
            "{} is damaged: {why}; use another copy of this backup, or another backup",
            self.path
        ))
    }

    fn read<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), Error> {
        self.file.read_exact(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => self.damaged("it is truncated"),
            _ => failed("reading", &self.path)(error),
        })?;
        self.sum.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    /// Loads the next block. At the end marker, validates the marker and returns `false`.
    fn next_block(&mut self) -> Result<bool, Error> {
        let length = u32::from_le_bytes(self.read()?);
        if length == END {
            return self.end().map(|()| false);
        }
        let crc = u32::from_le_bytes(self.read()?);
        if length as usize > BODY_BYTES_MAX {
            return Err(self.damaged(&format!(
                "a block of {length} bytes at byte {}, above the maximum block size",
                self.bytes - 8
            )));
        }

        let at = self.bytes;
        let mut body = vec![0; length as usize];
        self.fill(&mut body)?;
        let found = crc32fast::hash(&body);
        if found != crc {
            return Err(self.damaged(&format!(
                "the checksum of the block at byte {at} is {found:08x}, it says {crc:08x}"
            )));
        }

        let block = if self.is_compressed { decompress(&body) } else { Some(body) };
        let malformed = || self.damaged(&format!("the block at byte {at} is malformed"));
        self.block = block.ok_or_else(malformed)?.into();
        Ok(true)
    }

    fn end(&mut self) -> Result<(), Error> {
        let counted: [u8; 8] = self.read()?;
        let crc: [u8; 4] = self.read()?;
        let whole = [&END.to_le_bytes()[..], &counted].concat();
        if crc32fast::hash(&whole).to_le_bytes() != crc
            || u64::from_le_bytes(counted) != self.rows + self.removed
        {
            return Err(self.damaged("its trailer does not match its contents"));
        }
        let found = self.sum.clone().finalize();
        let Part { bytes, rows, removed, crc32, .. } = self.expected;
        if (self.bytes, self.rows, self.removed, found) != (bytes, rows, removed, crc32) {
            return Err(self
                .damaged(&format!("its checksum is {found:08x}, the manifest says {crc32:08x}")));
        }
        Ok(())
    }

    fn step(&mut self) -> Result<Option<Entry>, Error> {
        while self.block.is_empty() {
            if !self.next_block()? {
                return Ok(None);
            }
        }

        let parsed = parse(&mut self.block)
            .filter(|change| self.header.versions().contains(&change.version));
        let change = parsed.ok_or_else(|| {
            self.damaged(&format!("an entry before byte {} is malformed", self.bytes))
        })?;
        *(if change.value.is_some() { &mut self.rows } else { &mut self.removed }) += 1;
        Ok(Some(change))
    }
}

/// Returns the entries of a block's body, if they have the length that it states, and that is
/// within the limit.
fn decompress(mut body: &[u8]) -> Option<Vec<u8>> {
    let length = body.try_get_u32_le().ok()? as usize;
    if length > BLOCK_BYTES_MAX {
        return None;
    }
    let mut block = vec![0; length];
    (lz4::decompress_into(body, &mut block).ok()? == length).then_some(block)
}

/// Parses and removes the first entry of a block.
fn parse(block: &mut Bytes) -> Option<Entry> {
    let kind = block.try_get_u8().ok()?;
    let key_bytes = block.try_get_u32_le().ok()? as usize;
    let value_bytes = block.try_get_u32_le().ok()? as usize;
    let version = Version(block.try_get_u64_le().ok()?);
    let mut ttl_ms = None;
    if kind == PUT_WITH_TTL {
        ttl_ms =
            Some(block.try_get_u64_le().ok().filter(|ttl_ms| limits::check_ttl(*ttl_ms).is_ok())?);
    }
    if key_bytes == 0
        || key_bytes > ROW_BYTES_MAX
        || block.len() < key_bytes.checked_add(value_bytes)?
    {
        return None;
    }
    let key = block.split_to(key_bytes);
    let value = block.split_to(value_bytes);
    match kind {
        PUT | PUT_WITH_TTL => Some(Entry { key, value: Some(value), version, ttl_ms }),
        REMOVED if value.is_empty() => Some(Entry { key, value: None, version, ttl_ms }),
        _ => None,
    }
}

impl Iterator for PartReader {
    type Item = Result<Entry, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }
        let step = self.step();
        self.done = !matches!(step, Ok(Some(_)));
        step.transpose()
    }
}

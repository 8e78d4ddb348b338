//! Finds the intact blocks of one table file, and the keys that lie between them.
//!
//! ```text
//!   data │ data │ ... │ filter │ index │ range tombstones │ properties │ metaindex │ footer
//! ```
//!
//! The file is read from its start. After bytes that are no intact block, every following offset is
//! tried. So rows are lost only with their own block.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use super::block::Block;
use super::input::{Input, StoredKey};
use super::manifest::Listing;

/// The distance of the checksums' salt from the end of the file.
const SALT_FROM_END: usize = 44;

/// One version of an engine key.
pub struct Record {
    pub key: Vec<u8>,
    pub sequence: u64,
    /// `None` for a deletion.
    pub value: Option<Vec<u8>>,
}

/// Deletes the records in `keys` that have a lower sequence number.
pub struct RangeTombstone {
    pub keys: Range<Vec<u8>>,
    pub sequence: u64,
}

/// The readable part of a table.
pub struct Table {
    path: PathBuf,
    listing: Listing,
    salt: u32,
    /// The positions of the intact data blocks in the file.
    blocks: Vec<Range<usize>>,
    last_key: Option<Vec<u8>>,
    /// Where the data blocks end, according to the table's properties.
    data_bytes: Option<usize>,
    pub tombstones: Vec<RangeTombstone>,
    /// Whether `tombstones` is known to be complete.
    has_all_tombstones: bool,
    /// The keys of the lost blocks lie in these ranges.
    pub gaps: Vec<RangeInclusive<Vec<u8>>>,
}

/// Returns a range with every engine key.
pub fn all_keys() -> RangeInclusive<Vec<u8>> {
    vec![0x01]..=vec![0xff]
}

impl Table {
    /// Examines the `bytes` of a file, which the manifest may have a `listing` for.
    pub fn scan(path: PathBuf, bytes: &[u8], listing: Option<&Listing>) -> Self {
        let unlisted =
            || Listing { keys: all_keys(), is_end_excluded: true, sequences: 0..=u64::MAX };
        let salt = find_salt(bytes);
        let mut table = Self {
            path,
            listing: listing.cloned().unwrap_or_else(unlisted),
            salt: salt.unwrap_or_default(),
            blocks: Vec::new(),
            last_key: None,
            data_bytes: None,
            tombstones: Vec::new(),
            has_all_tombstones: false,
            gaps: Vec::new(),
        };

        for (offset, block) in blocks(bytes, |block| Some(block.salt) == salt) {
            table.note(offset, &block);
        }

        let end = table.listing.keys.end().clone();
        if table.data_bytes != Some(table.data_end()) && table.last_key.as_ref() != Some(&end) {
            table.note_gap_before(end);
        }
        table
    }

    /// Returns the keys of `other` that a lost range tombstone of this table may have deleted.
    /// `other` may be this table, because a compaction keeps deleted records beside their tombstone
    /// while a view needs them.
    pub fn may_have_deleted(&self, other: &Self) -> Option<RangeInclusive<Vec<u8>>> {
        if self.has_all_tombstones
            || other.listing.sequences.start() >= self.listing.sequences.end()
        {
            return None;
        }
        let first = self.listing.keys.start().max(other.listing.keys.start());
        let last = self.listing.keys.end().min(other.listing.keys.end());
        (first <= last).then(|| first.clone()..=last.clone())
    }

    /// Reads the records of the intact data blocks, one block at a time.
    pub fn records(&self) -> Records<'_> {
        Box::new(self.blocks.iter().flat_map(|position| match self.read(position) {
            Ok(records) => records.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        }))
    }

    fn read(&self, position: &Range<usize>) -> io::Result<Vec<Record>> {
        let failed = |why: &dyn std::fmt::Display| {
            format!("{} at byte {}: {why}", self.path.display(), position.start)
        };

        // The file is not kept open, because a database may have more tables than a process has
        // descriptors.
        let mut bytes = vec![0; position.len()];
        let read = File::open(&self.path)
            .and_then(|file| file.read_exact_at(&mut bytes, position.start as u64));
        read.map_err(|error| io::Error::new(error.kind(), failed(&error)))?;

        let block =
            Block::parse(&bytes, position.start as u64).filter(|block| block.salt == self.salt);
        let records = block.and_then(|block| {
            block.entries()?.iter().map(|(key, value)| self.record(key, value)).collect()
        });
        records
            .ok_or_else(|| io::Error::other(failed(&"the disk returns different bytes each time")))
    }

    fn record(&self, key: &[u8], value: &[u8]) -> Option<Record> {
        let key = StoredKey::parse(key)?;
        let value = (key.kind == StoredKey::PUT).then(|| value.to_vec());
        Some(Record { key: key.key.to_vec(), sequence: self.sequence(key), value })
    }

    /// The keys of an ingested table have no sequence numbers. The manifest has one for them all.
    fn sequence(&self, key: StoredKey<'_>) -> u64 {
        key.sequence.max(*self.listing.sequences.start())
    }

    fn data_end(&self) -> usize {
        self.blocks.last().map_or(0, |block| block.end)
    }

    fn note_gap_before(&mut self, next: Vec<u8>) {
        let previous = self.last_key.as_ref().unwrap_or(self.listing.keys.start());
        self.gaps.push(previous.clone()..=next);
    }

    /// Records an intact block, whose kind shows in its keys.
    fn note(&mut self, offset: usize, block: &Block<'_>) {
        let Some(entries) = block.entries() else { return };
        let keys: Vec<StoredKey<'_>> =
            entries.iter().filter_map(|(key, _)| StoredKey::parse(key)).collect();
        let are_all = |kinds: &[u8]| {
            keys.len() == entries.len() && keys.iter().all(|key| kinds.contains(&key.kind))
        };

        if are_all(&[StoredKey::PUT, StoredKey::DELETE]) {
            self.note_data(offset..offset + block.size_bytes, &keys);
        } else if are_all(&[StoredKey::DELETE_RANGE]) {
            keys.iter()
                .zip(&entries)
                .for_each(|(start, (_, end))| self.note_tombstone(*start, end));
        } else {
            self.note_metadata(&entries);
        }
    }

    fn note_data(&mut self, position: Range<usize>, keys: &[StoredKey<'_>]) {
        let (Some(first), Some(last)) = (keys.first(), keys.last()) else { return };
        // A tiny index can look like a data block, but its keys are then out of order.
        if first.key < self.last_key.as_ref().unwrap_or(self.listing.keys.start()).as_slice() {
            return;
        }

        if position.start != self.data_end() {
            self.note_gap_before(first.key.to_vec());
        }
        self.blocks.push(position);
        self.last_key = Some(last.key.to_vec());
    }

    /// Records a range tombstone, which counts only within the keys of its table.
    fn note_tombstone(&mut self, start: StoredKey<'_>, end: &[u8]) {
        let mut limit = self.listing.keys.end().clone();
        if !self.listing.is_end_excluded {
            limit.push(0);
        }
        let keys =
            start.key.max(self.listing.keys.start().as_slice()).to_vec()..limit.min(end.to_vec());
        self.tombstones.push(RangeTombstone { keys, sequence: self.sequence(start) });
        self.has_all_tombstones = true;
    }

    /// Records what the properties or the metaindex say. Either one can show that the table has no
    /// range tombstones.
    fn note_metadata(&mut self, entries: &[(Vec<u8>, &[u8])]) {
        let field = |name: &str| {
            entries.iter().find(|(key, _)| key == name.as_bytes()).map(|(_, value)| Input(value))
        };
        let number = |name: &str| field(name)?.length();

        self.data_bytes = self.data_bytes.or(number("rocksdb.data.size"));
        self.has_all_tombstones |= number("rocksdb.num.range-deletions") == Some(0);
        self.has_all_tombstones |=
            field("rocksdb.properties").is_some() && field("rocksdb.range_del").is_none();
    }
}

/// Returns the salt of a table's checksums: the first that two blocks agree on, or a block and the
/// footer.
fn find_salt(bytes: &[u8]) -> Option<u32> {
    let of_footer = bytes.last_chunk::<SALT_FROM_END>().and_then(|footer| Input(footer).u32());
    let mut seen: BTreeSet<u32> = of_footer.into_iter().collect();
    blocks(bytes, |_| true).map(|(_, block)| block.salt).find(|salt| !seen.insert(*salt))
}

/// Returns the blocks that `accepts` is true for, with their offsets.
fn blocks<'a>(
    bytes: &'a [u8],
    accepts: impl Fn(&Block<'a>) -> bool,
) -> impl Iterator<Item = (usize, Block<'a>)> {
    let mut next = 0;
    std::iter::from_fn(move || {
        let at = |offset: usize| {
            Some((offset, Block::parse(&bytes[offset..], offset as u64).filter(&accepts)?))
        };
        let (offset, block) = (next..bytes.len()).find_map(at)?;
        next = offset + block.size_bytes;
        Some((offset, block))
    })
}

/// The records of a table, in the order of their keys.
pub type Records<'a> = Box<dyn Iterator<Item = io::Result<Record>> + 'a>;

//! Reads RocksDB's manifest, a log of edits to the list of live tables. RocksDB describes it in
//! `db/log_format.h` and `db/version_edit.cc`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::input::{Input, StoredKey};

/// An edit is split into fragments, so that none crosses a multiple of this size.
const PAGE_BYTES: usize = 32 * 1024;
const FRAGMENT_HEADER_BYTES: usize = 7;
/// The kinds of fragment that end an edit.
const FULL: u8 = 1;
const LAST: u8 = 4;

const COMPARATOR: u64 = 1;
const COMPACT_CURSOR: u64 = 5;
const DELETED_TABLE: u64 = 6;
const NEW_TABLE: u64 = 103;
/// The fields that hold one number which is of no use here, such as the next file number.
const NUMBERS: [u64; 8] = [2, 3, 4, 9, 10, 200, 203, 300];
/// A field with this bit may be skipped.
const OPTIONAL: u64 = 1 << 13;
/// Ends the optional fields of a new table.
const END_OF_TABLE: u64 = 1;

/// What the manifest says about a table.
#[derive(Clone)]
pub struct Listing {
    pub keys: RangeInclusive<Vec<u8>>,
    /// Whether the last of `keys` is only the exclusive end of a range tombstone.
    pub is_end_excluded: bool,
    pub sequences: RangeInclusive<u64>,
}

/// The live tables by number, as of the last readable edit.
#[derive(Default)]
pub struct Manifest {
    pub tables: BTreeMap<u64, Listing>,
    is_intact: bool,
}

impl Manifest {
    pub fn parse(bytes: &[u8]) -> Self {
        let mut manifest = Self::default();
        manifest.is_intact = !bytes.is_empty() && manifest.apply_all(bytes).is_some();
        manifest
    }

    /// Returns whether the list of tables can be trusted, given the tables that are `present`.
    pub fn explains(&self, present: &BTreeSet<u64>) -> bool {
        let has_missing = self.tables.keys().any(|number| !present.contains(number));
        let has_unlisted = present.iter().any(|number| !self.tables.contains_key(number));
        match self.is_intact {
            // Both together suggest that the manifest lacks the edit of a compaction.
            true => !(has_missing && has_unlisted),
            false => !(has_missing || has_unlisted || present.is_empty()),
        }
    }

    fn apply_all(&mut self, bytes: &[u8]) -> Option<()> {
        let mut edit = Vec::new();
        for page in bytes.chunks(PAGE_BYTES) {
            let mut input = Input(page);
            while input.0.len() >= FRAGMENT_HEADER_BYTES {
                let checksum = input.u32()?;
                let length = input.u16()?;
                let fragment = input
                    .take(1 + usize::from(length))
                    .filter(|fragment| masked_crc32c(fragment) == checksum)?;

                let (kind, payload) = fragment.split_first()?;
                edit.extend_from_slice(payload);
                if [FULL, LAST].contains(kind) {
                    self.apply(Input(&edit))?;
                    edit.clear();
                }
            }

            // Only a full page ends in padding. Elsewhere, these bytes are what is left of a
            // fragment's header.
            if page.len() < PAGE_BYTES && !input.0.is_empty() {
                return None;
            }
        }
        edit.is_empty().then_some(())
    }

    fn apply(&mut self, mut edit: Input<'_>) -> Option<()> {
        while !edit.0.is_empty() {
            match edit.varint()? {
                NEW_TABLE => self.add(&mut edit)?,
                DELETED_TABLE => {
                    let _level = edit.varint()?;
                    self.tables.remove(&edit.varint()?);
                }
                COMPACT_CURSOR => {
                    let _level = edit.varint()?;
                    edit.counted()?;
                }
                tag if NUMBERS.contains(&tag) => {
                    edit.varint()?;
                }
                tag if tag == COMPARATOR || tag & OPTIONAL != 0 => {
                    edit.counted()?;
                }
                _ => return None,
            }
        }
        Some(())
    }

    fn add(&mut self, edit: &mut Input<'_>) -> Option<()> {
        let _level = edit.varint()?;
        let number = edit.varint()?;
        let _size_bytes = edit.varint()?;
        let first = StoredKey::parse(edit.counted()?)?;
        let last = StoredKey::parse(edit.counted()?)?;
        let sequences = edit.varint()?..=edit.varint()?;
        while edit.varint()? != END_OF_TABLE {
            edit.counted()?;
        }

        let keys = first.key.to_vec()..=last.key.to_vec();
        self.tables.insert(
            number,
            Listing { keys, is_end_excluded: last.kind == StoredKey::DELETE_RANGE, sequences },
        );
        Some(())
    }
}

/// Computes CRC-32C, masked as in RocksDB's `util/crc32c.h`. A manifest is small, so one bit at a
/// time is fast enough.
fn masked_crc32c(bytes: &[u8]) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    const MASK_DELTA: u32 = 0xa282_ead8;

    let step = |crc: u32, _| (crc >> 1) ^ (POLYNOMIAL * (crc & 1));
    let crc = !bytes.iter().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), step));
    crc.rotate_right(15).wrapping_add(MASK_DELTA)
}

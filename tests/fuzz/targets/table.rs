//! Reads a damaged RocksDB manifest and table, as `recover` does. Every block that the scan accepts
//! must be readable afterwards.
//!
//! ```text
//!   input   length of the manifest:2 │ manifest │ table
//! ```
//!
//! The manifest gets correct checksums. So does the start of the table, up to the first bytes that
//! do not have the form of a block.
#![cfg_attr(fuzzing, no_main)]
#![allow(
    warnings,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it uses a part of the included files"
)]

#[path = "../../../crates/kontiki-cli/src/commands/recover/tables"]
mod tables {
    pub(crate) mod block;
    pub(crate) mod input;
    pub(crate) mod manifest;
    pub(crate) mod merge;
    pub(crate) mod table;
}

use std::io::Write as _;

use self::tables::block::Block;
use self::tables::input::Input;
use self::tables::manifest::Manifest;
use self::tables::merge::Merge;
use self::tables::table::Table;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let mut input = Input(input);
    let Some(manifest) = input.u16().and_then(|length| input.take(length.into())) else { return };
    let manifest = Manifest::parse(&resealed_manifest(manifest));
    let bytes = resealed_table(input.0);

    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(&bytes).expect("writes");
    let table = Table::scan(file.path().to_owned(), &bytes, manifest.tables.values().next());
    table.may_have_deleted(&table);
    let mut merge = Merge::new(std::slice::from_ref(&table));
    while merge.next_live().expect("an accepted block is readable").is_some() {}
});

fn resealed_manifest(input: &[u8]) -> Vec<u8> {
    let mut manifest = input.to_vec();
    let mut rest = manifest.as_mut_slice();
    while let Some((head, after)) = rest.split_first_chunk_mut::<6>() {
        let length = 1 + usize::from(u16::from_le_bytes([head[4], head[5]]));
        let Some((fragment, after)) = after.split_at_mut_checked(length) else { break };
        let masked = crc32c(fragment).rotate_right(15).wrapping_add(0xa282_ead8);
        head[..4].copy_from_slice(&masked.to_le_bytes());
        rest = after;
    }
    manifest
}

fn crc32c(bytes: &[u8]) -> u32 {
    let bit = |crc: u32, _| if crc & 1 == 1 { (crc >> 1) ^ 0x82f6_3b78 } else { crc >> 1 };
    !bytes.iter().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), bit))
}

/// Gives the leading blocks the salt of the first.
fn resealed_table(input: &[u8]) -> Vec<u8> {
    let mut table = input.to_vec();
    let mut offset = 0;
    let mut first_salt = None;
    while let Some(block) = Block::parse(&input[offset..], offset as u64) {
        let salt = *first_salt.get_or_insert(block.salt);
        let correction = (salt ^ offset as u32).wrapping_sub(block.salt ^ offset as u32);
        offset += block.size_bytes;

        let checksum =
            table[..offset].last_chunk_mut::<4>().expect("a block ends with its checksum");
        *checksum = u32::from_le_bytes(*checksum).wrapping_add(correction).to_le_bytes();
    }
    table
}

//! Salvages and recovers a Raft log of one segment, whose header and frames have been given correct
//! checksums. A log that opens must open again with the same contents.
#![cfg_attr(fuzzing, no_main)]

use std::sync::Arc;

use bytes::Buf as _;
use kontiki_storage::disk::{Disk as _, SimulatedDisk};
use kontiki_storage::log::{Log, LogOptions, SalvagedLog};
use kontiki_types::StoreId;

const FIXED_HEADER_BYTES: usize = 88;
const FRAME_HEADER_BYTES: usize = 24;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((id, segment)) = resealed(input) else { return };
    let disk = SimulatedDisk::new(0);
    disk.open(&format!("{id:010}.segment"), true)
        .and_then(|file| file.write_at(0, &segment))
        .expect("writes");
    let store = StoreId(segment[72..88].try_into().expect("it has 16 bytes"));

    if let Ok(salvaged) = SalvagedLog::read(&disk, store) {
        for group in salvaged.groups() {
            salvaged.group(group).is_complete_from(0);
            salvaged.entries(group, 0).for_each(drop);
        }
    }

    let options = LogOptions { segment_bytes: 1024, spare_segments: 0, ..LogOptions::default() };
    let open = || Log::open(Arc::new(disk.clone()), store, options.clone());
    let Ok((mut log, before)) = open() else { return };
    let entries = |log: &Log| -> Vec<_> {
        before
            .groups
            .keys()
            .map(|group| log.reader().read(*group, 0..u64::MAX, usize::MAX).ok())
            .collect()
    };
    let expected = entries(&log);

    // Only a sealed segment is replaced.
    log.shrink().expect("rolls");
    // It fails, and changes nothing, if a header has bounds that no records lead to.
    let _ = log.relocate(drop);
    drop(log);
    let (log, after) = open().expect("opens again");
    assert_eq!(after.groups, before.groups);
    assert_eq!(entries(&log), expected);
});

/// Returns the id of the segment, and its bytes with a correct size and correct checksums. It needs
/// no earlier segment.
fn resealed(input: &[u8]) -> Option<(u64, Vec<u8>)> {
    let header_bytes = input.get(12..16)?.get_u32_le() as usize;
    let mut segment = input.to_vec();
    let (header, mut rest) = segment.split_at_mut_checked(header_bytes.max(FIXED_HEADER_BYTES))?;
    let id = (&header[16..]).get_u64_le();
    header[24..32].copy_from_slice(&(input.len() as u64).to_le_bytes());
    header[32..40].copy_from_slice(&id.to_le_bytes());
    let checksum = crc32fast::hash(&[&header[..8], &header[12..]].concat());
    header[8..12].copy_from_slice(&checksum.to_le_bytes());

    while let Some(mut length) = rest.get(4..8) {
        let length = FRAME_HEADER_BYTES + length.get_u32_le() as usize;
        let Some((frame, after)) = rest.split_at_mut_checked(length.next_multiple_of(8)) else {
            break;
        };
        let checksum = crc32fast::hash(&[&id.to_le_bytes(), &frame[4..length]].concat());
        frame[..4].copy_from_slice(&checksum.to_le_bytes());
        rest = after;
    }
    Some((id, segment))
}

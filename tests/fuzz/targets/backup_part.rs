//! Reads a part of a backup whose blocks have been given correct checksums. The entries that it
//! yields must survive being written and read again.
#![cfg_attr(fuzzing, no_main)]
#![allow(
    warnings,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it uses a part of the included files"
)]

#[path = "../../../crates/kontiki-backup/src"]
mod backup {
    pub(crate) mod error;
    pub(crate) mod report;
    pub(crate) mod store;
}
#[path = "../../../crates/kontiki-backup/src/format/part.rs"]
mod part;

use std::io::Cursor;
use std::sync::Arc;

use bytes::Buf as _;
use kontiki_types::{ClusterId, Error, Version};
use parking_lot::Mutex;

use self::backup::{error, report, store};
use self::part::{Entry, Header, Part, PartReader, PartWriter};

const HEADER_BYTES: usize = 52;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some(header) = header_of(input) else { return };
    let listed = Part {
        file: String::new(),
        bytes: input.len() as u64,
        rows: 0,
        timed: 0,
        removed: 0,
        crc32: 0,
    };
    let Ok(reader) = open(resealed(input), &listed, header) else { return };
    let entries: Vec<Entry> = reader.map_while(Result::ok).collect();

    let file = Memory::default();
    let mut writer = PartWriter::over(Box::new(file.clone()), &header).expect("begins");
    entries.iter().for_each(|entry| writer.push(entry).expect("writes"));
    let listed = writer.finish().expect("finishes");

    let reader = open(file.0.lock().clone(), &listed, header).expect("a written part opens");
    assert_eq!(reader.collect::<Result<Vec<_>, _>>().expect("a written part is intact"), entries);
});

fn open(file: Vec<u8>, listed: &Part, header: Header) -> Result<PartReader, Error> {
    let length = file.len() as u64;
    PartReader::over((Box::new(Cursor::new(file)), length), "the part".to_owned(), listed, header)
}

/// Returns the header that a manifest which matches the file would expect.
fn header_of(file: &[u8]) -> Option<Header> {
    let mut fields = file.get(12..HEADER_BYTES)?;
    let number = fields.get_u32_le();
    let cluster = ClusterId(fields.get_u128().to_be_bytes());
    Some(Header {
        number,
        cluster,
        after: Version(fields.get_u64_le()),
        version: Version(fields.get_u64_le()),
    })
}

fn resealed(input: &[u8]) -> Vec<u8> {
    let mut file = input.to_vec();
    let (header, mut rest) = file.split_at_mut(HEADER_BYTES);
    let (fields, checksum) = header.split_at_mut(HEADER_BYTES - 4);
    checksum.copy_from_slice(&crc32fast::hash(fields).to_le_bytes());

    while let Some((head, after)) = rest.split_first_chunk_mut::<8>() {
        let length = head.as_slice().get_u32_le() as usize;
        let Some((body, after)) = after.split_at_mut_checked(length) else { break };
        head[4..].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
        rest = after;
    }
    file
}

#[derive(Clone, Default)]
struct Memory(Arc<Mutex<Vec<u8>>>);

impl store::Sink for Memory {
    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.0.lock().extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), Error> {
        Ok(())
    }
}

//! A snapshot: a full backup with one part, as a single file that can be written as a stream.
//! `etcdctl snapshot save` receives it.
//!
//! ```text
//!   MAGIC   part   MANIFEST   zeros   length of MANIFEST: 8   SHA-256 of all preceding bytes: 32
//! ```
//!
//! The zeros make the checksum start at a multiple of 512 bytes, because etcd's clients accept no
//! other file.

use std::io::{self, Read as _};
use std::sync::Arc;

use bytes::Bytes;
use digest_io::IoWrapper;
use kontiki_types::Error;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use super::manifest::Manifest;
use super::part::{Entry, Header, Part, PartReader, PartWriter};
use crate::error::{Detail, bad_file, failed};
use crate::store::{Location, Sink, local};

const MAGIC: &[u8] = b"KONTIKI SNAPSHOT, for `kontiki restore`, not for etcd's tools.\n\0";
const SECTOR_BYTES: u64 = 512;
const LENGTH_BYTES: u64 = 8;
const CHECKSUM_BYTES: u64 = 32;
/// The magic number of etcd's own database files, and its offset.
const OF_ETCD: (u32, usize) = (0xed0c_daed, 16);

/// The bytes that the writer has produced but not yet returned to its caller.
#[derive(Clone)]
struct Unsent(Arc<Mutex<Vec<u8>>>);

impl Sink for Unsent {
    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.0.lock().extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), Error> {
        Ok(())
    }
}

/// Encodes a snapshot piece by piece.
pub(crate) struct SnapshotWriter {
    manifest: Manifest,
    part: PartWriter,
    unsent: Unsent,
    checksum: Sha256,
}

impl SnapshotWriter {
    /// Starts the snapshot of a full backup whose manifest lists no parts yet.
    pub(crate) fn new(manifest: Manifest) -> Result<Self, Error> {
        let unsent = Unsent(Arc::new(Mutex::new(MAGIC.to_vec())));
        let part = PartWriter::over(Box::new(unsent.clone()), &manifest.header(1))?;
        Ok(Self { manifest, part, unsent, checksum: Sha256::new() })
    }

    /// Adds entries in key order, and returns the next bytes of the file, if any.
    pub(crate) fn push(&mut self, entries: &[Entry]) -> Result<Bytes, Error> {
        for entry in entries {
            self.part.push(entry)?;
        }
        let bytes = std::mem::take(&mut *self.unsent.0.lock());
        self.checksum.update(&bytes);
        Ok(bytes.into())
    }

    /// Returns the rest of the file.
    pub(crate) fn finish(self) -> Result<Bytes, Error> {
        let Self { mut manifest, part, unsent, mut checksum } = self;
        let part = part.finish()?;
        let manifest_at = MAGIC.len() as u64 + part.bytes;
        manifest.parts.push(part);
        let text = manifest.sealed()?;
        let mut bytes = std::mem::take(&mut *unsent.0.lock());
        let unpadded = manifest_at + text.len() as u64 + LENGTH_BYTES;
        bytes.extend_from_slice(text.as_bytes());
        bytes
            .resize(bytes.len() + (unpadded.next_multiple_of(SECTOR_BYTES) - unpadded) as usize, 0);
        bytes.extend((text.len() as u64).to_le_bytes());
        checksum.update(&bytes);
        bytes.extend_from_slice(&checksum.finalize());
        Ok(bytes.into())
    }
}

/// Reads at most `bytes` bytes of a local file, from the offset `start` on.
fn read(file: &Location, start: u64, bytes: u64) -> Result<Vec<u8>, Error> {
    let mut found = Vec::new();
    let read = local::open_range(&file.path, start, bytes)
        .and_then(|mut range| range.read_to_end(&mut found));
    read.map_err(failed("reading", file))?;
    Ok(found)
}

/// Verifies every byte of a local file that has `length` bytes, and returns its manifest and the
/// manifest's checksum.
pub(super) fn load(file: &Location, length: u64) -> Result<(Manifest, u32), Error> {
    let head = read(file, 0, MAGIC.len() as u64)?;
    if head.get(OF_ETCD.1..).is_some_and(|rest| rest.starts_with(&OF_ETCD.0.to_le_bytes())) {
        return Err(bad_file(format!(
            "{file} is a snapshot of etcd itself; restore it with `etcdutl`, start that etcd, and \
             run `kontiki etcd import`"
        )));
    }

    if head != MAGIC {
        return Err(bad_file(format!(
            "{file} is not a backup: it is neither a directory nor a snapshot from Kontiki"
        )));
    }

    let damaged = |why: &str| {
        Detail::Damaged.because(format!(
            "{file} is damaged: {why}; use another copy of this snapshot, or another backup"
        ))
    };
    if length < SECTOR_BYTES || length % SECTOR_BYTES != CHECKSUM_BYTES {
        return Err(damaged("it is truncated, or something was added to it"));
    }

    let checksum_at = length - CHECKSUM_BYTES;
    let mut checksum = IoWrapper(Sha256::new());
    let hashed = local::open_range(&file.path, 0, checksum_at)
        .and_then(|mut range| io::copy(&mut range, &mut checksum));
    hashed.map_err(failed("reading", file))?;
    if checksum.0.finalize().to_vec() != read(file, checksum_at, CHECKSUM_BYTES)? {
        return Err(damaged("its checksum does not match"));
    }

    let length_at = checksum_at - LENGTH_BYTES;
    let manifest_bytes = <[u8; 8]>::try_from(read(file, length_at, LENGTH_BYTES)?)
        .map_or(u64::MAX, u64::from_le_bytes);
    let Some(latest_start) = length_at.checked_sub(manifest_bytes) else {
        return Err(damaged("it has no manifest"));
    };

    // A manifest neither begins nor ends with a zero byte, so the zero bytes before the manifest's
    // length are the padding.
    let padded = read(file, length_at.saturating_sub(SECTOR_BYTES), length_at.min(SECTOR_BYTES))?;
    let zeros = padded.iter().rev().take_while(|byte| **byte == 0).count() as u64;
    let (manifest, crc32) =
        Manifest::unseal(file, read(file, latest_start.saturating_sub(zeros), manifest_bytes)?)?;
    if manifest.base.is_some() || manifest.parts.len() != 1 {
        return Err(damaged("its manifest is not that of a full backup with one part"));
    }
    Ok((manifest, crc32))
}

/// Opens the part of a snapshot, and checks its header.
pub(super) fn open_part(
    file: &Location,
    expected: &Part,
    header: Header,
) -> Result<PartReader, Error> {
    let range = local::open_range(&file.path, MAGIC.len() as u64, expected.bytes);
    PartReader::over(
        (range.map_err(failed("reading", file))?, expected.bytes),
        file.to_string(),
        expected,
        header,
    )
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test with real files")]
mod tests {
    use kontiki_types::{ClusterId, Version};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::error::ErrorExt as _;

    fn entries(sizes: &[usize]) -> Vec<Entry> {
        let entry = |(at, size): (usize, &usize)| Entry {
            key: Bytes::from(format!("k{at:04}")),
            value: Some(Bytes::from(vec![0; *size])),
            version: Version::ZERO,
            ttl_ms: None,
        };
        sizes.iter().enumerate().map(entry).collect()
    }

    /// Returns the pieces of a snapshot: one for each entry, and a final one with the rest of the
    /// file.
    fn written(entries: &[Entry]) -> Vec<Bytes> {
        let mut writer =
            SnapshotWriter::new(Manifest::new(ClusterId([7; 16]), Version::ZERO, None, Vec::new()))
                .unwrap();
        let mut pieces: Vec<Bytes> =
            entries.chunks(1).map(|page| writer.push(page).unwrap()).collect();
        pieces.push(writer.finish().unwrap());
        pieces
    }

    fn read_back(bytes: &[u8]) -> Result<Vec<Entry>, Error> {
        let folder = tempfile::tempdir().unwrap();
        let file = Location::directory(folder.path().join("snapshot.db"));
        std::fs::write(&file.path, bytes).unwrap();
        let (manifest, _) = load(&file, bytes.len() as u64)?;
        open_part(&file, &manifest.parts[0], manifest.header(1))?.collect()
    }

    #[test]
    fn the_file_has_the_documented_layout() {
        let file = written(&entries(&[3])).concat();
        assert_eq!(
            &file[..72],
            b"KONTIKI SNAPSHOT, for `kontiki restore`, not for etcd's tools.\n\
              \0KONTIKIB"
        );
        let (before, checksum) = file.split_at(file.len() - 32);
        assert_eq!((before.len() % 512, Sha256::digest(before).to_vec()), (0, checksum.to_vec()));
        let manifest_bytes = u64::from_le_bytes(*before.last_chunk().unwrap()) as usize;
        let body_bytes = usize::from(file[64 + 52]);
        let manifest = &file[64 + 52 + 8 + body_bytes + 16..][..manifest_bytes];
        assert!(manifest.starts_with(b"{\n  \"format\": 10,") && manifest.ends_with(b"\n"));
    }

    #[test]
    fn the_writer_holds_back_at_most_a_block() {
        let entries = entries(&[100_000; 30]);
        let pieces = written(&entries);
        assert_eq!(pieces.iter().filter(|piece| !piece.is_empty()).count(), 12);
        assert!(read_back(&pieces.concat()).unwrap() == entries);
    }

    #[test]
    fn a_snapshot_of_etcd_itself_is_pointed_to_the_import() {
        let file = [&[0_u8; 16][..], &[0xed, 0xda, 0x0c, 0xed][..], &[0; 4076][..]].concat();
        assert!(read_back(&file).unwrap_err().message().contains("kontiki etcd import"));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(7),
            ..ProptestConfig::default()
        })]

        #[test]
        fn any_snapshot_is_read_back_and_any_damage_is_found(
            sizes in prop::collection::vec(0..600_usize, 0..5),
            at: usize
        ) {
            let entries = entries(&sizes);
            let mut file = written(&entries).concat();
            prop_assert_eq!(read_back(&file).unwrap(), entries);
            let at = at % file.len();
            prop_assert!(read_back(&file[..at]).unwrap_err().is_bad_file());
            file[at] ^= 1;
            prop_assert!(read_back(&file).unwrap_err().is_bad_file());
        }
    }
}

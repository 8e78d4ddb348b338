//! What a handle remembers from its earlier writes, so that the first run of the next one can guess
//! instead of reading.
//!
//! **Invariant:** a wrong hint costs only time, because the commit checks whatever its transaction
//! has assumed.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_client::Transaction;
use kontiki_client::toolkit::TransactionExt as _;
use kontiki_types::{Error, ErrorKind, PartitionId, Version};

use super::record::Admitted;
use super::witness_leases::Partition;

/// After this many consecutive puts of new rows, a put assumes that its row is new too.
const INSERTS_MIN: u32 = 8;

#[derive(Default)]
pub(super) struct Hints {
    /// The terms of the last write, if that has left the record as it was.
    pub(super) admitted: Option<Arc<Admitted>>,
    /// The hashes and versions of the latest rows, by the last byte of the hash, which limits their
    /// number.
    written: BTreeMap<u8, (u32, Version)>,
    inserts: u32,
    /// The handle's witness in each partition to which it writes.
    pub(super) partitions: BTreeMap<PartitionId, Partition>,
}

impl Hints {
    /// Returns a version that the row is known to have reached.
    pub(super) fn written(&self, key: &[u8]) -> Version {
        let hash = crc32fast::hash(key);
        let recent = self.written.get(&(hash as u8)).filter(|(own, _)| *own == hash);
        recent.map_or(Version::ZERO, |(_, version)| *version)
    }

    pub(super) fn note_written(&mut self, key: &[u8], version: Version) {
        let hash = crc32fast::hash(key);
        self.written.insert(hash as u8, (hash, version));
    }

    pub(super) fn expects_insert(&self) -> bool {
        self.inserts >= INSERTS_MIN
    }

    /// Records what a put has found.
    pub(super) fn note_put(&mut self, is_insert: bool) {
        self.inserts = if is_insert { self.inserts.saturating_add(1) } else { 0 };
    }
}

/// Ends a run that guesses, so that an ordinary one follows. No caller sees the error.
pub(super) fn check_not_guessing(tx: &Transaction) -> Result<(), Error> {
    if tx.is_guessing() {
        return Err(Error::new(ErrorKind::Conflict, "the write needs the latest state"));
    }
    Ok(())
}

//! What a handle remembers from its earlier writes, so that the next one needs no transaction.
//!
//! **Invariant:** a wrong hint costs only time, because the conditions of the write check whatever
//! it has assumed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::{Row, Version};
use tokio::time::Instant;

/// For how long the writes of a row use transactions after a conflict. Those take turns, where
/// direct writes would collide.
const BUSY_FOR: Duration = Duration::from_secs(1);
/// After this many consecutive puts of new rows, a put assumes that its row is new too.
const INSERTS_MIN: u32 = 8;

/// A schema record that lets this handle write, and that such a write leaves as it is.
pub(super) struct Record {
    pub(super) row: Row,
    /// Whether it has the version of this handle.
    pub(super) is_own: bool,
    pub(super) has_indexes: bool,
    /// Whether all indexes of this handle are finished.
    pub(super) is_finished: bool,
}

#[derive(Default)]
pub(super) struct Hints {
    pub(super) record: Option<Arc<Record>>,
    /// The latest rows by the last byte of their hash, which limits their number.
    rows: BTreeMap<u8, Recent>,
    inserts: u32,
}

struct Recent {
    hash: u32,
    written: Version,
    busy_until: Option<Instant>,
}

impl Recent {
    fn is_busy(&self) -> bool {
        self.busy_until.is_some_and(|until| Instant::now() < until)
    }
}

impl Hints {
    fn recent(&self, key: &[u8]) -> Option<&Recent> {
        let hash = crc32fast::hash(key);
        self.rows.get(&(hash as u8)).filter(|recent| recent.hash == hash)
    }

    pub(super) fn is_busy(&self, key: &[u8]) -> bool {
        self.recent(key).is_some_and(Recent::is_busy)
    }

    /// Returns a version that the row is known to have reached.
    pub(super) fn written(&self, key: &[u8]) -> Version {
        self.recent(key).map_or(Version::ZERO, |recent| recent.written)
    }

    pub(super) fn expects_insert(&self) -> bool {
        self.inserts >= INSERTS_MIN
    }

    /// Records what a put has found.
    pub(super) fn note_put(&mut self, is_insert: bool) {
        self.inserts = if is_insert { self.inserts.saturating_add(1) } else { 0 };
    }

    pub(super) fn note_written(&mut self, key: &[u8], written: Version) {
        let hash = crc32fast::hash(key);
        if !self.rows.get(&(hash as u8)).is_some_and(Recent::is_busy) {
            self.rows.insert(hash as u8, Recent { hash, written, busy_until: None });
        }
    }

    pub(super) fn note_conflict(&mut self, key: &[u8]) {
        let hash = crc32fast::hash(key);
        self.rows.insert(
            hash as u8,
            Recent { hash, written: Version::ZERO, busy_until: Some(Instant::now() + BUSY_FOR) },
        );
        self.inserts = 0;
    }
}

//! Reads the rows that a chain restores for one pinned (etcd-compatible) namespace, and as little
//! else as possible.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::{Error, NamespaceId, key};

use super::chain::{RANGE_BYTES, Stored, recorded_place};
use super::merge::{Merged, SOURCES_MAX, Source, row_of};
use super::row::Found;
use crate::error::bad_file;

/// The size of the byte ranges in which increments, and the first blocks of parts, are read.
const SMALL_RANGE_BYTES: u64 = 320 * 1024;

/// Returns the newest backup in the chain of `newest` that holds the namespace in full, followed by
/// all later ones. Fails if they are too many to be read at once.
pub(crate) fn links(newest: Arc<Stored>, id: NamespaceId) -> Result<Vec<Arc<Stored>>, Error> {
    let mut links = vec![newest];
    while let Some(last) = links.last().filter(|last| last.manifest.continues_pinned(id)) {
        if links.len() >= SOURCES_MAX {
            return Err(bad_file(format!(
                "{SOURCES_MAX} backups in a row hold only its changes, which is the limit"
            )));
        }
        let moved = || bad_file(format!("the base of {} is not where it was", last.dir));
        let base = last.manifest.base.as_ref().ok_or_else(moved)?;
        let found = Stored::open(&recorded_place(&last.dir, base).ok_or_else(moved)?)?;
        if found.manifest_crc32 != base.manifest_crc32 {
            return Err(moved());
        }
        links.push(found);
    }
    links.reverse();
    Ok(links)
}

/// Iterates in key order over the rows that `links` restore for the namespace.
pub(crate) fn rows(
    links: &[Arc<Stored>],
    id: NamespaceId,
) -> Result<impl Iterator<Item = Found>, Error> {
    let mut sources: Vec<Source<'_>> = Vec::new();
    for backup in links {
        let start = key::internal(id, b"");
        let is_increment = backup.manifest.continues_pinned(id);
        // The changes of a pinned namespace begin with a new part. A full copy may begin inside the
        // part before.
        let skipped = parts_before(backup, &start)?.saturating_sub(usize::from(!is_increment));
        let entries = backup
            .entries_after(skipped, if is_increment { SMALL_RANGE_BYTES } else { RANGE_BYTES });
        let entries =
            entries.skip_while(move |entry| entry.as_ref().is_ok_and(|entry| entry.key < start));
        sources.push(Box::new(entries.take_while(move |entry| {
            !entry.as_ref().is_ok_and(|entry| key::namespace_of(&entry.key) > id)
        })));
    }
    Ok(Merged::of(sources)?.filter_map(|entry| entry.map(row_of).transpose()))
}

/// Returns the number of parts that begin with a key below `start`, by binary search. A backup with
/// a single part is not searched, and counts as 0.
fn parts_before(backup: &Stored, start: &Bytes) -> Result<usize, Error> {
    let parts = backup.manifest.parts.len();
    let (mut low, mut high) = (0, if parts > 1 { parts } else { 0 });
    while low < high {
        let middle = usize::midpoint(low, high);
        match backup.entries_after(middle, SMALL_RANGE_BYTES).next().transpose()? {
            Some(first) if first.key < *start => low = middle + 1,
            _ => high = middle,
        }
    }
    Ok(low)
}

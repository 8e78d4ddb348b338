//! Merges the backups of a chain into one stream of rows in key order.
//!
//! Each backup that is being read holds a block and a read buffer in memory. The increments of a
//! long chain are therefore first merged in groups, each into a temporary file, so that memory does
//! not grow with the length of the chain.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeSet, BinaryHeap};
use std::path::Path;

use bytes::Bytes;
use kontiki_types::lease::wall_ms_between;
use kontiki_types::limits::TTL_MS_MIN;
use kontiki_types::{Error, NamespaceId, key};

use super::chain::{Chain, RANGE_BYTES};
use super::part::Entry;
use super::row::{Found, SavedRow};
use super::spool::Spool;
use crate::error::cancelled;
use crate::report::wall_ms;

/// The maximum number of increments that are read at once. The square of this number exceeds the
/// length of any chain, so one round of temporary files is enough.
pub(super) const SOURCES_MAX: usize = 64;

/// An iterator over the entries of one backup, with keys in internal form (prefixed with the
/// namespace id).
pub(super) type Source<'a> = Box<dyn Iterator<Item = Result<Entry, Error>> + 'a>;

/// Iterates in key order over the rows of `namespaces`, as of the newest backup. Yields the newest
/// entry of each key, unless that entry is a deletion. If a backup lacks a namespace, all older
/// backups are ignored for that namespace, because the first later backup that includes the
/// namespace has a full copy. A TTL is shortened by the time since its backup, and a row whose TTL
/// has passed goes to `expired` instead.
///
/// Temporary files are created in `scratch`, or else in the system's temporary folder. Reading
/// fails once `is_wanted` returns `false`.
pub(crate) fn rows<'a>(
    chain: &'a Chain,
    namespaces: BTreeSet<NamespaceId>,
    scratch: Option<&Path>,
    is_wanted: &'a dyn Fn() -> bool,
    mut expired: impl FnMut(&SavedRow) + 'a,
) -> Result<Box<dyn Iterator<Item = Found> + 'a>, Error> {
    // The version is never behind the cluster's wall clock, so it errs towards keeping a row.
    let taken_ms = chain.newest().manifest.version.ms();
    let mut aged = move |entry: Entry| {
        let (namespace, mut row) = row_of(entry)?;
        if let Some(ttl_ms) = row.ttl_ms {
            // The clock is read for each row, because a restore may take longer than a TTL.
            let Some(left_ms) = ttl_ms.checked_sub(wall_ms_between(taken_ms, wall_ms())) else {
                expired(&row);
                return None;
            };
            row.ttl_ms = Some(left_ms.max(TTL_MS_MIN));
        }
        Some((namespace, row))
    };
    let entries = merged(chain, namespaces, scratch, is_wanted)?;
    Ok(Box::new(entries.filter_map(move |entry| entry.map(&mut aged).transpose())))
}

/// Like [`rows`], but yields entries with internal keys, deletions included, and with the TTLs that
/// they had at the newest backup.
pub(crate) fn merged<'a>(
    chain: &'a Chain,
    mut namespaces: BTreeSet<NamespaceId>,
    scratch: Option<&Path>,
    is_wanted: &'a dyn Fn() -> bool,
) -> Result<Merged<'a>, Error> {
    let shared_range_bytes =
        RANGE_BYTES.min(4 * RANGE_BYTES / chain.links().len().min(SOURCES_MAX) as u64);
    let mut sources: Vec<Source<'a>> = Vec::new();
    for backup in chain.links().iter().rev() {
        namespaces = &namespaces & &backup.manifest.namespace_ids();
        let manifest = &backup.manifest;
        let selected = namespaces.clone();
        let age_ms = chain.newest().manifest.time_ms().saturating_sub(manifest.time_ms());
        let range_bytes = if manifest.base.is_none() { RANGE_BYTES } else { shared_range_bytes };
        let entries = backup.entries_after(0, range_bytes);
        sources.push(Box::new(entries.filter_map(move |entry| match entry {
            Ok(_) if !is_wanted() => Some(Err(cancelled())),
            Ok(entry) => {
                let key = manifest.internal(entry.key);
                let ttl_ms =
                    entry.ttl_ms.map(|ttl_ms| ttl_ms.saturating_sub(age_ms).max(TTL_MS_MIN));
                selected.contains(&key::namespace_of(&key)).then_some(Ok(Entry {
                    key,
                    ttl_ms,
                    ..entry
                }))
            }
            Err(error) => Some(Err(error)),
        })));

        namespaces = &namespaces
            - &manifest.pinned().into_keys().filter(|id| !manifest.continues_pinned(*id)).collect();
    }

    sources.reverse();
    let mut increments = sources.split_off(1);
    let is_long = increments.len() > SOURCES_MAX;
    while is_long && !increments.is_empty() {
        let group: Vec<Source<'a>> =
            increments.drain(..SOURCES_MAX.min(increments.len())).collect();
        let mut spool = Spool::create(scratch)?;
        Merged::of(group)?.try_for_each(|entry| spool.push(entry?))?;
        sources.push(spool.into_entries()?);
    }

    sources.append(&mut increments);
    Merged::of(sources)
}

/// Converts an entry with an internal key to a namespace id and a row. Returns `None` for a
/// deletion.
pub(crate) fn row_of(Entry { key, value, ttl_ms, .. }: Entry) -> Option<(NamespaceId, SavedRow)> {
    Some((
        key::namespace_of(&key),
        SavedRow::new(key.slice(key::NAMESPACE_PREFIX_BYTES..), value?, ttl_ms),
    ))
}

/// The next entry of one source. Heads are ordered so that the greatest has the smallest key and,
/// among equal keys, the newest source.
type Head = (Reverse<Bytes>, usize, Entry);

/// The newest entry of each key, deletions included. The iterator ends after an error.
pub(crate) struct Merged<'a> {
    /// The entries of each backup, oldest backup first.
    sources: Vec<Source<'a>>,
    heads: BinaryHeap<Head>,
}

impl<'a> Merged<'a> {
    pub(super) fn of(mut sources: Vec<Source<'a>>) -> Result<Self, Error> {
        let mut heads = BinaryHeap::new();
        for (source, entries) in sources.iter_mut().enumerate() {
            heads.extend(
                entries
                    .next()
                    .transpose()?
                    .map(|entry| (Reverse(entry.key.clone()), source, entry)),
            );
        }
        Ok(Self { sources, heads })
    }

    /// Returns the next entry in merge order, which is that of the greatest `Head`, and advances
    /// the source that it came from.
    fn pop(&mut self) -> Result<Option<Entry>, Error> {
        let Some(mut head) = self.heads.peek_mut() else { return Ok(None) };
        let source = head.1;
        let (.., entry) = match self.sources[source].next().transpose()? {
            Some(next) => std::mem::replace(&mut *head, (Reverse(next.key.clone()), source, next)),
            None => PeekMut::pop(head),
        };
        Ok(Some(entry))
    }

    fn step(&mut self) -> Result<Option<Entry>, Error> {
        let Some(newest) = self.pop()? else { return Ok(None) };
        while self.heads.peek().is_some_and(|(.., older)| older.key == newest.key) {
            self.pop()?;
        }
        Ok(Some(newest))
    }
}

impl Iterator for Merged<'_> {
    type Item = Result<Entry, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if step.is_err() {
            self.heads.clear();
        }
        step.transpose()
    }
}

//! Works out the writes that turn an old row into a new one. It reads nothing from the store.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::{Error, Row, limits};

use super::expiry::Expiry;
use super::layout::{RawIndex, RawTable};

/// An index entry that a row should have.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) index: Arc<RawIndex>,
    pub(super) row_key: Bytes,
    pub(super) key: Bytes,
}

/// A row that is about to be written, with its entries in all indexes.
#[derive(Clone)]
pub(super) struct NewRow {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) entries: Vec<Entry>,
}

/// What a change of a row means for one entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Add,
    Remove,
    /// The indexed value is unchanged. The entry may still be missing, because the row may be older
    /// than the index.
    Keep,
}

/// What happens to the row itself.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Write {
    Nothing,
    Put(Bytes, Expiry),
    Delete,
}

/// The writes for one row.
#[derive(Clone)]
pub(super) struct Change {
    pub(super) key: Bytes,
    pub(super) write: Write,
    pub(super) edits: Vec<(Action, Entry)>,
    /// When the entries expire.
    pub(super) expiry: Expiry,
    /// Whether the old row could be indexed. If not, any entries that it has stay behind.
    pub(super) is_complete: bool,
}

/// Estimates the cost of reading or writing a key, as a number of bytes.
pub(super) fn weight(key: &[u8], value: &[u8]) -> usize {
    256 + key.len() + value.len()
}

impl NewRow {
    pub(super) fn weight(&self) -> usize {
        let entries = self.entries.iter().map(|entry| weight(&entry.key, &[]));
        weight(&self.key, &self.value) + entries.sum::<usize>()
    }
}

impl RawTable {
    /// Returns the writes that replace a row. `None` stands for an absent row.
    pub(super) fn change(
        &self,
        key: &Bytes,
        old: Option<&Row>,
        new: Option<NewRow>,
        expiry: Expiry,
    ) -> Result<Change, Error> {
        let is_same = old.zip(new.as_ref()).is_some_and(|(old, new)| old.value == new.value);
        let (mut removed, is_complete) = match old {
            Some(old) if !is_same && !self.seal().is_empty() => self.old_entries(old),
            _ => (BTreeMap::new(), true),
        };
        let (write, entries) = match new {
            Some(new) => (Write::Put(new.value, expiry), new.entries),
            None => (Write::Delete, Vec::new()),
        };

        let mut edits = Vec::with_capacity(entries.len());
        for entry in entries {
            let stays = is_same || removed.remove(&entry.key).is_some();
            edits.push((if stays { Action::Keep } else { Action::Add }, entry));
        }
        edits.extend(removed.into_values().map(|entry| (Action::Remove, entry)));

        self.check_entries(key, &edits)?;
        Ok(Change { key: key.clone(), write, edits, expiry, is_complete })
    }

    /// Returns the entries of a stored row by their keys, and whether all of them are known.
    fn old_entries(&self, row: &Row) -> (BTreeMap<Bytes, Entry>, bool) {
        let mut known = BTreeMap::new();
        let Ok(value) = self.decode(&row.key, &row.value) else { return (known, false) };

        let mut is_complete = true;
        for index in self.seal() {
            match self.entries([index], &row.key, value.as_ref()) {
                Ok(entries) => known.extend(entries.into_iter().map(|it| (it.key.clone(), it))),
                Err(_) => is_complete = false,
            }
        }
        (known, is_complete)
    }

    /// Prepares a stored row for being written again.
    pub(super) fn indexed(&self, row: &Row) -> Result<NewRow, Error> {
        let entries = match self.seal() {
            [] => Vec::new(),
            indexes => self.stored_entries(indexes, row)?,
        };
        Ok(NewRow { key: row.key.clone(), value: row.value.clone(), entries })
    }

    /// Like [`RawTable::entries`], for an encoded row.
    pub(super) fn stored_entries<'a>(
        &self,
        indexes: impl IntoIterator<Item = &'a Arc<RawIndex>>,
        row: &Row,
    ) -> Result<Vec<Entry>, Error> {
        self.entries(indexes, &row.key, self.decode(&row.key, &row.value)?.as_ref())
    }

    /// Returns the entries of a row in some indexes, or fails if one is too long to be stored.
    pub(super) fn entries<'a>(
        &self,
        indexes: impl IntoIterator<Item = &'a Arc<RawIndex>>,
        row_key: &Bytes,
        value: &dyn Any,
    ) -> Result<Vec<Entry>, Error> {
        let mut entries = Vec::new();
        for index in indexes {
            for key in self.entries_of_decoded(index, row_key, value)?.keys() {
                let size = key.len();
                let limit = limits::KEY_BYTES_MAX;
                if size > limit {
                    let why = format!(
                        "needs a key of {size} bytes in the index `{}`, and the limit is {limit}; \
                         index a shorter value",
                        index.name
                    );
                    return Err(self.invalid(row_key, &why));
                }
                entries.push(Entry { index: Arc::clone(index), row_key: row_key.clone(), key });
            }
        }
        entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        entries.dedup_by(|a, b| a.key == b.key);
        Ok(entries)
    }
}

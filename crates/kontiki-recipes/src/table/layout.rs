//! The keys of rows and index entries, and the list of a table's indexes.
//!
//! ```text
//!   NAME/.rows/KEY                 the encoded value
//!   NAME/.index/INDEX/VALUE KEY    KEY
//!   NAME/.index/INDEX/VALUE        KEY, in a unique index
//!   NAME/.schema, NAME/.upgrade    the schema record of a versioned table, and the position of its
//!                                  upgrade or the guard
//!   NAME/.schema-witness/...       lists a row that stands for the record in its partition
//! ```

use std::any::Any;
use std::fmt;
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::future::BoxFuture;
use kontiki_client::{Client, Key, ScanOptions, Transaction, WatchOptions};
use kontiki_types::{Error, ErrorKind, Reject, Row, key, limits};
use parking_lot::Mutex;

use super::hints::Hints;
use super::key_like::{PrefixLike, RangeLike};
use crate::calls::NAME_BYTES_MAX;
use crate::panics;
use crate::tuples::{ends_in_string, format_tuple};
use crate::unknown_fields::Recode;

/// A future that generic code awaits. The box keeps its code out of the caller's crate.
pub(super) type Boxed<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// Formats the typed key of a row, given the prefix of all rows and the stored key.
type FormatKey = fn(&Key, &[u8]) -> Result<String, Error>;
/// Returns the encoded index values of a row, given its stored key and its value in the table's
/// type. It fails if the index needs the key, and that does not decode.
type Extract = Box<dyn Fn(&[u8], &dyn Any) -> Result<Vec<Key>, Error> + Send + Sync>;

/// A table's codec, without the type of its values.
pub(super) trait Values: Send + Sync {
    /// Returns a stored value in the table's type, or the reason why it does not decode.
    fn decode(&self, stored: &[u8]) -> Result<Box<dyn Any>, String>;

    /// Returns whether a stored value seems to have content that the type does not know.
    fn loses_content(&self, stored: &[u8]) -> bool;
}

/// The cause of an error that names a row, and that has no other cause.
#[derive(Debug, thiserror::Error)]
#[error("the row")]
pub(super) struct RefusedRow;

/// The cause of an `ErrorKind::Undecodable` that a table has raised.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the row at `{}` cannot be decoded", key::display(.stored_key))]
pub struct UndecodableRow {
    stored_key: Bytes,
}

impl UndecodableRow {
    /// Returns the row that caused an error, if there is one.
    pub fn of(error: &Error) -> Option<&Self> {
        error.downcast_ref()
    }

    /// Returns the key of the row in the store. See
    /// [`Table::stored_key`](crate::Table::stored_key).
    pub fn stored_key(&self) -> &Bytes {
        &self.stored_key
    }
}

/// The untyped part of a table, which works on bytes. Clones share all that changes.
#[derive(Clone)]
pub(super) struct RawTable {
    pub(super) client: Client,
    pub(super) name: String,
    /// The prefix of all rows.
    pub(super) rows: Key,
    /// The prefix of the entries of all indexes.
    pub(super) entries: Bytes,
    pub(super) schema_key: Bytes,
    pub(super) position_key: Bytes,
    /// The prefix of the keys that list the witnesses of all handles.
    pub(super) witness_list: Key,
    pub(super) hints: Arc<Mutex<Hints>>,
    /// `None` for a plain table.
    pub(super) version: Option<u32>,
    pub(super) values: Arc<dyn Values>,
    /// Present if the values are JSON.
    pub(super) recode: Option<Recode>,
    format_key: FormatKey,
    /// The indexes declared so far. The first write moves them to `sealed` and prevents further
    /// declarations, so that no write can miss an index.
    declared: Arc<Mutex<Option<Vec<Arc<RawIndex>>>>>,
    sealed: Arc<OnceLock<Vec<Arc<RawIndex>>>>,
}

/// The untyped part of an index, which works on bytes.
pub(super) struct RawIndex {
    pub(super) name: String,
    /// The prefix of all entries.
    pub(super) entries: Key,
    pub(super) is_unique: bool,
    /// The row version of the last schema record in which this index was found to be finished,
    /// or 0.
    pub(super) finished_in: AtomicU64,
    /// Whether this handle, being of the record's version, need not sample the index again.
    pub(super) is_trusted: AtomicBool,
    extract: Extract,
}

impl RawTable {
    pub(super) fn new(
        client: &Client,
        name: &str,
        format_key: FormatKey,
        values: Arc<dyn Values>,
        recode: Option<Recode>,
    ) -> Result<Self, Error> {
        check_name("table", name, "/.")?;
        Ok(Self {
            client: client.clone(),
            name: name.to_owned(),
            rows: Key::new(format!("{name}/.rows/")),
            entries: format!("{name}/.index/").into(),
            schema_key: format!("{name}/.schema").into(),
            position_key: format!("{name}/.upgrade").into(),
            witness_list: Key::new(format!("{name}/.schema-witness/")),
            hints: Arc::default(),
            version: None,
            values,
            recode,
            format_key,
            declared: Arc::new(Mutex::new(Some(Vec::new()))),
            sealed: Arc::default(),
        })
    }

    /// Returns the same table, with another client of the same namespace.
    pub(super) fn through(&self, client: Client) -> Arc<Self> {
        Arc::new(Self { client, ..self.clone() })
    }

    /// Returns the version with which this handle writes. That of a plain handle is 0.
    pub(super) fn version(&self) -> Result<u32, Error> {
        if self.version == Some(0) {
            let why = format!("the table `{}` is given version 0; versions start at 1", self.name);
            return Err(Reject::invalid(why).into());
        }
        Ok(self.version.unwrap_or(0))
    }

    /// Returns the version of a table that must have one for `purpose`.
    pub(super) fn version_for(&self, purpose: &str) -> Result<u32, Error> {
        if self.version.is_some() {
            return self.version();
        }
        let why = format!(
            "the table `{}` is plain, so it cannot have {purpose}; create it with `.version(1)`",
            self.name
        );
        Err(Reject::invalid(why).into())
    }

    pub(super) fn declare(
        &self,
        name: &str,
        is_unique: bool,
        extract: Extract,
    ) -> Result<Arc<RawIndex>, Error> {
        self.version_for("an index")?;
        check_name("index", name, "/")?;
        let invalid = |why: &str| {
            Reject::invalid(format!("the index `{name}` of the table `{}` {why}", self.name))
        };
        let mut declared = self.declared.lock();
        let indexes = declared
            .as_mut()
            .ok_or_else(|| invalid("is declared after a write; declare all indexes first"))?;
        if indexes.iter().any(|index| index.name == name) {
            return Err(
                invalid("is declared twice; clone the first one, or choose another name").into()
            );
        }
        let entries = Key::new(format!("{}/.index/{name}/", self.name));
        let index = Arc::new(RawIndex {
            name: name.to_owned(),
            entries,
            is_unique,
            finished_in: AtomicU64::new(0),
            is_trusted: AtomicBool::new(false),
            extract,
        });
        indexes.push(Arc::clone(&index));
        Ok(index)
    }

    /// Returns the indexes that writes maintain. No index can be declared afterwards.
    pub(super) fn seal(&self) -> &[Arc<RawIndex>] {
        self.sealed.get_or_init(|| self.declared.lock().take().unwrap_or_default())
    }

    /// Rejects a transaction whose namespace differs from that of the table's client.
    pub(super) fn check_namespace(&self, tx: &Transaction) -> Result<(), Error> {
        let name = &self.name;
        let own = self.client.namespace_id();
        let other = tx.namespace_id();
        if own == other {
            return Ok(());
        }
        let why = format!(
            "the table `{name}` is in {own}, but the transaction is in {other}; use the same \
             client for both"
        );
        Err(Reject::invalid(why).into())
    }

    /// Returns a key as the partition map has it.
    pub(super) fn internal(&self, user_key: &[u8]) -> Bytes {
        key::internal(self.client.namespace_id(), user_key)
    }

    pub(super) fn watch_options(&self) -> WatchOptions {
        let (start, end) = self.rows.range();
        WatchOptions::range(start, end)
    }

    /// Returns the value stored in the index entries that point to a row: the row's key without the
    /// table's prefix.
    pub(super) fn pointer(&self, row_key: &Bytes) -> Bytes {
        row_key.slice(self.rows.as_ref().len()..)
    }

    /// The inverse of [`RawTable::pointer`].
    pub(super) fn row_key(&self, pointer: &[u8]) -> Bytes {
        [self.rows.as_ref(), pointer].concat().into()
    }

    /// Returns the key of the row that an index entry points to. The key is truncated to the size
    /// limit, so that reading it is valid even if the entry is corrupt.
    pub(super) fn target(&self, entry: &Row) -> Bytes {
        let mut target = self.row_key(&entry.value);
        target.truncate(limits::KEY_BYTES_MAX);
        target
    }

    pub(super) fn decode(&self, key: &[u8], value: &[u8]) -> Result<Box<dyn Any>, Error> {
        self.values.decode(value).map_err(|why| self.undecodable(key, &why))
    }

    /// Returns the entries that a row should have. They are derived from the encoded value, so that
    /// writers and readers agree even if the codec drops a field.
    pub(super) fn entries_of<'a>(
        &self,
        index: &'a RawIndex,
        row: &'a Row,
    ) -> Result<RowEntries<'a>, Error> {
        self.entries_of_decoded(index, &row.key, self.decode(&row.key, &row.value)?.as_ref())
    }

    /// Like [`RawTable::entries_of`], for a row's key and its value in the table's type.
    pub(super) fn entries_of_decoded<'a>(
        &self,
        index: &'a RawIndex,
        key: &'a [u8],
        value: &dyn Any,
    ) -> Result<RowEntries<'a>, Error> {
        let values = panics::catch(|| (index.extract)(key, value)).map_err(|why| {
            let name = &index.name;
            let why =
                format!("has no value for the index `{name}`: {why}; correct the row or the code");
            self.invalid(key, &why)
        })?;
        let values = values.map_err(|why| self.undecodable(key, &why))?;
        let suffix = if index.is_unique { &[] } else { &key[self.rows.as_ref().len()..] };
        Ok(RowEntries { prefix: index.entries.as_ref(), values, suffix })
    }

    /// Returns whether a row really has the indexed value of an entry that points to it. A row that
    /// does not decode is assumed to have that value.
    pub(super) fn confirms(&self, index: &RawIndex, row: &Row, entry_key: &Bytes) -> bool {
        self.entries_of(index, row).map_or(true, |entries| entries.contains(entry_key))
    }

    /// Describes a row for an error message.
    pub(super) fn describe(&self, row_key: &[u8]) -> String {
        let typed =
            panics::catch(|| (self.format_key)(&self.rows, row_key)).ok().and_then(Result::ok);
        let typed = typed.unwrap_or_else(|| format!("`{}`", row_key.escape_ascii()));
        format!("the row {typed} of the table `{}`", self.name)
    }

    pub(super) fn invalid(&self, row_key: &[u8], why: &str) -> Error {
        self.refusal(ErrorKind::Invalid, row_key, why)
    }

    pub(super) fn refusal(&self, kind: ErrorKind, row_key: &[u8], why: &str) -> Error {
        Error::with_source(kind, format!("{} {why}", self.describe(row_key)), RefusedRow)
    }

    pub(super) fn undecodable(&self, row_key: &[u8], why: &dyn fmt::Display) -> Error {
        let why = format!(
            "{} cannot be decoded: {why}; correct the type, or delete the row",
            self.describe(row_key)
        );
        let cause = UndecodableRow { stored_key: Bytes::copy_from_slice(row_key) };
        Error::with_source(ErrorKind::Undecodable, why, cause)
    }
}

/// The entries that one row should have in one index.
pub(super) struct RowEntries<'a> {
    prefix: &'a [u8],
    values: Vec<Key>,
    /// What follows the indexed value in the key of each entry.
    suffix: &'a [u8],
}

impl RowEntries<'_> {
    pub(super) fn keys(&self) -> impl Iterator<Item = Bytes> {
        self.values.iter().map(|value| [self.prefix, value.as_ref(), self.suffix].concat().into())
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let indexed = key.strip_prefix(self.prefix).and_then(|rest| rest.strip_suffix(self.suffix));
        indexed.is_some_and(|indexed| self.values.iter().any(|value| value.as_ref() == indexed))
    }

    /// Returns the entry at which a query of `selection` finds the row, unless it skips the row.
    /// That is the first one which the query meets, so it finds no row twice.
    pub(super) fn found_at(&self, selection: &Span) -> Option<Bytes> {
        let mut found_at: Option<Bytes> = None;
        for key in self.keys() {
            if selection.skipped.contains(&key) {
                return None;
            }
            let is_first = found_at.as_ref().is_none_or(|other| (key < other) != selection.reverse);
            if is_first && selection.contains(&key) {
                found_at = Some(key);
            }
        }
        found_at
    }

    /// Compares an entry with [`RowEntries::found_at`]. For a single value, it builds no key.
    pub(super) fn is_found_at(&self, selection: &Span, key: &Bytes) -> bool {
        if self.values.len() == 1 {
            return selection.contains(key) && self.contains(key);
        }
        self.found_at(selection).as_ref() == Some(key)
    }
}

/// Rejects a name whose keys could overlap with those of another name.
fn check_name(kind: &str, name: &str, reserved: &str) -> Result<(), Reject> {
    limits::at_most(&format!("size in bytes of the {kind} name"), name.len(), NAME_BYTES_MAX)?;
    if name.is_empty() {
        return Err(Reject::invalid(format!(
            "the {kind} name is empty; a name has 1 byte or more"
        )));
    }
    if name.contains(reserved) {
        return Err(Reject::invalid(format!(
            "the {kind} name `{name}` contains `{reserved}`, which is reserved; choose another"
        )));
    }
    Ok(())
}

/// The stored keys in `[start, end)`, with a direction and a maximum number of results. `start` is
/// never after `end`.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) start: Bytes,
    pub(super) end: Bytes,
    pub(super) reverse: bool,
    pub(super) limit: u64,
    /// The number of rows to leave out before `limit` counts. `RawQuery::skip` turns it into a
    /// position.
    pub(super) skip: u64,
    /// The keys before that position, or before a cursor. A row that has an index entry there is
    /// not selected.
    pub(super) skipped: Range<Bytes>,
    /// Whether the keys are index entries of which a row may have several.
    pub(super) may_repeat_rows: bool,
}

impl Span {
    /// Covers `prefix`, and all keys that continue it with further tuple elements.
    pub(super) fn prefix(prefix: &Key) -> Self {
        Self::between(prefix, Bound::Unbounded, Bound::Unbounded)
    }

    /// Covers the keys that continue `prefix` with these elements. A whole key that ends in a
    /// string is refused, because the caller would expect it to match longer strings.
    pub(super) fn elements<K, Length, Q: PrefixLike<K, Length>>(
        prefix: &Key,
        elements: Q,
    ) -> Result<Self, Error> {
        let tuple = Key::tuple(&elements);
        if Q::IS_WHOLE && ends_in_string(tuple.as_ref()) {
            let why = format!(
                "`prefix` matches only whole elements, so {} would select nothing but itself; call \
                 `starts_with` for the strings that start so, or `get` or `find` for this one",
                format_tuple(tuple.as_ref())
            );
            return Err(Reject::invalid(why).into());
        }
        Ok(Self::prefix(&prefix.with(elements)))
    }

    /// Covers the keys that continue `prefix` with a tuple, whose last string may go on.
    pub(super) fn starting_with(prefix: &Key, tuple: &Key) -> Result<Self, Error> {
        let tuple = tuple.as_ref();
        if !ends_in_string(tuple) {
            let why = format!(
                "`starts_with` is given {}, which does not end in a string; call `prefix` instead",
                format_tuple(tuple)
            );
            return Err(Reject::invalid(why).into());
        }

        // The last byte terminates the string.
        let start = [prefix.as_ref(), &tuple[..tuple.len() - 1]].concat();
        Ok(Self { end: key::prefix_end(&start), start: start.into(), ..Self::prefix(prefix) })
    }

    /// Covers the keys that continue `prefix` with a value in `range`.
    pub(super) fn range<T>(prefix: &Key, range: &dyn RangeLike<T>) -> Self {
        let (start, end) = range.encode_bounds(prefix);
        Self::between(prefix, start, end)
    }

    fn between(prefix: &Key, start: Bound<Key>, end: Bound<Key>) -> Self {
        let start = match start {
            Bound::Included(key) => key.range().0,
            Bound::Excluded(key) => key.range().1,
            Bound::Unbounded => prefix.range().0,
        };
        let end = match end {
            Bound::Included(key) => key.range().1,
            Bound::Excluded(key) => key.range().0,
            Bound::Unbounded => prefix.range().1,
        };
        Self {
            end: end.max(start.clone()),
            start,
            reverse: false,
            limit: u64::MAX,
            skip: 0,
            skipped: Range::default(),
            may_repeat_rows: false,
        }
    }

    pub(super) fn contains(&self, key: &Bytes) -> bool {
        (&self.start..&self.end).contains(&key)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.start >= self.end || self.limit == 0
    }

    /// Narrows the span to the keys that come after `last` in its scan direction.
    fn skip_through(&mut self, last: &Bytes) {
        if self.reverse {
            self.end = last.clone();
        } else {
            self.start = key::successor(last);
        }
    }

    /// Returns the part of the span that selects the rows which come after the key `last`.
    pub(super) fn rest_after(&self, last: &Bytes) -> Self {
        let mut rest = self.clone();
        rest.skip_through(last);
        rest.skipped = if self.reverse {
            rest.end.clone()..self.end.clone()
        } else {
            self.start.clone()..rest.start.clone()
        };
        rest
    }

    /// Narrows the span to what is left after a scan with a limit of `wanted` has returned `page`.
    pub(super) fn skip_page(&mut self, page: &[Row], wanted: u64) {
        match page.last() {
            Some(last) if page.len() as u64 == wanted => self.skip_through(&last.key),
            _ => self.start = self.end.clone(),
        }
    }

    /// Narrows the span to the keys that come after `position`, and after all tuples that extend
    /// it, in the span's scan direction.
    pub(super) fn after(self, position: &Key) -> Self {
        let (before, after) = position.range();
        if self.reverse {
            Self { end: before.clamp(self.start.clone(), self.end.clone()), ..self }
        } else {
            Self { start: after.clamp(self.start.clone(), self.end.clone()), ..self }
        }
    }

    pub(super) fn options(&self) -> ScanOptions {
        let options = ScanOptions::range(self.start.clone(), self.end.clone())
            .limit(self.limit)
            .not_resumable();
        if self.reverse { options.reverse() } else { options }
    }
}

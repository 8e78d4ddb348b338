//! Checks the rows that an import writes to tables.
//!
//! A table that has no record when the import meets it is being copied, and takes the record of the
//! input. Any other keeps its own, so the imported rows must be of its version already. The input's
//! record follows its rows, so the guard reads the file ahead to find it.
//!
//! **Invariant:** each write is conditional on the record by which its row was checked. An upgrade
//! that begins during the import has therefore converted a row, or the row is checked again.

use std::collections::{BTreeMap, HashSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::path::PathBuf;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki::admin::key;
use kontiki::error::Reject;
use kontiki::{Error, ErrorKind};
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_recipes::inspect::{RowSelection, TableKey, TablePart, TableView};
use tokio::sync::{Mutex, OnceCell};

use super::{Table, row_keys};
use crate::args::Import;
use crate::commands::lines::{InputRow, Lines};
use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::log::note;

/// What the record of a row's table must be when the row is written.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Precondition {
    /// The key of the record, unless the row belongs to no table.
    key: Option<Bytes>,
    value: Option<Bytes>,
}

impl Precondition {
    /// Makes a write depend on it.
    pub fn add_to(&self, batch: WriteBatch) -> WriteBatch {
        match (&self.key, &self.value) {
            (None, _) => batch,
            (Some(key), None) => batch.if_absent(key),
            (Some(key), Some(value)) => batch.if_value(key, value.clone()),
        }
    }
}

/// A table as the import has last seen it.
struct Seen {
    state: State,
    record: Precondition,
    /// The tuple of its first row.
    first_key: Option<Bytes>,
    /// The record of the input, once the table is to take it.
    imported: Option<Bytes>,
}

enum State {
    /// It was empty, or all its rows are taken to be those of the interrupted import.
    Copied,
    /// It had rows, but no record. These are the hashes of the row keys in the input so far.
    Plain(HashSet<u64>),
    /// It had a record. `is_checked` is set once the import has been allowed to change it.
    Versioned { table: Box<Table>, is_checked: bool },
}

/// Checks the rows of an import.
pub struct ImportGuard {
    client: Client,
    force: bool,
    is_resumed: bool,
    /// The input, if it is in Kontiki's own format and not standard input.
    file: Option<PathBuf>,
    is_stdin: bool,
    encoding: Encoding,
    /// The records of all tables in the file, once one is needed.
    records: OnceCell<BTreeMap<Bytes, Bytes>>,
    tables: Mutex<BTreeMap<String, Seen>>,
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

impl ImportGuard {
    pub fn new(client: &Client, import: &Import, encoding: Encoding, is_resumed: bool) -> Self {
        Self {
            client: client.clone(),
            force: import.force,
            is_resumed,
            file: import.file.clone().filter(|_| import.from.is_none()),
            is_stdin: import.file.is_none(),
            encoding,
            records: OnceCell::new(),
            tables: Mutex::default(),
        }
    }

    /// Returns the condition for the write of a row, or `None` if it must not be written.
    pub async fn admits(&self, row: &InputRow) -> Result<Option<Precondition>, Error> {
        let InputRow { key, value, .. } = row;
        let Some(TableKey { table: name, part, tuple }) = TableKey::parse(key) else {
            return Ok(Some(Precondition::default()));
        };
        if part == TablePart::Witness {
            return Ok(None);
        }

        let mut tables = self.tables.lock().await;
        if !tables.contains_key(name) {
            let seen = self.look(name, self.is_resumed && tables.is_empty()).await?;
            tables.insert(name.to_owned(), seen);
        }
        let seen = tables.get_mut(name).expect("it was inserted");
        match (self.force, row.is_typed, &seen.first_key) {
            (false, false, _) => row_keys::check_is_tuple(key)?,
            (false, true, Some(example)) => row_keys::check_types(tuple, example)?,
            _ => {}
        }

        let is_admitted = match (&mut seen.state, part) {
            (State::Copied, _) => true,
            (State::Plain(imported), TablePart::Record) => self.has_only(name, imported).await?,
            (State::Plain(imported), _) => {
                imported.extend((part == TablePart::Row).then(|| hash(key)));
                true
            }
            // An imported record could call an index finished that lacks the rows which were here
            // before.
            (State::Versioned { .. }, TablePart::Record) => false,
            // Its row is either kept, with the entries that it has now, or closes the index.
            (State::Versioned { .. }, TablePart::Entry(_)) if row.if_absent => false,
            (State::Versioned { table, is_checked }, _) => {
                let harms = table.schema.is_harmed_by(key, &key::successor(key));
                if !*is_checked || harms {
                    // A repeated or resumed import meets its own rows.
                    if self.client.get(key.clone()).await?.is_some_and(|row| row.value == value) {
                        return Ok(None);
                    }
                    self.check_version(name, row.is_typed).await?;
                    *is_checked = true;
                }
                if harms {
                    match self.client.write(table.unfinish(self.force)?).await {
                        Err(error) if error.kind() != ErrorKind::ConditionFailed => {
                            return Err(error);
                        }
                        // The row is checked again, by the record as it is now.
                        _ => *seen = self.look(name, false).await?,
                    }
                    drop(tables);
                    return Box::pin(self.admits(row)).await;
                }
                true
            }
        };

        if is_admitted && seen.record.key.as_ref() == Some(key) {
            seen.imported = Some(value.clone());
        }
        Ok(is_admitted.then(|| seen.record.clone()))
    }

    /// Returns whether a write has failed because of its precondition. Its rows must then be
    /// admitted again.
    pub async fn renew(&self, failed: &Precondition, error: &Error) -> Result<bool, Error> {
        let Some(Reject::ConditionFailed { key, .. }) = error.reject() else { return Ok(false) };
        let name = TableKey::table_of(key).filter(|_| failed.key.as_ref() == Some(key));
        let Some(name) = name else { return Ok(false) };

        let mut tables = self.tables.lock().await;
        let Some(seen) = tables.get_mut(name) else { return Ok(false) };
        if seen.record == *failed {
            let now = self.look(name, false).await?;
            if now.record.value.is_some() && now.record.value == seen.imported {
                seen.record = now.record;
            } else if now.record != *failed {
                *seen = now;
            }
        }
        Ok(seen.record != *failed)
    }

    async fn look(&self, name: &str, was_interrupted: bool) -> Result<Seen, Error> {
        let view = TableView::new(&self.client, name)?;
        let value = self.client.get(view.schema_key()).await?.map(|row| row.value);
        let first = RowSelection { expected_rows: Some(1), ..RowSelection::default() };
        let first_key = view.rows(first).await?.try_next().await?.map(|row| row.key);
        let state = match Table::read(&self.client, name).await? {
            Some(table) => State::Versioned { table: table.into(), is_checked: false },
            None if was_interrupted || first_key.is_none() => State::Copied,
            None => State::Plain(HashSet::new()),
        };
        let record = Precondition { key: Some(view.schema_key()), value };
        Ok(Seen { state, record, first_key, imported: None })
    }

    /// Returns whether the table has no other rows than those of the input, whose record would not
    /// describe them.
    async fn has_only(&self, name: &str, imported: &HashSet<u64>) -> Result<bool, Error> {
        let mut rows = self.client.scan(ScanOptions::prefix(format!("{name}/.rows/")).keys_only());
        while let Some(row) = rows.try_next().await? {
            if !imported.contains(&hash(&row.key)) {
                note(&format!(
                    "the table `{}` has other rows too, so it stays plain, and lookups \
                     will fail until the application calls `Table::upgrade`",
                    key::escape(name.as_bytes())
                ));
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fails if the input may have rows that the table's finished upgrades would have converted.
    async fn check_version(&self, name: &str, is_typed: bool) -> Result<(), Error> {
        let table = TableView::new(&self.client, name)?;
        let Some(needed) = table.version_for_import().await? else { return Ok(()) };
        let shown = key::escape(name.as_bytes());
        let refusal = |why: &str| {
            let why = format!("the table `{shown}` has version {needed}, and {why}");
            Error::new(ErrorKind::Invalid, why)
        };

        // Only `export` writes the record that would tell the version.
        if !is_typed && (self.is_stdin || self.file.as_ref().is_some_and(|file| !file.is_file())) {
            return Err(refusal(
                "a stream does not tell in time which version its rows have; save it to a file, \
                 and import that",
            ));
        }
        let records = self.records.get_or_try_init(|| self.read_records()).await;
        let records = records.map_err(|failure| Error::new(ErrorKind::Invalid, failure.message))?;
        let saved = |part: &str| records.get(format!("{name}/.{part}").as_bytes()).cloned();

        match saved("schema").map(|record| table.version_of_copy(record, saved("upgrade"))) {
            None if self.force => Ok(()),
            None => Err(refusal(&format!(
                "the file does not say which version its rows have; export them with --prefix \
                 {shown}/. or, if they have that version, add --force"
            ))),
            Some(version) => match version? {
                version if version >= needed => Ok(()),
                version => Err(refusal(&format!(
                    "no upgrade would convert the file's rows of version {version}; import it into \
                     another namespace, upgrade the table there, and export it again"
                ))),
            },
        }
    }

    async fn read_records(&self) -> Result<BTreeMap<Bytes, Bytes>, Failure> {
        let mut records = BTreeMap::new();
        let Some(file) = self.file.as_ref().filter(|file| file.is_file()) else {
            return Ok(records);
        };
        let mut lines = Lines::open(Some(file)).await?.in_format(None, self.encoding);
        while let Some(row) = lines.next().await? {
            if TableKey::parse(&row.key).is_some_and(|key| key.part == TablePart::Record) {
                records.insert(row.key, row.value);
            }
        }
        Ok(records)
    }
}

//! Checks the rows that an import writes to tables.
//!
//! A table that has no record when the import meets it is being copied, and takes the record of the
//! input. Any other keeps its own, so the imported rows must be of its version already. The input's
//! record follows its rows, so the guard reads the file ahead to find it.

use std::collections::{BTreeMap, HashSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::path::PathBuf;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki::{Error, ErrorKind, key};
use kontiki_client::{Client, ScanOptions};
use kontiki_recipes::inspect::{TableKey, TablePart, TableView};
use tokio::sync::{Mutex, OnceCell};

use super::Table;
use crate::args::Import;
use crate::commands::lines::Lines;
use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::log::say;

/// A table as an import has first seen it.
enum Seen {
    /// It was empty, or all its rows are taken to be those of the interrupted import.
    Copied,
    /// It had rows, but no record. These are the hashes of the row keys in the input so far.
    Plain(HashSet<u64>),
    /// It had a record. `is_checked` is set once the import has been allowed to change it.
    Versioned { table: Box<Table>, is_checked: bool, is_forced: bool },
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
    /// Creates the guard of one import.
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

    /// Returns whether a row must be written.
    pub async fn admits(&self, key: &Bytes, value: &Bytes) -> Result<bool, Error> {
        let Some(TableKey { table: name, part, .. }) = TableKey::parse(key) else {
            return Ok(true);
        };
        if part == TablePart::Witness {
            return Ok(false);
        }

        let mut tables = self.tables.lock().await;
        if !tables.contains_key(name) {
            let seen = self.first_sight(name, self.is_resumed && tables.is_empty()).await?;
            tables.insert(name.to_owned(), seen);
        }
        match (tables.get_mut(name), part) {
            (None | Some(Seen::Copied), _) => Ok(true),
            (Some(Seen::Plain(imported)), TablePart::Record) => self.has_only(name, imported).await,
            (Some(Seen::Plain(imported)), _) => {
                imported.extend((part == TablePart::Row).then(|| hash(key)));
                Ok(true)
            }
            // An imported record could call an index finished that lacks the rows which were here
            // before.
            (Some(Seen::Versioned { .. }), TablePart::Record) => Ok(false),
            (Some(Seen::Versioned { table, is_checked, is_forced }), _) => {
                let harms = !*is_forced && table.schema.is_harmed_by(key, &key::successor(key));
                if *is_checked && !harms {
                    return Ok(true);
                }
                // A repeated or resumed import meets its own rows.
                if self.client.get(key.clone()).await?.is_some_and(|row| row.value == value) {
                    return Ok(false);
                }

                self.check_version(name).await?;
                *is_checked = true;
                if harms {
                    self.client.write(table.unfinish(self.force)?).await?;
                    *is_forced = true;
                }
                Ok(true)
            }
        }
    }

    async fn first_sight(&self, name: &str, was_interrupted: bool) -> Result<Seen, Error> {
        if let Some(table) = Table::read(&self.client, name).await? {
            return Ok(Seen::Versioned {
                table: table.into(),
                is_checked: false,
                is_forced: false,
            });
        }
        let is_copied = was_interrupted || TableView::new(&self.client, name)?.count(1).await? == 0;
        Ok(if is_copied { Seen::Copied } else { Seen::Plain(HashSet::new()) })
    }

    /// Returns whether the table has no other rows than those of the input, whose record would not
    /// describe them.
    async fn has_only(&self, name: &str, imported: &HashSet<u64>) -> Result<bool, Error> {
        let mut rows = self.client.scan(ScanOptions::prefix(format!("{name}/.rows/")).keys_only());
        while let Some(row) = rows.try_next().await? {
            if !imported.contains(&hash(&row.key)) {
                say(&format!(
                    "kontiki: the table `{}` has other rows too, so it stays plain, and lookups \
                     will fail until the application calls `Table::upgrade`",
                    key::escape(name.as_bytes())
                ));
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fails if the input may have rows that the table's finished upgrades would have converted.
    async fn check_version(&self, name: &str) -> Result<(), Error> {
        let table = TableView::new(&self.client, name)?;
        let Some(needed) = table.version_for_import().await? else { return Ok(()) };
        let shown = key::escape(name.as_bytes());
        let refusal = |why: &str| {
            let why = format!("the table `{shown}` has version {needed}, and {why}");
            Error::new(ErrorKind::Invalid, why)
        };

        if self.is_stdin || self.file.as_ref().is_some_and(|file| !file.is_file()) {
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
        let Some(file) = &self.file else { return Ok(records) };
        let mut lines = Lines::open(Some(file)).await?.in_format(None, self.encoding);
        while let Some(row) = lines.next().await? {
            if TableKey::parse(&row.key).is_some_and(|key| key.part == TablePart::Record) {
                records.insert(row.key, row.value);
            }
        }
        Ok(records)
    }

    /// Deals with an upgrade that has run during the import, and so has not seen the later rows.
    pub async fn finish(&self) -> Result<(), Error> {
        let mut upgraded = None;
        for (name, seen) in self.tables.lock().await.iter() {
            let Seen::Versioned { table, is_checked: true, is_forced } = seen else { continue };
            let view = TableView::new(&self.client, name)?;
            if *is_forced {
                view.close_indexes().await?;
            }
            if view.version_for_import().await? > Some(table.schema.version) {
                upgraded = Some(key::escape(name.as_bytes()));
            }
        }

        let Some(name) = upgraded else { return Ok(()) };
        let why = format!(
            "the table `{name}` was upgraded during the import, so some imported rows may be \
             unconverted; upgrade the file's rows in another namespace, and import those"
        );
        Err(Error::new(ErrorKind::Invalid, why).partly_applied("all rows were put"))
    }
}

//! Gives each value of a unique index at most one owner.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kontiki_client::toolkit::TransactionExt as _;
use kontiki_client::{Transaction, WriteBatch};
use kontiki_types::{Error, ErrorKind};

use super::change::{Action, Change, Entry};
use super::hints::check_not_guessing;
use super::layout::RawTable;
use super::record::Schema;
use super::source::{Fetcher, Source};

/// The cause of an `ErrorKind::ConditionFailed` that a unique index has raised.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the unique index `{index}` already contains the value")]
pub struct UniqueViolation {
    index: String,
}

impl UniqueViolation {
    /// Returns the violation that caused an error, if there is one.
    pub fn of(error: &Error) -> Option<&Self> {
        error.downcast_ref()
    }

    /// Returns the name of the index.
    pub fn index(&self) -> &str {
        &self.index
    }
}

impl RawTable {
    /// Fails if a change gives a row the unique value of another. A row that predates the index may
    /// have such a value already, so this also drops the removals of other rows' entries.
    pub(super) async fn check_unique(
        &self,
        tx: &mut Transaction,
        schema: &Schema,
        changes: &mut [Change],
    ) -> Result<(), Error> {
        if !tx.is_guessing() {
            let entries = changes.iter().flat_map(|change| &change.edits).map(|(_, entry)| entry);
            let keys = entries.filter(|it| it.index.is_unique).map(|it| it.key.clone()).collect();
            Source::Transaction(tx).get_many(keys).await?;
        }

        // The owner of each value after the edits so far.
        let mut owners: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
        for change in changes {
            let unique = change.edits.extract_if(.., |(_, entry)| entry.index.is_unique);
            for (action, entry) in unique.collect::<Vec<_>>() {
                let owner = match owners.get(&entry.key) {
                    Some(owner) => owner.clone(),
                    None => self.stored_owner(tx, schema, action, &entry).await?,
                };
                match owner {
                    Some(owner) if owner == entry.row_key => {}
                    _ if action == Action::Remove => continue,
                    Some(other) => return Err(self.duplicate(&entry, &other)),
                    None => {}
                }

                let owner = (action != Action::Remove).then(|| entry.row_key.clone());
                owners.insert(entry.key.clone(), owner);
                change.edits.push((action, entry));
            }
        }
        Ok(())
    }

    /// Returns the key of the row that holds an entry.
    ///
    /// A run that guesses reads nothing here, and lets its commit check the likely answer. It could
    /// otherwise meet its witness, whose value it has not read.
    async fn stored_owner(
        &self,
        tx: &mut Transaction,
        schema: &Schema,
        action: Action,
        entry: &Entry,
    ) -> Result<Option<Bytes>, Error> {
        if action == Action::Add && tx.assume(&entry.key, None) {
            return Ok(None);
        }
        if action != Action::Add && schema.is_finished(&entry.index) && tx.is_guessing() {
            tx.also(WriteBatch::new().if_value(&entry.key, self.pointer(&entry.row_key)));
            return Ok(Some(entry.row_key.clone()));
        }
        check_not_guessing(tx)?;

        let target = tx.get(&entry.key).await?.map(|stored| self.target(&stored));
        if action == Action::Remove || target.as_ref().is_none_or(|key| *key == entry.row_key) {
            return Ok(target);
        }
        Ok(self.owner_in(tx, &entry.index, &entry.key).await?.map(|row| row.key))
    }

    /// Returns the entries that are not stored for their rows. Each comes with the key of the row
    /// that has the value instead, if there is one.
    pub(super) async fn missing_entries(
        &self,
        source: &mut Source<'_>,
        entries: Vec<Entry>,
    ) -> Result<Vec<(Entry, Option<Bytes>)>, Error> {
        let mut missing = Vec::new();
        let mut taken = VecDeque::new();
        let mut stored = Fetcher::new(entries.into_iter().map(|it| (it.key.clone(), it)).collect());
        while let Some((entry, found)) = stored.next(source).await? {
            match found.map(|found| self.target(&found)) {
                Some(target) if target == entry.row_key => {}
                Some(target) => taken.push_back((target, entry)),
                None => missing.push((entry, None)),
            }
        }

        let mut owners = Fetcher::new(taken);
        while let Some((entry, owner)) = owners.next(source).await? {
            let owner = owner.filter(|owner| self.confirms(&entry.index, owner, &entry.key));
            missing.push((entry, owner.map(|owner| owner.key)));
        }
        Ok(missing)
    }

    pub(super) fn duplicate(&self, entry: &Entry, owner_key: &[u8]) -> Error {
        let row = self.describe(&entry.row_key);
        let owner = self.describe(owner_key);
        let index = &entry.index.name;
        let why = format!(
            "{row} has the same value in the unique index `{index}` as {owner}; choose another \
             value, or change or delete that row first"
        );
        let cause = UniqueViolation { index: index.clone() };
        Error::with_source(ErrorKind::ConditionFailed, why, cause)
    }
}

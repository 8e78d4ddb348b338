//! Changes a row together with its index entries.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kontiki_client::{Transaction, WriteBatch};
use kontiki_types::{Error, ErrorKind};

use super::layout::{RawIndex, RawTable};

/// The cause of an `ErrorKind::ConditionFailed` that a unique index has raised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UniqueViolation {
    index: String,
}

impl UniqueViolation {
    /// Returns the violation that caused an error, if there is one.
    pub fn of(error: &Error) -> Option<&Self> {
        std::error::Error::source(error)?.downcast_ref()
    }

    /// Returns the name of the index.
    pub fn index(&self) -> &str {
        &self.index
    }
}

impl fmt::Display for UniqueViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the unique index `{}` already contains the value", self.index)
    }
}

impl std::error::Error for UniqueViolation {}

/// When a row expires after a put.
#[derive(Clone, Copy)]
pub(super) enum Expiry {
    Never,
    After(Duration),
    Unchanged,
}

impl RawTable {
    pub(super) fn put<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        expiry: Expiry,
        (key, value): (Bytes, Bytes),
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            tx.as_deref().map_or(Ok(()), |tx| self.check_namespace(tx))?;
            let batch = match (self.seal().first(), expiry) {
                (None, Expiry::Never) => {
                    let Some(tx) = tx else { return self.client.put(key, value).await.map(drop) };
                    tx.put(key, value);
                    return Ok(());
                }
                (None, Expiry::Unchanged) => WriteBatch::new().put_keeping_ttl(key, value),
                (None, Expiry::After(ttl)) => WriteBatch::new().put_for(ttl, key, value),
                (Some(_), Expiry::Never) => return self.replace(tx, key, Some(value)).await.map(drop),
                (Some(index), _) => {
                    let why = format!(
                        "cannot have a TTL, because its entries in the index `{}` would not expire atomically with it; use a \
                         table without indexes, or index a deadline and delete the rows that are due",
                        index.name
                    );
                    return Err(self.invalid(&key, &why));
                }
            };
            let Some(tx) = tx else { return self.client.write(batch).await.map(drop) };
            tx.also(batch);
            Ok(())
        })
    }

    pub(super) fn delete<'a>(&'a self, tx: Option<&'a mut Transaction>, key: Bytes) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            tx.as_deref().map_or(Ok(()), |tx| self.check_namespace(tx))?;
            if self.seal().is_empty() && tx.is_none() {
                return Ok(self.client.delete(key).await?.existed);
            }
            self.replace(tx, key, None).await
        })
    }

    /// Sets or deletes a row, in the given transaction or in a new one. Returns whether the row existed.
    async fn replace(&self, tx: Option<&mut Transaction>, key: Bytes, value: Option<Bytes>) -> Result<bool, Error> {
        match tx {
            Some(tx) => self.replace_in(tx, &key, value.as_ref()).await,
            None => self.client.transact(async |tx| self.replace_in(tx, &key, value.as_ref()).await).await,
        }
    }

    async fn replace_in(&self, tx: &mut Transaction, key: &Bytes, value: Option<&Bytes>) -> Result<bool, Error> {
        let (old_row, pointer) = (tx.get(key.clone()).await?, self.pointer(key));
        // Add the writes to the transaction only after all checks have passed, because the caller may handle an error and still
        // commit.
        let mut writes = vec![(key.clone(), value.cloned())];
        for index in self.seal() {
            let new = value.map_or(Ok(BTreeSet::new()), |value| self.storable_entries(index, key, value))?;
            // If the old row cannot be indexed, its index entries are unknown. Any that exist stay behind as stale entries.
            let old = old_row.as_ref().and_then(|row| self.storable_entries(index, key, &row.value).ok()).unwrap_or_default();
            if index.is_unique && old != new {
                // Prefetch the index entries. The transaction caches them, so the loops below do not need a round trip per entry.
                let changed = old.symmetric_difference(&new).cloned().collect();
                tx.batch_get(changed).await?;
            }
            for entry_key in old.difference(&new) {
                // Delete a unique entry only if it points to this row. A row that predates the index may have the same value as
                // the row that the entry points to.
                if !index.is_unique || tx.get(entry_key.clone()).await?.is_some_and(|entry| entry.value == pointer) {
                    writes.push((entry_key.clone(), None));
                }
            }
            for entry_key in new.difference(&old) {
                if index.is_unique
                    && let Some(owner) = self.owner_in(tx, index, entry_key).await?
                    && owner.key != key
                {
                    return Err(self.duplicate(index, key, &owner.key));
                }
                writes.push((entry_key.clone(), Some(pointer.clone())));
            }
        }
        for (key, value) in writes {
            match value {
                Some(value) => tx.put(key, value),
                None => tx.delete(key),
            }
        }
        Ok(old_row.is_some())
    }

    pub(super) fn duplicate(&self, index: &RawIndex, key: &[u8], owner_key: &[u8]) -> Error {
        let (row, owner, index) = (self.describe(key), self.describe(owner_key), &index.name);
        let why = format!(
            "{row} has the same value in the unique index `{index}` as {owner}; choose another value, or change or delete \
             that row first"
        );
        Error::with_source(ErrorKind::ConditionFailed, why, UniqueViolation { index: index.clone() })
    }
}

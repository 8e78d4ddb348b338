//! Changes a row together with its index entries.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kontiki_client::{Transaction, WriteBatch};
use kontiki_types::{Error, Version};
use tokio::time::sleep;

use super::entries::Action;
use super::layout::RawTable;
use super::schema::Admitted;
use crate::unknown_fields;

/// How long the writers of a row pause for an upgrade that they keep from committing. It covers several round trips.
const PAUSE_FOR_UPGRADE: Duration = Duration::from_millis(200);

/// When a row expires after a put.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expiry {
    Never,
    After(Duration),
    Unchanged,
}

impl Expiry {
    fn batch(self, key: Bytes, value: Bytes) -> WriteBatch {
        match self {
            Self::Never => WriteBatch::new().put(key, value),
            Self::After(ttl) => WriteBatch::new().put_for(ttl, key, value),
            Self::Unchanged => WriteBatch::new().put_keeping_ttl(key, value),
        }
    }

    fn put_in(self, tx: &mut Transaction, key: Bytes, value: Bytes) {
        if self == Self::Never { tx.put(key, value) } else { tx.also(self.batch(key, value)) }
    }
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
            if let Some(index) = self.seal().first().filter(|_| expiry != Expiry::Never) {
                let why = format!(
                    "cannot have a TTL, because its entries in the index `{}` would not expire atomically with it; use a table \
                     without indexes, or index a deadline and delete the rows that are due with `Query::delete`",
                    index.name
                );
                return Err(self.invalid(&key, &why));
            }

            if tx.is_none() && self.version()?.is_some() && self.replaces_whole_row(&value) {
                return self.client.transact(async |tx| self.overwrite(tx, &key, &value, expiry).await).await;
            }

            if !self.writes_blindly()? {
                return self.replace(tx, key, Some(value), expiry).await.map(drop);
            }

            let Some(tx) = tx else { return self.client.write(expiry.batch(key, value)).await.map(drop) };
            expiry.put_in(tx, key, value);
            Ok(())
        })
    }

    pub(super) fn delete<'a>(&'a self, tx: Option<&'a mut Transaction>, key: Bytes) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            tx.as_deref().map_or(Ok(()), |tx| self.check_namespace(tx))?;
            if self.writes_blindly()? && tx.is_none() {
                return Ok(self.client.delete(key).await?.existed);
            }
            self.replace(tx, key, None, Expiry::Never).await
        })
    }

    pub(super) fn writes_blindly(&self) -> Result<bool, Error> {
        Ok(self.seal().is_empty() && self.version()?.is_none())
    }

    /// Puts a row as the only work of a transaction, blindly if that is safe.
    async fn overwrite(&self, tx: &mut Transaction, key: &Bytes, value: &Bytes, expiry: Expiry) -> Result<(), Error> {
        let is_blind = self.may_put_blindly(tx, key).await?;
        self.replace_in(tx, key, Some(value.clone()), expiry).await?;
        if is_blind {
            tx.forget_read(key);
        }
        Ok(())
    }

    /// Sets or deletes a row, in the given transaction or in a new one. Returns whether the row existed.
    async fn replace(
        &self,
        tx: Option<&mut Transaction>,
        key: Bytes,
        value: Option<Bytes>,
        expiry: Expiry,
    ) -> Result<bool, Error> {
        match tx {
            Some(tx) => self.replace_in(tx, &key, value, expiry).await,
            None => self.client.transact(async |tx| self.replace_in(tx, &key, value.clone(), expiry).await).await,
        }
    }

    async fn replace_in(
        &self,
        tx: &mut Transaction,
        key: &Bytes,
        mut value: Option<Bytes>,
        expiry: Expiry,
    ) -> Result<bool, Error> {
        let admitted = self.admit_write(tx, key).await?;
        let old = tx.get(key.clone()).await?;
        // A transaction that swaps unique values deletes a row and puts it again, which must not lose fields either.
        if let (Some(_), Some(new)) = (&admitted, &mut value)
            && let Some(stored) = old.as_ref().or_else(|| tx.row_before_writes(key))
        {
            *new = self.with_unknown_fields(key, &stored.value, new.clone())?;
        }
        let mut edits = self.edits(key, old.as_ref().map(|row| &row.value), value.as_ref())?;
        let is_own_write = old.as_ref().is_some_and(|row| row.version == Version::ZERO);
        edits.retain(|edit| {
            let is_indexed = is_own_write || admitted.as_ref().is_some_and(|admitted| admitted.schema.is_finished(&edit.index));
            edit.action != Action::Keep || !is_indexed
        });
        let mut needed = Vec::new();
        for edit in self.prepare(tx, edits).await? {
            if self.is_needed(tx, &edit).await? {
                needed.push(edit);
            }
        }

        let announcement = match (&admitted, &value) {
            (Some(admitted), Some(value)) => self.announcement(tx, &admitted.schema, value).await?,
            _ => None,
        };

        // Add the writes to the transaction only after all checks have passed, because the caller may handle an error and still
        // commit. A delete cannot make an index miss a row, and must work in a full namespace, so it leaves the schema alone.
        if let Some(admitted) = admitted.filter(|admitted| admitted.is_changed && value.is_some()) {
            self.put_schema(tx, &admitted.schema);
        }
        if let Some(announcement) = announcement {
            tx.put(self.mixed_key.clone(), announcement);
        }
        needed.into_iter().for_each(|edit| self.apply(tx, edit));
        match value {
            Some(value) => expiry.put_in(tx, key.clone(), value),
            None => tx.delete(key.clone()),
        }
        Ok(old.is_some())
    }

    /// Checks that a versioned handle may write a row, which is prefetched with the schema. Returns `None` for other handles.
    async fn admit_write(&self, tx: &mut Transaction, key: &Bytes) -> Result<Option<Admitted>, Error> {
        let Some(version) = self.version()? else { return Ok(None) };
        tx.batch_get(vec![key.clone(), self.schema_key.clone()]).await?;
        let mut admitted = self.admit(tx, version).await?;
        if admitted.schema.contended.take_if(|hash| *hash == crc32fast::hash(key)).is_some() {
            // The commit ends the pause for all writers, because the upgrade may have died.
            admitted.is_changed = true;
            sleep(PAUSE_FOR_UPGRADE).await;
        }
        Ok(Some(admitted))
    }

    /// Adds the fields of a stored JSON row that the table's type does not know to the row's new value.
    pub(super) fn with_unknown_fields(&self, key: &[u8], stored: &[u8], new: Bytes) -> Result<Bytes, Error> {
        let Some(recode) = self.recode else { return Ok(new) };
        unknown_fields::keep(stored, &new, recode).map(Bytes::from).map_err(|why| self.invalid(key, &why))
    }
}

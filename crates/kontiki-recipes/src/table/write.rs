//! Changes one row together with its index entries, in a transaction.
//!
//! A call outside of a transaction makes its own, whose first run guesses:
//!
//! ```text
//!   the record from an earlier call ──┐
//!   the row from the nearest replica ─┼──> one commit, which checks all three ── fails ──> an ordinary run
//!   unique values taken to be free ───┘
//! ```

use std::time::Duration;

use bytes::Bytes;
use kontiki_client::toolkit::{TransactionExt as _, transact_guessing};
use kontiki_client::{Transaction, WriteBatch};
use kontiki_types::{Error, ErrorKind, Row, Version};

use super::change::NewRow;
use super::expiry::Expiry;
use super::layout::{Boxed, RawTable};
use super::source::is_too_large;
use crate::schema_error::SchemaError;
use crate::unknown_fields;

const REMOVE_FIRST: &str = "first remove that content, with `upgrade(..).removing(..)` at a higher \
                            version or by deleting the row on its own";

impl RawTable {
    /// Puts a row. Returns whether it existed, or `false` if the put need not read it.
    async fn put_in(
        &self,
        tx: &mut Transaction,
        expiry: Expiry,
        mut new: NewRow,
    ) -> Result<bool, Error> {
        let key = new.key.clone();
        let reads_row = self.put_reads_row()?;
        let admitted = self.admit(tx, &key, reads_row).await?;
        let old = if reads_row { tx.get(&key).await? } else { None };

        if let Some(old) = &old {
            self.keep_unknown(old, &mut new)?;
        } else if let Some(deleted) = tx.row_before_writes(&key).filter(|_| reads_row) {
            // A row that this transaction has deleted passes nothing on. If it comes back, as in a
            // swap, it would lose content.
            self.check_known(deleted)?;
        }

        let change = self.change(&key, old.as_ref(), Some(new), expiry)?;
        self.apply(tx, &admitted, vec![change]).await?;
        Ok(old.is_some())
    }

    /// Deletes a row, and returns whether it existed.
    async fn delete_in(&self, tx: &mut Transaction, key: &Bytes) -> Result<bool, Error> {
        let admitted = self.admit(tx, key, true).await?;
        let Some(old) = tx.get(key).await? else { return Ok(false) };
        let change = self.change(key, Some(&old), None, Expiry::Never)?;
        self.apply(tx, &admitted, vec![change]).await?;
        Ok(true)
    }

    /// Runs the change of one row as a transaction of its own.
    pub(super) async fn write<T>(
        &self,
        key: &Bytes,
        change: impl AsyncFnOnce(&mut Transaction) -> Result<T, Error> + Clone,
    ) -> Result<(T, Option<Version>), Error> {
        let (result, version) = transact_guessing(&self.client, change).await?;
        if let Some(version) = version {
            self.hints.lock().note_written(key, version);
        }
        Ok((result, version))
    }

    pub(super) fn put<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        expiry: Expiry,
        row: NewRow,
    ) -> Boxed<'a, ()> {
        Box::pin(async move {
            if let Some(tx) = tx {
                return self.put_in(tx, expiry, row).await.map(drop);
            }

            let put = self.write(&row.key, async |tx| {
                if self.put_reads_row()? && self.hints.lock().expects_insert() {
                    tx.assume(&row.key, None);
                }
                self.put_in(tx, expiry, row.clone()).await
            });
            let (existed, _) = put.await?;
            self.hints.lock().note_put(!existed);
            Ok(())
        })
    }

    /// Puts a row if it has a version, or is absent for `Version::ZERO`. Returns the version of the
    /// write.
    pub(super) fn put_if(&self, expected: Version, row: NewRow) -> Boxed<'_, Version> {
        Box::pin(async move {
            let put = self.write(&row.key, async |tx| {
                if expected == Version::ZERO {
                    tx.assume(&row.key, None);
                }
                self.put_if_in(tx, expected, row.clone()).await
            });
            put.await?.1.ok_or_else(|| {
                Error::new(ErrorKind::Internal, "the transaction of a put has written nothing")
            })
        })
    }

    pub(super) fn put_if_in<'a>(
        &'a self,
        tx: &'a mut Transaction,
        expected: Version,
        row: NewRow,
    ) -> Boxed<'a, ()> {
        Box::pin(async move {
            let why = match (self.read_for_write(tx, &row.key).await?, expected) {
                (Some(_), Version::ZERO) => return Err(self.exists(&row.key)),
                (Some(Row { version, .. }), _) if version != expected => {
                    format!(
                        "has version {version}, not {expected}; read it again, and decide again"
                    )
                }
                (None, _) if expected != Version::ZERO => {
                    format!("no longer has version {expected}, because it is absent")
                }
                (old, _) => {
                    let expiry = if old.is_some() { Expiry::Unchanged } else { Expiry::Never };
                    return self.put_in(tx, expiry, row).await.map(drop);
                }
            };
            Err(self.refusal(ErrorKind::ConditionFailed, &row.key, &why))
        })
    }

    pub(super) fn exists(&self, key: &[u8]) -> Error {
        let why = "already exists; choose another key, or replace the row with `put`";
        self.refusal(ErrorKind::ConditionFailed, key, why)
    }

    /// Reads a row in the same round trip as the schema record, which its write needs.
    pub(super) fn read_for_write<'a>(
        &'a self,
        tx: &'a mut Transaction,
        key: &Bytes,
    ) -> Boxed<'a, Option<Row>> {
        let key = key.clone();
        Box::pin(async move {
            self.prefetch(tx, &key, true).await?;
            tx.get(key).await
        })
    }

    /// Gives a row a new TTL, and returns whether it exists.
    pub(super) fn touch(&self, key: Bytes, ttl: Duration) -> Boxed<'_, bool> {
        Box::pin(async move {
            let touched = self.write(&key, async |tx| {
                if self.seal().is_empty() {
                    self.admit_blind_write(tx, &key).await?;
                    tx.also(WriteBatch::new().if_exists(&key).touch(&key, ttl));
                    return Ok(true);
                }

                let Some(row) = self.read_for_write(tx, &key).await? else { return Ok(false) };
                self.put_in(tx, Expiry::After(ttl), self.indexed(&row)?).await
            });
            match touched.await {
                // The row is absent, or its time is over and another row has its unique value.
                Err(error) if error.kind() == ErrorKind::ConditionFailed => Ok(false),
                touched => touched.map(|(exists, _)| exists),
            }
        })
    }

    pub(super) fn delete<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        key: Bytes,
    ) -> Boxed<'a, bool> {
        Box::pin(async move {
            if let Some(tx) = tx {
                return self.delete_in(tx, &key).await;
            }
            match self.write(&key, async |tx| self.delete_in(tx, &key).await).await {
                Err(error) if is_too_large(&error) => self.delete_oversized(&key, &|_| true).await,
                deleted => deleted.map(|(existed, _)| existed),
            }
        })
    }

    /// Returns whether a put takes anything from the old row: its index entries, or its unknown
    /// content.
    fn put_reads_row(&self) -> Result<bool, Error> {
        Ok(self.version()? > 0)
    }

    /// Adds the content of the old row that the table's type does not know to the new one, or fails
    /// if that cannot be done.
    pub(super) fn keep_unknown(&self, old: &Row, new: &mut NewRow) -> Result<(), Error> {
        if old.value == new.value || !self.put_reads_row()? {
            return Ok(());
        }
        self.keep_unknown_except(old, new, &[], |_| REMOVE_FIRST.to_owned())
    }

    /// Like [`RawTable::keep_unknown`], but drops the content at some paths. `remedy` advises what
    /// to do about the content at another.
    pub(super) fn keep_unknown_except(
        &self,
        old: &Row,
        new: &mut NewRow,
        removed: &[String],
        remedy: fn(&str) -> String,
    ) -> Result<(), Error> {
        let merged = match self.recode {
            Some(recode) => unknown_fields::keep_except(&old.value, &new.value, recode, removed),
            None if removed.is_empty() && self.values.loses_content(&old.value) => Err(".".into()),
            None => Ok(None),
        };
        let refusal =
            |path: String| SchemaError::newer_row(&self.describe(&old.key), &path, &remedy(&path));
        if let Some(merged) = merged.map_err(refusal)? {
            new.value = merged.into();
        }
        Ok(())
    }

    /// Fails if a stored row has content that the table's type does not know.
    fn check_known(&self, row: &Row) -> Result<(), Error> {
        let lost = match self.recode {
            Some(recode) => unknown_fields::find(&row.value, recode),
            None => self.values.loses_content(&row.value).then(|| ".".to_owned()),
        };
        let refusal =
            |path: String| SchemaError::newer_row(&self.describe(&row.key), &path, REMOVE_FIRST);
        lost.map(refusal).map_or(Ok(()), Err)
    }
}

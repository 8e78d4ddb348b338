//! Changes a row together with its index entries, in a transaction. A call without one first tries
//! a direct write.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kontiki_client::{Transaction, WriteBatch};
use kontiki_types::{Error, ErrorKind, Row, Version};
use tokio::time::{Instant, sleep};

use super::entries::Action;
use super::expiry::Expiry;
use super::layout::RawTable;
use super::schema::{Admitted, Permit};
use crate::schema_error::SchemaError;
use crate::unknown_fields;

/// How long the writers of a row pause for an upgrade that they keep from committing. It covers
/// several round trips.
const PAUSE_FOR_UPGRADE: Duration = Duration::from_millis(200);

/// What a put does with the content of the stored row that the table's type does not know.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unknown {
    Keep,
    Discard,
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
            if expiry != Expiry::Never {
                self.check_may_expire(&key)?;
            }

            let began = Instant::now();
            if tx.is_none()
                && self.version()?.is_some()
                && self.try_put(&key, &value, expiry, began).await?.is_some()
            {
                return Ok(());
            }

            if tx.is_none() && self.version()?.is_some() && self.replaces_whole_row(&value) {
                return self
                    .client
                    .since(began)
                    .transact(async |tx| self.overwrite(tx, &key, &value, expiry).await)
                    .await;
            }

            if self.version()?.is_some() {
                return self.replace(tx, key, Some(value), expiry, began).await.map(drop);
            }

            let Some(tx) = tx else {
                return self
                    .client
                    .write(expiry.put(WriteBatch::new(), key, value))
                    .await
                    .map(drop);
            };
            expiry.put_in(tx, key, value);
            Ok(())
        })
    }

    fn check_may_expire(&self, key: &[u8]) -> Result<(), Error> {
        let Some(index) = self.seal().first() else { return Ok(()) };
        let why = format!(
            "cannot have a TTL, because its entries in the index `{}` would not expire atomically \
             with it; use a table without indexes, or index a deadline and delete the rows that \
             are due with `Query::delete`",
            index.name
        );
        Err(self.invalid(key, &why))
    }

    /// Puts a row if it has a version, or is absent for `Version::ZERO`. Returns the version of the
    /// write.
    pub(super) fn put_if(
        &self,
        expected: Version,
        row: (Bytes, Bytes),
    ) -> BoxFuture<'_, Result<Version, Error>> {
        Box::pin(async move {
            let began = Instant::now();
            if let Some(version) = self.try_put_if(expected, &row.0, &row.1, began).await? {
                return Ok(version);
            }

            let client = self.client.since(began);
            let ((), version) = client
                .transact_with(async |tx| self.put_if_in(tx, expected, row.clone()).await)
                .await?;
            version.ok_or_else(|| {
                Error::new(ErrorKind::Internal, "the transaction of a put has written nothing")
            })
        })
    }

    pub(super) fn put_if_in<'a>(
        &'a self,
        tx: &'a mut Transaction,
        expected: Version,
        (key, value): (Bytes, Bytes),
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            self.check_namespace(tx)?;
            let why = match (self.read_for_write(tx, &key).await?, expected) {
                (Some(_), Version::ZERO) => {
                    "already exists; choose another key, or replace the row with `put`".to_owned()
                }
                (Some(row), _) if row.version != expected => {
                    format!(
                        "has version {}, not {expected}; read it again, and decide again",
                        row.version
                    )
                }
                (None, _) if expected != Version::ZERO => {
                    format!("no longer has version {expected}, because it is absent")
                }
                (row, _) => {
                    let expiry = if row.is_some() { Expiry::Unchanged } else { Expiry::Never };
                    return self
                        .replace_in(tx, &key, Some(value), expiry, Unknown::Keep)
                        .await
                        .map(drop);
                }
            };
            Err(Error::new(ErrorKind::ConditionFailed, format!("{} {why}", self.describe(&key))))
        })
    }

    /// Reads a row in the same round trip as the schema record, which its write needs.
    pub(super) fn read_for_write<'a>(
        &'a self,
        tx: &'a mut Transaction,
        key: &Bytes,
    ) -> BoxFuture<'a, Result<Option<Row>, Error>> {
        let key = key.clone();
        Box::pin(async move {
            if self.version()?.is_some() {
                self.prefetch(tx, &key).await?;
            }
            tx.get(key).await
        })
    }

    /// Writes a row that [`RawTable::read_for_write`] has found. It keeps its TTL.
    pub(super) fn write_back<'a>(
        &'a self,
        tx: &'a mut Transaction,
        (key, value): (Bytes, Bytes),
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            self.replace_in(tx, &key, Some(value), Expiry::Unchanged, Unknown::Keep).await
        })
    }

    /// Gives a row a new TTL, and returns whether it exists.
    pub(super) fn touch(&self, key: Bytes, ttl: Duration) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async move {
            self.check_may_expire(&key)?;
            let Some(version) = self.version()? else { return self.client.touch(key, ttl).await };
            let began = Instant::now();
            if self.try_touch(&key, ttl, began).await?.is_some() {
                return Ok(true);
            }

            let client = self.client.since(began);
            let touched = client.transact(async |tx| {
                self.admit(tx, version).await?;
                tx.also(WriteBatch::new().if_exists(key.clone()).touch(key.clone(), ttl));
                Ok(())
            });
            match touched.await {
                Err(error) if error.kind() == ErrorKind::ConditionFailed => Ok(false),
                touched => touched.map(|()| true),
            }
        })
    }

    pub(super) fn delete<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        key: Bytes,
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            tx.as_deref().map_or(Ok(()), |tx| self.check_namespace(tx))?;
            if self.version()?.is_none() && tx.is_none() {
                return Ok(self.client.delete(key).await?.existed);
            }

            let began = Instant::now();
            if tx.is_none()
                && let Some(existed) = self.try_delete(&key, began).await?
            {
                return Ok(existed);
            }
            self.replace(tx, key, None, Expiry::Never, began).await
        })
    }

    /// Puts a row as the only work of a transaction, blindly if that is safe.
    async fn overwrite(
        &self,
        tx: &mut Transaction,
        key: &Bytes,
        value: &Bytes,
        expiry: Expiry,
    ) -> Result<(), Error> {
        let is_blind = self.may_put_blindly(tx, key).await?;
        self.replace_in(tx, key, Some(value.clone()), expiry, Unknown::Keep).await?;
        if is_blind {
            tx.forget_read(key);
        }
        Ok(())
    }

    /// Sets or deletes a row, in the given transaction or in a new one. Returns whether the row
    /// existed.
    async fn replace(
        &self,
        tx: Option<&mut Transaction>,
        key: Bytes,
        value: Option<Bytes>,
        expiry: Expiry,
        began: Instant,
    ) -> Result<bool, Error> {
        match tx {
            Some(tx) => self.replace_in(tx, &key, value, expiry, Unknown::Keep).await,
            None => {
                let client = self.client.since(began);
                client
                    .transact(async |tx| {
                        self.replace_in(tx, &key, value.clone(), expiry, Unknown::Keep).await
                    })
                    .await
            }
        }
    }

    pub(super) async fn replace_in(
        &self,
        tx: &mut Transaction,
        key: &Bytes,
        mut value: Option<Bytes>,
        expiry: Expiry,
        unknown: Unknown,
    ) -> Result<bool, Error> {
        let admitted = self.admit_write(tx, key).await?;
        let old = tx.get(key.clone()).await?;
        if let (Some(_), Some(new), Unknown::Keep) = (&admitted, &mut value, unknown) {
            self.keep_unknown(key, old.as_ref(), tx, new)?;
        }
        let mut edits = self.edits(key, old.as_ref().map(|row| &row.value), value.as_ref())?;
        let is_own_write = old.as_ref().is_some_and(|row| row.version == Version::ZERO);
        edits.retain(|edit| {
            let is_indexed = is_own_write
                || admitted
                    .as_ref()
                    .is_some_and(|admitted| admitted.schema.is_finished(&edit.index));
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

        // Add the writes to the transaction only after all checks have passed, because the caller
        // may handle an error and still commit. A delete cannot make an index miss a row, and must
        // work in a full namespace, so it leaves the schema alone.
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

    /// Checks that a versioned handle may write a row, which is prefetched with the schema. Returns
    /// `None` for other handles.
    async fn admit_write(
        &self,
        tx: &mut Transaction,
        key: &Bytes,
    ) -> Result<Option<Admitted>, Error> {
        let Some(version) = self.version()? else { return Ok(None) };
        if let Some(record) = self.prefetch(tx, key).await? {
            return self.admit_record(&record, version).map(Some);
        }

        let mut admitted = self.admit(tx, version).await?;
        if admitted.schema.contended.take_if(|hash| *hash == crc32fast::hash(key)).is_some() {
            // The commit ends the pause for all writers, because the upgrade may have died.
            admitted.is_changed = true;
            sleep(PAUSE_FOR_UPGRADE).await;
        }
        Ok(Some(admitted))
    }

    /// Reads a row together with a witness, and returns the record for which that stands. Otherwise
    /// it reads the record itself.
    async fn prefetch(&self, tx: &mut Transaction, key: &Bytes) -> Result<Option<Row>, Error> {
        if tx.row_before_writes(&self.schema_key).is_none()
            && let Some(Permit { record, witness: Some(witness) }) = self.permit(key)
        {
            let found = tx.batch_get(vec![key.clone(), witness.key.clone()]).await?.pop().flatten();
            if found.is_some_and(|row| row.version == witness.version) {
                return Ok(Some(record.row.clone()));
            }
            self.witnesses.forget(&witness);
        }

        tx.batch_get(vec![key.clone(), self.schema_key.clone()]).await?;
        Ok(None)
    }

    /// Adds the content of the old JSON row that the table's type does not know to its new value.
    fn keep_unknown(
        &self,
        key: &[u8],
        old: Option<&Row>,
        tx: &Transaction,
        new: &mut Bytes,
    ) -> Result<(), Error> {
        let Some(recode) = self.recode else { return Ok(()) };
        let refusal = |path: String| {
            let remedy = "first remove that content, with `Table::upgrade` at a higher version or \
                          by deleting the row on its own";
            SchemaError::newer_row(&self.describe(key), &path, remedy)
        };

        let Some(old) = old else {
            // A row that this transaction has deleted passes nothing on. If it comes back, as in a
            // swap, it would lose content.
            let lost = tx
                .row_before_writes(key)
                .and_then(|deleted| unknown_fields::find(&deleted.value, recode));
            return lost.map_or(Ok(()), |path| Err(refusal(path)));
        };
        if let Some(merged) = unknown_fields::keep(&old.value, new, recode).map_err(refusal)? {
            *new = merged.into();
        }
        Ok(())
    }
}

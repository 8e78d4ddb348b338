//! Adds to rows that are numbers.
//!
//! A JSON number is also a counter of the store, so the store can add to it without a conflict. The
//! store cannot compute an index or a codec, so any other table reads the row and writes it back.

use std::time::Duration;

use bytes::Bytes;
use kontiki_client::{Key, Transaction, WriteBatch};
use kontiki_types::counter::{self, Increment};
use kontiki_types::{Error, ErrorKind, OpResult, Version};

use super::codec::Typed;
use super::expiry::Expiry;
use super::layout::{Boxed, RawTable};

impl<K> Typed<K, i64> {
    /// Returns the new value.
    pub(super) async fn add(&self, key: Key, increment: Increment) -> Result<i64, Error> {
        let stored_key = Bytes::from(&key);
        if self.raw.adds_blindly()
            && let Some(sum) = self.raw.add_blindly(&stored_key, increment).await?
        {
            return Ok(sum);
        }

        let added = self
            .raw
            .write(&stored_key, async move |tx| self.read_and_add(tx, key, increment).await);
        Ok(added.await?.0)
    }

    pub(super) async fn add_in(
        &self,
        tx: &mut Transaction,
        key: Key,
        increment: Increment,
    ) -> Result<(), Error> {
        if !self.raw.adds_blindly() {
            return self.read_and_add(tx, key, increment).await.map(drop);
        }
        self.raw.admit_blind_write(tx, &Bytes::from(&key)).await?;
        tx.also(WriteBatch::new().add(key, increment));
        Ok(())
    }

    async fn read_and_add(
        &self,
        tx: &mut Transaction,
        key: Key,
        increment: Increment,
    ) -> Result<i64, Error> {
        let row = self.raw.read_for_write(tx, &Bytes::from(&key)).await?;
        let old = row.map(|row| self.value(&row.key, &row.value)).transpose()?;
        let new = sum(&key, old, &increment)?;

        let expiry = match (old, increment.ttl_ms) {
            (Some(_), _) => Expiry::Unchanged,
            (None, Some(ttl_ms)) => Expiry::After(Duration::from_millis(ttl_ms)),
            (None, None) => Expiry::Never,
        };
        self.raw.put(Some(tx), expiry, self.encode(key.into(), &new)?).await?;
        Ok(new)
    }
}

/// Adds as the store does, with its errors.
fn sum(key: &Key, old: Option<i64>, increment: &Increment) -> Result<i64, Error> {
    let text = old.unwrap_or(0).to_string();
    counter::add(Some(text.as_bytes()), increment).map_err(|reason| {
        let reject = counter::reject(key.into(), reason);
        counter::refused(&reject).map_or_else(|| reject.into(), Error::from)
    })
}

impl RawTable {
    fn adds_blindly(&self) -> bool {
        self.recode.is_some() && self.seal().is_empty()
    }

    /// Returns the new value, or `None` if the record keeps changing. This is no transaction,
    /// because a commit does not return the results of its operations.
    fn add_blindly<'a>(&'a self, key: &'a Bytes, increment: Increment) -> Boxed<'a, Option<i64>> {
        Box::pin(async move {
            let known = self.hints.lock().admitted.as_ref().map(|known| known.version());
            if let Some(record) = known {
                let witness = self.find_witness(key, record);
                let unchanged =
                    witness.as_ref().map_or((&self.schema_key, record), |it| (&it.key, it.version));
                if let Some(sum) = self.add_if(unchanged, key, increment).await? {
                    return Ok(Some(sum));
                }
                if let Some(witness) = &witness {
                    self.forget_witness(witness);
                }
            }

            let admit = self.client.transact_with(async |tx| self.admit_blind_write(tx, key).await);
            let (read, written) = admit.await?;
            self.add_if((&self.schema_key, written.unwrap_or(read)), key, increment).await
        })
    }

    /// Returns the new value, or `None` unless the record or its witness has this version.
    async fn add_if(
        &self,
        (unchanged, version): (&Bytes, Version),
        key: &Bytes,
        increment: Increment,
    ) -> Result<Option<i64>, Error> {
        let add = WriteBatch::new().if_version(unchanged, version).add(key, increment);
        let reply = match self.client.write(add).await {
            Err(error) if error.kind() == ErrorKind::ConditionFailed => return Ok(None),
            reply => reply?,
        };
        self.hints.lock().note_written(key, reply.version);

        let sum = reply.results.first().and_then(OpResult::number);
        sum.map(Some).ok_or_else(|| Error::new(ErrorKind::Internal, "an add has returned no sum"))
    }
}

//! Typed tables with secondary indexes. `docs/internals/formats/tables.md` describes their keys.
//!
//! The generic types only encode and decode. All other code works on bytes, so it is compiled once,
//! in this crate.
//!
//! ```text
//!   typed     index, query, cursor, watch, mirror, counter, codec, key_like
//!   untyped   view, admin, stored_key
//!
//!   many rows   load, delete, revert, upgrade and repair are jobs of the loop in bulk,
//!               whose transactions each read and change a batch
//!   one row     write, oversized
//!   any write   admission ──> change ──> apply, which checks unique and sets expiry
//!
//!   queries     select ──> lookup ──> intersection
//!   other reads read, source, pages
//!   checks      compare finds the mismatches of an index, and sample notices another function
//!   storage     layout, schema, witness, witness_leases, hints
//! ```
//!
//! **Invariant:** an index entry is used only if its row exists and has the indexed value. A stale
//! entry therefore never returns a wrong row, and never causes a false uniqueness violation.

pub(crate) mod admin;
mod admission;
mod apply;
mod batch;
mod bulk;
mod change;
mod codec;
mod compare;
mod counter;
mod cursor;
mod delete;
mod expiry;
mod hints;
mod index;
mod intersection;
mod key_like;
mod layout;
mod load;
mod lookup;
mod mirror;
mod oversized;
mod pages;
mod query;
mod read;
mod record;
mod repair;
mod revert;
mod sample;
mod schema;
mod select;
mod source;
pub(crate) mod stored_key;
mod unique;
mod upgrade;
pub(crate) mod view;
mod watch;
mod witness;
mod witness_leases;
mod write;

use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use kontiki_client::toolkit::{TransactionExt as _, for_recipe};
use kontiki_client::{Client, DecodeKey, EncodeKey, Key, Transaction, WatchOptions};
use kontiki_types::counter::Increment;
use kontiki_types::{Error, Row, Version};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::change::NewRow;
pub use self::codec::{Codec, CodecError};
use self::codec::{Json, Typed};
pub use self::compare::MismatchKind;
pub use self::cursor::Cursor;
use self::expiry::Expiry;
pub use self::index::{Index, Mismatch, UniqueIndex};
pub use self::key_like::{KeyLike, PrefixLike, RangeLike};
pub use self::layout::UndecodableRow;
use self::layout::{RawTable, Span};
use self::load::Existing;
pub use self::mirror::TableMirror;
pub use self::query::{ByIndex, ByKey, Page, Query, TableStream};
pub use self::unique::UniqueViolation;
pub use self::upgrade::{Rehearsal, TableUpgrade};
pub use self::watch::{TableEvent, TableUpdate};
use crate::panics;
use crate::unknown_fields::{Recode, recode};

/// An ordered map from `K` to `V` in the store, with optional indexes. It is cheap to clone, and
/// all clones share the same indexes.
///
/// A stored row that does not decode is reported as `ErrorKind::Undecodable`, with its key
/// ([`UndecodableRow`]). It can still be deleted. The methods that end in `_in` take a transaction,
/// which must be in the namespace of the table's client.
///
/// ```no_run
/// # async fn example(client: kontiki_client::Client) -> Result<(), kontiki_types::Error> {
/// use kontiki_recipes::Table;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct User {
///     mail: String,
/// }
///
/// let users = Table::<u64, User>::new(&client, "users")?.version(1);
/// let by_mail = users.unique_index("mail", |user| user.mail.clone())?;
/// users.put(&7, &User { mail: "anna@example.com".into() }).await?;
/// assert!(matches!(by_mail.get("anna@example.com").await?, Some((7, _))));
/// # Ok(())
/// # }
/// ```
pub struct Table<K, V>(Arc<Typed<K, V>>);

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K, V> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Table").field(&self.0.raw.rows).finish()
    }
}

/// A table that lacks a call of [`version`](Self::version) or [`plain`](Self::plain). The compiler
/// shows this name if a program forgets that call.
#[must_use = "call `.version(1)` to get the table"]
pub struct TableNeedsVersion<K, V> {
    raw: RawTable,
    codec: Arc<dyn Codec<V>>,
    key: PhantomData<fn() -> K>,
}

impl<K, V> fmt::Debug for TableNeedsVersion<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TableNeedsVersion").field(&self.raw.rows).finish()
    }
}

impl<K: DecodeKey + fmt::Debug, V: 'static> TableNeedsVersion<K, V> {
    fn new(
        client: &Client,
        name: &str,
        codec: Arc<dyn Codec<V>>,
        recode: Option<Recode>,
    ) -> Result<Self, Error> {
        let raw = RawTable::new(
            client,
            name,
            |rows, key| rows.decode_suffix::<K>(key).map(|key| format!("{key:?}")),
            Arc::new(Arc::clone(&codec)),
            recode,
        )?;
        Ok(Self { raw, codec, key: PhantomData })
    }

    /// Returns the table, with this version of its row type and its indexes. Start at 1, and raise
    /// it whenever either changes. Programs with different versions can then share the table during
    /// a rolling deploy:
    ///
    /// - A put keeps the JSON content of the stored row that `V` does not know, or fails with
    ///   [`SchemaError::NewerRow`]. With a custom [`Codec`], it fails if it would lose any.
    /// - A lookup in an index that may lack rows fails with [`SchemaError::UnfinishedIndex`].
    ///   While the nearest replica lags, a unique lookup may instead return a row that has the
    ///   value.
    /// - Once a higher version has called [`Table::upgrade`], writes fail with
    ///   [`SchemaError::Outdated`].
    ///
    /// [`SchemaError::NewerRow`]: crate::SchemaError::NewerRow
    /// [`SchemaError::UnfinishedIndex`]: crate::SchemaError::UnfinishedIndex
    /// [`SchemaError::Outdated`]: crate::SchemaError::Outdated
    #[must_use]
    pub fn version(self, version: u32) -> Table<K, V> {
        self.build(Some(version))
    }

    /// Returns a table for data that may be lost, such as a cache. A put replaces the whole row
    /// without reading it, including the fields of newer programs. The handle can have neither
    /// indexes nor upgrades. It counts as version 0, so the upgrade of any version shuts it out.
    #[must_use]
    pub fn plain(self) -> Table<K, V> {
        self.build(None)
    }

    fn build(mut self, version: Option<u32>) -> Table<K, V> {
        self.raw.version = version;
        let reader = Arc::new(self.raw);
        Table(Arc::new(Typed {
            raw: reader.through(for_recipe(&reader.client)),
            reader,
            codec: self.codec,
            decode_key: |rows, key| rows.decode_suffix(key),
        }))
    }
}

impl<K: EncodeKey + DecodeKey + fmt::Debug + 'static, V: 'static> Table<K, V> {
    /// Names a table whose values are stored as JSON. Call [`version`](TableNeedsVersion::version)
    /// on the result. The name must be 1 to 1024 bytes long and must not contain `/.`.
    ///
    /// The store cannot compute a table's indexes, so they must be declared on every new handle.
    /// Create the table and its indexes in one function that all writers call.
    #[allow(clippy::new_ret_no_self, reason = "a table cannot be used before it has a version")]
    pub fn new(client: &Client, name: &str) -> Result<TableNeedsVersion<K, V>, Error>
    where
        V: Serialize + DeserializeOwned,
    {
        TableNeedsVersion::new(client, name, Arc::new(Json), Some(recode::<V>))
    }

    /// Like [`Table::new`], but with another encoding of values.
    pub fn with_codec(
        client: &Client,
        name: &str,
        codec: impl Codec<V>,
    ) -> Result<TableNeedsVersion<K, V>, Error> {
        TableNeedsVersion::new(client, name, Arc::new(codec), None)
    }

    /// Passes every row through `change`, and finishes the indexes. Call it at startup, or after a
    /// rollout when no rollback is expected. The result is the number of rows that this call is
    /// known to have rewritten.
    ///
    /// It first rehearses on all rows. If any does not decode, violates a unique index, has a field
    /// that neither `V` nor [`removing`](TableUpgrade::removing) names, or makes `change` fail or
    /// panic, the call lists them and changes nothing. Otherwise it shuts out the writers of lower
    /// versions, and works page by page while the others continue. Rows keep their TTLs.
    ///
    /// It goes one step: unless the table is empty, it fails with [`SchemaError::SkippedVersion`]
    /// if the previous version's upgrade is due. A step that is done returns at once, so a program
    /// can call all its steps in order, each on a handle with that version's type and indexes.
    ///
    /// After an interruption, or a minute without progress, the next call resumes it in any
    /// process. Concurrent calls wait for each other.
    ///
    /// `change` runs several times for a row, but only one result is stored. It also receives rows
    /// that this version has written, and must return those unchanged.
    ///
    /// [`SchemaError::SkippedVersion`]: crate::SchemaError::SkippedVersion
    #[doc(alias = "migrate", alias = "backfill")]
    pub fn upgrade<'a>(
        &'a self,
        change: impl Fn(&K, V) -> Result<V, CodecError> + Send + Sync + 'a,
    ) -> TableUpgrade<'a> {
        TableUpgrade::new(&self.0.raw, Arc::new(move |row: &Row| self.0.convert(row, &change)))
    }

    /// Declares an index on the result of `value`, which must depend only on its argument. To index
    /// the rows that already exist, call [`Table::upgrade`].
    ///
    /// The name must be 1 to 1024 bytes long, must not contain `/`, and must differ from the
    /// table's other index names. Fails with `ErrorKind::Invalid` if the table is plain, or if this
    /// handle or a clone has already been used for a write.
    pub fn index<I: EncodeKey>(
        &self,
        name: &str,
        value: impl Fn(&V) -> I + Send + Sync + 'static,
    ) -> Result<Index<I, K, V>, Error> {
        Index::declare(&self.0, name, false, false, move |_, row| Ok([value(row)]))
    }

    /// Like [`Table::index`], but no two rows may have the same value. `None` is a value like any
    /// other, so use [`Table::unique_multi_index`] for an optional field.
    pub fn unique_index<I: EncodeKey>(
        &self,
        name: &str,
        value: impl Fn(&V) -> I + Send + Sync + 'static,
    ) -> Result<UniqueIndex<I, K, V>, Error> {
        Index::declare(&self.0, name, true, false, move |_, row| Ok([value(row)])).map(UniqueIndex)
    }

    /// Like [`Table::index`], but with any number of values for each row, such as a list of tags or
    /// an `Option`. A row can have up to 8,000 entries in all indexes together.
    pub fn multi_index<I: EncodeKey, Values: IntoIterator<Item = I>>(
        &self,
        name: &str,
        values: impl Fn(&V) -> Values + Send + Sync + 'static,
    ) -> Result<Index<I, K, V>, Error> {
        Index::declare(&self.0, name, false, true, move |_, row| Ok(values(row)))
    }

    /// Like [`Table::multi_index`], but no two rows may have a value in common.
    pub fn unique_multi_index<I: EncodeKey, Values: IntoIterator<Item = I>>(
        &self,
        name: &str,
        values: impl Fn(&V) -> Values + Send + Sync + 'static,
    ) -> Result<UniqueIndex<I, K, V>, Error> {
        Index::declare(&self.0, name, true, true, move |_, row| Ok(values(row))).map(UniqueIndex)
    }

    /// Like [`Table::index`], but `value` also receives the row's key. A many-to-many relation is a
    /// table whose key is a pair, with such an index on the second element.
    pub fn index_with_key<I: EncodeKey>(
        &self,
        name: &str,
        value: impl Fn(&K, &V) -> I + Send + Sync + 'static,
    ) -> Result<Index<I, K, V>, Error> {
        Index::declare_with_key(&self.0, name, false, false, move |key, row| [value(key, row)])
    }

    /// Like [`Table::unique_index`], but `value` also receives the row's key. A name can then be
    /// unique within each tenant, for example.
    pub fn unique_index_with_key<I: EncodeKey>(
        &self,
        name: &str,
        value: impl Fn(&K, &V) -> I + Send + Sync + 'static,
    ) -> Result<UniqueIndex<I, K, V>, Error> {
        Index::declare_with_key(&self.0, name, true, false, move |key, row| [value(key, row)])
            .map(UniqueIndex)
    }

    /// Like [`Table::multi_index`], but `values` also receives the row's key.
    pub fn multi_index_with_key<I: EncodeKey, Values: IntoIterator<Item = I>>(
        &self,
        name: &str,
        values: impl Fn(&K, &V) -> Values + Send + Sync + 'static,
    ) -> Result<Index<I, K, V>, Error> {
        Index::declare_with_key(&self.0, name, false, true, values)
    }

    /// Like [`Table::unique_multi_index`], but `values` also receives the row's key.
    pub fn unique_multi_index_with_key<I: EncodeKey, Values: IntoIterator<Item = I>>(
        &self,
        name: &str,
        values: impl Fn(&K, &V) -> Values + Send + Sync + 'static,
    ) -> Result<UniqueIndex<I, K, V>, Error> {
        Index::declare_with_key(&self.0, name, true, true, values).map(UniqueIndex)
    }

    /// Returns the key under which a row is stored, for conditions and for `Client::split_at`. A
    /// direct write to this key bypasses the indexes.
    pub fn stored_key<Q: KeyLike<K> + ?Sized>(&self, key: &Q) -> Key {
        self.0.raw.rows.with(key)
    }

    fn encode<Q: KeyLike<K> + ?Sized>(&self, key: &Q, value: &V) -> Result<NewRow, Error> {
        self.0.encode(self.stored_key(key).into(), value)
    }

    /// Returns a handle whose gets and queries come from the embedded node's own replica, as with
    /// [`Client::allow_stale`]. Its writes are not affected. Each index has such a method too.
    #[must_use = "only the returned handle reads stale rows"]
    pub fn allow_stale(&self, age_max: Duration) -> Self {
        Self(self.0.allow_stale(age_max))
    }

    /// Reads a row with linearizable consistency.
    pub async fn get<Q: KeyLike<K> + ?Sized>(&self, key: &Q) -> Result<Option<V>, Error> {
        let row = self.0.reader.get(None, self.stored_key(key).into()).await?;
        row.map(|row| self.0.value(&row.key, &row.value)).transpose()
    }

    /// Like [`Table::get`], but also returns the version of the row's last write, for
    /// [`Table::put_if`].
    #[doc(alias = "etag")]
    pub async fn get_versioned<Q: KeyLike<K> + ?Sized>(
        &self,
        key: &Q,
    ) -> Result<Option<(V, Version)>, Error> {
        let row = self.0.reader.get(None, self.stored_key(key).into()).await?;
        row.map(|row| Ok((self.0.value(&row.key, &row.value)?, row.version))).transpose()
    }

    /// Reads a row inside a transaction.
    pub async fn get_in<Q: KeyLike<K> + ?Sized>(
        &self,
        tx: &mut Transaction,
        key: &Q,
    ) -> Result<Option<V>, Error> {
        let row = self.0.raw.get(Some(tx), self.stored_key(key).into()).await?;
        row.map(|row| self.0.value(&row.key, &row.value)).transpose()
    }

    /// Reads several rows from one linearizable state, and returns them in the order of `keys`.
    /// This takes one round trip, unless the rows exceed the limits of `Client::batch_get`.
    #[doc(alias = "batch_get", alias = "multi_get")]
    pub fn get_many<'k, Q: KeyLike<K> + ?Sized + 'k>(
        &self,
        keys: impl IntoIterator<Item = &'k Q>,
    ) -> BoxFuture<'_, Result<Vec<Option<V>>, Error>> {
        self.read_many(None, keys.into_iter().map(|key| self.stored_key(key).into()).collect())
    }

    /// Like [`Table::get_many`], but inside a transaction, with a round trip for every 1,024 keys.
    /// Later calls in the same run do not read these rows again.
    pub fn get_many_in<'a, 'k, Q: KeyLike<K> + ?Sized + 'k>(
        &'a self,
        tx: &'a mut Transaction,
        keys: impl IntoIterator<Item = &'k Q>,
    ) -> BoxFuture<'a, Result<Vec<Option<V>>, Error>> {
        self.read_many(Some(tx), keys.into_iter().map(|key| self.stored_key(key).into()).collect())
    }

    /// The callers are no `async fn`, whose future would hold the iterator. An iterator with a
    /// borrowing closure would keep that future from being `Send`.
    fn read_many<'a>(
        &'a self,
        tx: Option<&'a mut Transaction>,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'a, Result<Vec<Option<V>>, Error>> {
        Box::pin(async move {
            let rows = self.0.reader.get_many(tx, keys).await?;
            rows.into_iter()
                .map(|row| row.map(|row| self.0.value(&row.key, &row.value)).transpose())
                .collect()
        })
    }

    /// Inserts or replaces a row, which then has no TTL. The write is conditional on the old row,
    /// and runs again after a conflict, unless the table is plain.
    ///
    /// Fails with `ErrorKind::ConditionFailed` if another row has the same value in a unique index
    /// (see [`UniqueViolation`]), and with `Invalid` if the value would not read back. JSON
    /// stores NaN and infinity as `null`, so they are rejected in a plain float field, and read
    /// back as `None` in an optional one.
    pub async fn put<Q: KeyLike<K> + ?Sized>(&self, key: &Q, value: &V) -> Result<(), Error> {
        self.0.raw.put(None, Expiry::Never, self.encode(key, value)?).await
    }

    /// Like [`Table::put`], but inside a transaction. After an error, the transaction's writes are
    /// unchanged.
    ///
    /// Each call checks uniqueness. To swap the unique values of two rows, first delete one of them
    /// with [`Table::delete_in`], then put the other, and then put the deleted one. A put inherits
    /// nothing from a deleted row, and is refused if that row had content that `V` does not know.
    pub async fn put_in<Q: KeyLike<K> + ?Sized>(
        &self,
        tx: &mut Transaction,
        key: &Q,
        value: &V,
    ) -> Result<(), Error> {
        self.0.raw.put(Some(tx), Expiry::Never, self.encode(key, value)?).await
    }

    /// Like [`Table::put`], but fails with `ErrorKind::ConditionFailed` if the row exists.
    #[doc(alias = "create", alias = "put_if_absent")]
    pub async fn insert<Q: KeyLike<K> + ?Sized>(&self, key: &Q, value: &V) -> Result<(), Error> {
        self.0.raw.put_if(Version::ZERO, self.encode(key, value)?).await.map(drop)
    }

    /// Like [`Table::insert`], but inside a transaction.
    pub async fn insert_in<Q: KeyLike<K> + ?Sized>(
        &self,
        tx: &mut Transaction,
        key: &Q,
        value: &V,
    ) -> Result<(), Error> {
        self.0.raw.put_if_in(tx, Version::ZERO, self.encode(key, value)?).await
    }

    /// Inserts any number of rows in constant memory, and returns how many were new. A row that
    /// already exists with the same value stays as it is, so the call can be repeated after any
    /// error. Otherwise the errors are those of [`Table::insert`].
    ///
    /// **The call is not atomic.** It writes the rows in order, each together with its index
    /// entries, and stops at the first that it cannot insert. An error after the first inserted row
    /// is `ErrorKind::Ambiguous`, and `Error::cause_kind` tells why. The client's timeout applies
    /// to each batch. For an atomic insert, call [`Table::insert_in`] for each row.
    #[doc(alias = "bulk_insert", alias = "load", alias = "copy")]
    pub fn insert_many<'a, Q: KeyLike<K> + 'a, Value: Borrow<V> + 'a>(
        &'a self,
        rows: impl IntoIterator<Item = (Q, Value), IntoIter: Send + 'a>,
    ) -> BoxFuture<'a, Result<u64, Error>> {
        let encode = |(key, value): (Q, Value)| self.encode::<Q>(&key, value.borrow());
        self.0.raw.load(Box::new(rows.into_iter().map(encode).fuse()), Existing::Refuse)
    }

    /// Like [`Table::insert_many`], but replaces the rows that exist, as [`Table::put`] does. A row
    /// that has the same value and no TTL costs no write. Returns the number of written rows.
    #[doc(alias = "upsert", alias = "bulk_put")]
    pub fn put_many<'a, Q: KeyLike<K> + 'a, Value: Borrow<V> + 'a>(
        &'a self,
        rows: impl IntoIterator<Item = (Q, Value), IntoIter: Send + 'a>,
    ) -> BoxFuture<'a, Result<u64, Error>> {
        let encode = |(key, value): (Q, Value)| self.encode::<Q>(&key, value.borrow());
        self.0.raw.load(Box::new(rows.into_iter().map(encode).fuse()), Existing::Replace)
    }

    /// Like [`Table::put`], but fails with `ErrorKind::ConditionFailed` unless the row still has
    /// the version that [`Table::get_versioned`] has returned. The row keeps its TTL. Returns its
    /// new version.
    #[doc(alias = "compare_and_swap", alias = "if_match")]
    pub async fn put_if<Q: KeyLike<K> + ?Sized>(
        &self,
        key: &Q,
        version: Version,
        value: &V,
    ) -> Result<Version, Error> {
        self.0.raw.put_if(version, self.encode(key, value)?).await
    }

    /// Reads a row, changes it and writes it back atomically. Returns the new value, or `None` if
    /// the row is absent. The row keeps its TTL.
    ///
    /// `change` may run several times, at first perhaps on an outdated row. Only the result for the
    /// current row is stored. The errors are those of [`Table::put`].
    #[doc(alias = "modify", alias = "read_modify_write")]
    pub async fn update<Q: KeyLike<K> + ?Sized>(
        &self,
        key: &Q,
        change: impl FnOnce(&mut V) + Clone,
    ) -> Result<Option<V>, Error> {
        let table = Arc::clone(&self.0);
        let key = Bytes::from(self.stored_key(key));
        let stored_key = key.clone();
        let updated = self.0.raw.write(&stored_key, async move |tx| {
            let Some(row) = table.raw.read_for_write(tx, &key).await? else {
                return Ok(None);
            };
            let change_row = || {
                let mut value = table.value(&row.key, &row.value)?;
                change(&mut value);
                table.encode(key, &value).map(|encoded| (value, encoded))
            };
            let (value, encoded) = if tx.is_guessing() {
                // A panic for an outdated row is not the outcome of this call.
                panics::catch(change_row).map_err(|why| table.raw.invalid(&row.key, &why))??
            } else {
                change_row()?
            };
            table.raw.put(Some(tx), Expiry::Unchanged, encoded).await?;
            Ok(Some(value))
        });
        Ok(updated.await?.0)
    }

    /// Lets a row and its index entries expire `ttl` from now, and returns whether it exists. An
    /// expired row stays absent. Without indexes, the value is not sent. See `Client::touch`.
    #[doc(alias = "expire", alias = "extend_ttl")]
    pub async fn touch<Q: KeyLike<K> + ?Sized>(
        &self,
        key: &Q,
        ttl: Duration,
    ) -> Result<bool, Error> {
        self.0.raw.touch(self.stored_key(key).into(), ttl).await
    }

    /// Inserts or replaces a row that expires after `ttl`, as do its index entries. Once that time
    /// is over, a lookup may miss the row, and its unique values may be taken, shortly before the
    /// row itself is deleted.
    #[doc(alias = "ttl", alias = "expiry", alias = "put_with_ttl")]
    pub async fn put_for<Q: KeyLike<K> + ?Sized>(
        &self,
        ttl: Duration,
        key: &Q,
        value: &V,
    ) -> Result<(), Error> {
        self.0.raw.put(None, Expiry::After(ttl), self.encode(key, value)?).await
    }

    /// Like [`Table::put_for`], but inside a transaction.
    pub async fn put_for_in<Q: KeyLike<K> + ?Sized>(
        &self,
        tx: &mut Transaction,
        ttl: Duration,
        key: &Q,
        value: &V,
    ) -> Result<(), Error> {
        self.0.raw.put(Some(tx), Expiry::After(ttl), self.encode(key, value)?).await
    }

    /// Replaces a row without changing when it expires. Fails with `ErrorKind::ConditionFailed` if
    /// the row is absent or has expired.
    pub async fn put_keeping_ttl<Q: KeyLike<K> + ?Sized>(
        &self,
        key: &Q,
        value: &V,
    ) -> Result<(), Error> {
        self.0.raw.put(None, Expiry::Unchanged, self.encode(key, value)?).await
    }

    /// Like [`Table::put_keeping_ttl`], but inside a transaction.
    pub async fn put_keeping_ttl_in<Q: KeyLike<K> + ?Sized>(
        &self,
        tx: &mut Transaction,
        key: &Q,
        value: &V,
    ) -> Result<(), Error> {
        self.0.raw.put(Some(tx), Expiry::Unchanged, self.encode(key, value)?).await
    }

    /// Deletes a row and its index entries. Returns whether the row existed.
    pub async fn delete<Q: KeyLike<K> + ?Sized>(&self, key: &Q) -> Result<bool, Error> {
        self.0.raw.delete(None, self.stored_key(key).into()).await
    }

    /// Like [`Table::delete`], but inside a transaction.
    pub async fn delete_in<Q: KeyLike<K> + ?Sized>(
        &self,
        tx: &mut Transaction,
        key: &Q,
    ) -> Result<bool, Error> {
        self.0.raw.delete(Some(tx), self.stored_key(key).into()).await
    }

    /// Selects the rows whose keys are in a range, in key order. `..` selects all rows.
    pub fn range(&self, keys: impl RangeLike<K>) -> Query<K, V> {
        Query::new(&self.0, None, Ok(Span::range(&self.0.raw.rows, &keys)))
    }

    /// Selects the rows whose tuple keys start with the given elements. Only whole elements match:
    /// `"ann"` selects `("ann", 1)`, but not `("anna", 1)`. Given a whole key that ends in a
    /// string, the query fails with `ErrorKind::Invalid`. Use [`Table::starts_with`] for that.
    pub fn prefix<Length>(&self, elements: impl PrefixLike<K, Length>) -> Query<K, V> {
        Query::new(&self.0, None, Span::elements(&self.0.raw.rows, elements))
    }

    /// Like [`Table::prefix`], but the last given element is the start of a string: `"lib"` selects
    /// `"libc6"`, and `("debian", "lib")` selects `("debian", "libc6")`. The query fails with
    /// `ErrorKind::Invalid` if that element is no string.
    #[doc(alias = "like", alias = "autocomplete")]
    pub fn starts_with<Length>(&self, start: impl PrefixLike<K, Length>) -> Query<K, V> {
        Query::new(&self.0, None, Span::starting_with(&self.0.raw.rows, &Key::tuple(start)))
    }

    /// Watches the table: first all its rows, and then every change. See `Client::watch` for the
    /// guarantees and errors.
    pub fn watch(&self) -> TableStream<TableUpdate<K, V>> {
        self.watch_with(WatchOptions::rows_first)
    }

    /// Watches the table with custom options. The closure receives the options of a watch that
    /// delivers every change from now on, and returns the options to use. For example,
    /// `|options| options.after(mark)` resumes a watch. With `keys_only`, put events have no value
    /// and fail to decode.
    pub fn watch_with(
        &self,
        options: impl FnOnce(WatchOptions) -> WatchOptions,
    ) -> TableStream<TableUpdate<K, V>> {
        let table = Arc::clone(&self.0);
        let updates = table.raw.client.watch(options(table.raw.watch_options()));
        TableStream::new(updates.map_ok(move |update| TableUpdate::decode(&table, update)).boxed())
    }

    /// Loads the whole table into memory, and keeps that copy up to date.
    pub async fn mirror(&self) -> Result<TableMirror<K, V>, Error> {
        TableMirror::load(&self.0).await
    }
}

/// Counters.
impl<K: EncodeKey + DecodeKey + fmt::Debug + 'static> Table<K, i64> {
    /// Adds to a row atomically, and returns its new value. An absent row counts as 0. The bounds,
    /// the TTL and the errors are those of [`Client::add`].
    ///
    /// Concurrent adds do not conflict, unless the table has an index or a custom codec. They then
    /// take turns, as calls of [`Table::update`] do.
    #[doc(alias = "increment")]
    pub async fn add<Q: KeyLike<K> + ?Sized>(
        &self,
        key: &Q,
        increment: impl Into<Increment>,
    ) -> Result<i64, Error> {
        self.0.add(self.stored_key(key), increment.into()).await
    }

    /// Like [`Table::add`], but inside a transaction. An add that is refused fails either this call
    /// or the whole transaction. [`Table::get_in`] returns the new value, but makes the transaction
    /// conflict with other adds.
    pub async fn add_in<Q: KeyLike<K> + ?Sized>(
        &self,
        tx: &mut Transaction,
        key: &Q,
        increment: impl Into<Increment>,
    ) -> Result<(), Error> {
        self.0.add_in(tx, self.stored_key(key), increment.into()).await
    }
}

//! Converts typed rows to bytes and back.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_client::Key;
use kontiki_types::{Error, Row};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::change::NewRow;
use super::layout::{RawTable, Values};
use crate::{panics, unknown_fields};

/// The reason why a value could not be encoded or decoded.
pub type CodecError = Box<dyn std::error::Error + Send + Sync>;

/// The encoding of a table's values. Rows outlive programs, so choose a format that tolerates added
/// fields.
///
/// A versioned table decodes and encodes a row before it replaces it. If the row becomes shorter,
/// or does not decode, it is taken to have the content of a newer program, and the write fails with
/// [`SchemaError::NewerRow`](crate::SchemaError::NewerRow).
pub trait Codec<V>: Send + Sync + 'static {
    /// Returns the bytes to store.
    fn encode(&self, value: &V) -> Result<Vec<u8>, CodecError>;

    /// Parses stored bytes. The result must depend only on these bytes.
    fn decode(&self, bytes: &[u8]) -> Result<V, CodecError>;

    /// Returns whether a row can become shorter without losing content, as with compression. The
    /// codec must then keep unknown content itself.
    fn may_shrink(&self) -> bool {
        false
    }
}

impl<V: 'static> Values for Arc<dyn Codec<V>> {
    fn decode(&self, stored: &[u8]) -> Result<Box<dyn Any>, String> {
        let value = guarded(|| Codec::decode(&**self, stored)).map_err(|why| why.to_string())?;
        Ok(Box::new(value))
    }

    fn loses_content(&self, stored: &[u8]) -> bool {
        let recode = || self.encode(&Codec::decode(&**self, stored)?);
        !self.may_shrink() && !guarded(recode).is_ok_and(|again| again.len() >= stored.len())
    }
}

/// The default codec.
pub(super) struct Json;

impl<V: Serialize + DeserializeOwned> Codec<V> for Json {
    fn encode(&self, value: &V) -> Result<Vec<u8>, CodecError> {
        Ok(serde_json::to_vec(value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<V, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// A table, with the conversions for its keys and values.
pub(super) struct Typed<K, V> {
    /// Its reads are linearizable, as writes and repairs need them to be.
    pub(super) raw: Arc<RawTable>,
    /// The same table for the application's reads, which may be stale.
    pub(super) reader: Arc<RawTable>,
    pub(super) codec: Arc<dyn Codec<V>>,
    pub(super) decode_key: fn(&Key, &[u8]) -> Result<K, Error>,
}

impl<K, V: 'static> Typed<K, V> {
    pub(super) fn allow_stale(&self, age_max: Duration) -> Arc<Self> {
        Arc::new(Self {
            raw: Arc::clone(&self.raw),
            reader: self.raw.through(self.reader.client.allow_stale(age_max)),
            codec: Arc::clone(&self.codec),
            decode_key: self.decode_key,
        })
    }

    /// Returns the row to store. Rejects a value that readers would not get back.
    pub(super) fn encode(&self, key: Bytes, value: &V) -> Result<NewRow, Error> {
        self.checked(key, guarded(|| self.codec.encode(value)))
    }

    fn checked(&self, key: Bytes, encoded: Result<Vec<u8>, CodecError>) -> Result<NewRow, Error> {
        let Self { raw, codec, .. } = self;
        let encoded = guarded(|| {
            let bytes = encoded?;
            let decoded = Codec::decode(&**codec, &bytes)?;
            if let Some(recode) = raw.recode
                && let Some(path) =
                    unknown_fields::find_unread(&bytes, &codec.encode(&decoded)?, recode)
            {
                return Err(format!("it would read back without `{path}`").into());
            }
            Ok((bytes, decoded))
        });
        let (bytes, decoded) = encoded.map_err(|why| {
            let why =
                format!("cannot be encoded so that it decodes again: {why}; correct the value");
            raw.invalid(&key, &why)
        })?;

        let entries = raw.entries(raw.seal(), &key, &decoded)?;
        Ok(NewRow { key, value: bytes.into(), entries })
    }

    /// Passes a stored row through an upgrade's function. A row that keeps its bytes is decoded and
    /// encoded only once, because it is known to read back.
    pub(super) fn convert(
        &self,
        row: &Row,
        change: impl Fn(&K, V) -> Result<V, CodecError>,
    ) -> Result<NewRow, Error> {
        let raw = &self.raw;
        let (key, old) = self.row(&row.key, &row.value)?;
        let entries = raw.entries(raw.seal(), &row.key, &old);

        let new = guarded(|| change(&key, old)).map_err(|why| {
            let why = format!("cannot be upgraded: {why}; correct it, and upgrade again");
            raw.invalid(&row.key, &why)
        })?;
        match guarded(|| self.codec.encode(&new)) {
            Ok(bytes) if bytes == row.value => {
                Ok(NewRow { key: row.key.clone(), value: row.value.clone(), entries: entries? })
            }
            bytes => self.checked(row.key.clone(), bytes),
        }
    }

    /// Decodes the key of the row that an index entry points to.
    pub(super) fn target(&self, entry: &Row) -> Result<K, Error> {
        guarded(|| Ok((self.decode_key)(&Key::default(), &entry.value)?))
            .or_else(|_| self.key(&self.raw.target(entry)))
    }

    pub(super) fn key(&self, key: &[u8]) -> Result<K, Error> {
        guarded(|| Ok((self.decode_key)(&self.raw.rows, key)?))
            .map_err(|why| self.raw.undecodable(key, &why))
    }

    pub(super) fn value(&self, key: &[u8], value: &[u8]) -> Result<V, Error> {
        guarded(|| Codec::decode(&*self.codec, value))
            .map_err(|why| self.raw.undecodable(key, &why))
    }

    pub(super) fn row(&self, key: &[u8], value: &[u8]) -> Result<(K, V), Error> {
        Ok((self.key(key)?, self.value(key, value)?))
    }
}

fn guarded<T>(codec_call: impl FnOnce() -> Result<T, CodecError>) -> Result<T, CodecError> {
    panics::catch(codec_call)?
}

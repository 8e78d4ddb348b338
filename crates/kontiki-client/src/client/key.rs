//! Builds keys from tuples, and values from borrowed data.

use std::fmt;

use bytes::Bytes;
use kontiki_types::key::display;
use kontiki_types::{Error, ErrorKind};

use super::tuple::{DecodeKey, ESCAPE, EncodeKey};

/// Copies borrowed data, so that it can be passed as a value. Literals, `String` and `Vec<u8>` need
/// no copy.
///
/// ```
/// # use kontiki_client::{Client, Error, copied};
/// # async fn store(client: &Client, name: &str, score: u64) -> Result<(), Error> {
/// client.put(name, copied(score.to_be_bytes())).await?;
/// # Ok(()) }
/// ```
pub fn copied(data: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(data.as_ref())
}

/// A key that consists of a raw byte prefix followed by an encoded tuple. Either part may be empty.
/// Pass it, or a reference to it, wherever a key is expected.
///
/// Keys with the same raw prefix sort as their tuples do. See [`EncodeKey`] for the types that a
/// tuple can contain.
///
/// ```
/// use kontiki_client::Key;
///
/// let orders = Key::new("orders/");
/// let (ninth, tenth) = (orders.with(("anna", 9)), orders.with(("anna", 10)));
/// assert!(ninth < tenth);
/// let (customer, number): (String, u64) = orders.decode_suffix(&tenth)?;
/// assert_eq!((customer.as_str(), number), ("anna", 10));
/// # Ok::<(), kontiki_client::Error>(())
/// ```
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[doc(alias = "tuple", alias = "subspace")]
pub struct Key(Bytes);

impl Key {
    /// Creates a key from a copy of these bytes, without encoding them.
    pub fn new(bytes: impl AsRef<[u8]>) -> Self {
        Self(copied(bytes))
    }

    /// Encodes a tuple. A single value is encoded as a tuple of one element.
    pub fn tuple(parts: impl EncodeKey) -> Self {
        Self::default().with(parts)
    }

    /// Returns this key followed by the encoding of a tuple or a single value.
    #[must_use = "this returns a new key"]
    pub fn with(&self, parts: impl EncodeKey) -> Self {
        // The spare room holds two numbers, which saves most keys a reallocation.
        let mut bytes = Vec::with_capacity(self.0.len() + 18);
        bytes.extend_from_slice(&self.0);
        parts.encode_key(&mut bytes);
        Self(bytes.into())
    }

    /// Returns the range `[start, end)` of this key and all keys that [`Key::with`] can build from
    /// it.
    ///
    /// Use this instead of a byte prefix: the bytes of `("a",)` are also a prefix of the bytes of
    /// `("a\0b",)`.
    pub fn range(&self) -> (Bytes, Bytes) {
        (self.0.clone(), [&self.0[..], &[ESCAPE]].concat().into())
    }

    /// Decodes a key that [`Key::tuple`] built. Fails with `ErrorKind::Invalid` unless the whole
    /// key is one `T`.
    pub fn decode<T: DecodeKey>(key: impl AsRef<[u8]>) -> Result<T, Error> {
        Self::default().decode_suffix(key)
    }

    /// Decodes what [`Key::with`] appended to this key. Fails with `ErrorKind::Invalid` unless
    /// `key` is this key followed by one `T`.
    pub fn decode_suffix<T: DecodeKey>(&self, key: impl AsRef<[u8]>) -> Result<T, Error> {
        let key = key.as_ref();
        let invalid = |why: String| {
            let message = format!(
                "the key `{}` cannot be decoded: {why}; use the types that it was built from",
                display(key)
            );
            Error::new(ErrorKind::Invalid, message)
        };
        let mut rest = key
            .strip_prefix(&self.0[..])
            .ok_or_else(|| invalid(format!("it does not start with `{self}`")))?;
        let value = T::decode_key(&mut rest).map_err(|error| invalid(error.to_string()))?;
        if !rest.is_empty() {
            return Err(invalid(format!("expected the end, but found `{}`", display(rest))));
        }
        Ok(value)
    }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl From<Key> for Bytes {
    fn from(key: Key) -> Self {
        key.0
    }
}

impl From<&Key> for Bytes {
    fn from(key: &Key) -> Self {
        key.0.clone()
    }
}

/// Shows the first 64 bytes. Bytes other than printable ASCII appear as `\xNN`.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&display(&self.0))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Key").field(&self.0).finish()
    }
}

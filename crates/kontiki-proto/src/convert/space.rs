//! Converts between user keys and internal keys for the namespace of one message.

use bytes::Bytes;
use kontiki_types::{KeyRange, NamespaceId, Reject, key};

/// The namespace of all keys in one message. It is never the system namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space(NamespaceId);

impl Space {
    /// The namespace of a message that does not specify one.
    pub(crate) const DEFAULT: Self = Self(NamespaceId::DEFAULT);

    /// Returns the namespace that a `namespace_id` field selects. 0 means `default`.
    pub fn named(namespace_id: u32) -> Self {
        Self(NamespaceId(namespace_id).max(NamespaceId::DEFAULT))
    }

    /// Returns the namespace of an internal key.
    pub fn of(internal: &[u8]) -> Self {
        Self::named(key::namespace_of(internal).0)
    }

    /// Returns the namespace of the first of these internal keys, or `default` if there are none.
    pub fn of_first<K: AsRef<[u8]>>(keys: impl IntoIterator<Item = K>) -> Self {
        keys.into_iter().next().map_or(Self::DEFAULT, |first| Self::of(first.as_ref()))
    }

    /// The namespace.
    pub fn id(self) -> NamespaceId {
        self.0
    }

    /// Returns the value for a `namespace_id` field. `default` is sent as 0, which takes no bytes
    /// on the wire.
    pub fn field(self) -> u32 {
        if self == Self::DEFAULT { 0 } else { self.0.0 }
    }

    /// Converts a user key to an internal key by prefixing the namespace. Validation is left to the
    /// `limits` module.
    pub fn key(self, user: &[u8]) -> Bytes {
        key::internal(self.0, user)
    }

    /// Converts a user range to an internal range. An empty end means the end of the namespace.
    pub fn range(self, start: &[u8], end: &[u8]) -> KeyRange {
        KeyRange::in_namespace(self.0, start, end)
    }

    /// Converts an internal key to a user key that shares its buffer. Fails for a key in another
    /// namespace.
    pub fn user_key(self, internal: &Bytes) -> Result<Bytes, Reject> {
        if key::namespace_of(internal) == self.0 {
            return Ok(internal.slice(key::NAMESPACE_PREFIX_BYTES..));
        }
        let key = key::display(internal);
        let namespace = self.0;
        Err(Reject::invalid(format!(
            "the key `{key}` is not in {namespace}; give one call the keys of one namespace"
        )))
    }

    /// Converts an internal range to a user range, clipped to the namespace.
    pub fn user_range(self, range: &KeyRange) -> Result<(Bytes, Bytes), Reject> {
        let whole = KeyRange::namespace(self.0);
        let subrange = range.intersect(&whole);
        let end =
            if subrange.end == whole.end { Bytes::new() } else { self.user_key(&subrange.end)? };
        Ok((self.user_key(&subrange.start)?, end))
    }
}

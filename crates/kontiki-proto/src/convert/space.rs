//! The namespace of one message, which converts its keys.

use bytes::Bytes;
use kontiki_types::{KeyRange, NamespaceId, Reject, key};

/// The namespace of all keys in one message. Never that of the system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space(NamespaceId);

impl Space {
    /// The namespace of a message that names none.
    pub const DEFAULT: Self = Self(NamespaceId::DEFAULT);

    /// By a field `namespace_id`.
    pub fn named(namespace_id: u32) -> Self {
        Self(NamespaceId(namespace_id).max(NamespaceId::DEFAULT))
    }

    /// That of an internal key.
    pub fn of(internal: &[u8]) -> Self {
        Self::named(key::namespace_of(internal).0)
    }

    /// That of the first of some internal keys.
    pub fn of_first<K: AsRef<[u8]>>(keys: impl IntoIterator<Item = K>) -> Self {
        keys.into_iter().next().map_or(Self::DEFAULT, |first| Self::of(first.as_ref()))
    }

    /// The namespace.
    pub fn id(self) -> NamespaceId {
        self.0
    }

    /// The value of a field `namespace_id`. `default` takes no bytes.
    pub fn field(self) -> u32 {
        if self == Self::DEFAULT { 0 } else { self.0.0 }
    }

    /// The internal key of a wire key. Not checked: `limits` does that.
    pub fn key(self, user: &[u8]) -> Bytes {
        key::internal(self.0, user)
    }

    /// The internal range of a wire range: an empty end is the end of the namespace.
    pub fn range(self, start: &[u8], end: &[u8]) -> KeyRange {
        KeyRange::in_namespace(self.0, start, end)
    }

    /// The wire key of an internal key; shares its buffer. Refused for a key of another namespace.
    pub fn user_key(self, internal: &Bytes) -> Result<Bytes, Reject> {
        if key::namespace_of(internal) == self.0 {
            return Ok(internal.slice(key::NAMESPACE_PREFIX_BYTES..));
        }
        let (key, namespace) = (key::display(internal), self.0);
        Err(Reject::invalid(format!("the key `{key}` is not in {namespace}; give one call the keys of one namespace")))
    }

    /// The part of an internal range that lies in the namespace, as a wire range.
    pub fn user_range(self, range: &KeyRange) -> Result<(Bytes, Bytes), Reject> {
        let whole = KeyRange::namespace(self.0);
        let cut = range.intersect(&whole);
        let end = if cut.end == whole.end { Bytes::new() } else { self.user_key(&cut.end)? };
        Ok((self.user_key(&cut.start)?, end))
    }
}

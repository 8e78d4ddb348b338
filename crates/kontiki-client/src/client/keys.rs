//! Converts between user keys and internal keys by adding or removing the namespace prefix.

use bytes::{Buf as _, Bytes, BytesMut};
use kontiki_types::{Error, NamespaceId, Row, key, limits};

/// Validates a user key and converts it to an internal key.
pub(super) fn internal(namespace: NamespaceId, user: &[u8]) -> Result<Bytes, Error> {
    limits::check_user_key(user)?;
    Ok(key::internal(namespace, user))
}

/// Replaces the namespace of an internal key. The key is copied only if its memory is shared.
pub(super) fn set_namespace(internal: &mut Bytes, namespace: NamespaceId) {
    let mut key = BytesMut::from(std::mem::take(internal));
    if let Some(prefix) = key.first_chunk_mut() {
        *prefix = namespace.0.to_be_bytes();
    }
    *internal = key.freeze();
}

/// Converts an internal key to a user key without copying. The upper bound of a namespace becomes
/// the empty key, which at the end of a user's range means "no upper bound".
pub(super) fn user(internal: &Bytes) -> Bytes {
    match key::split_internal(internal) {
        Some(_) => internal.slice(key::NAMESPACE_PREFIX_BYTES..),
        None => internal.clone(),
    }
}

pub(super) fn user_row(mut row: Row) -> Row {
    if key::split_internal(&row.key).is_some() {
        row.key.advance(key::NAMESPACE_PREFIX_BYTES);
    }
    row
}

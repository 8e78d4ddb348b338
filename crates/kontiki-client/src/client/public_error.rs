//! Converts the router's `CallError` to the public `Error` type.

use kontiki_types::{CallError, Error, Reject};

use super::keys::user;

/// Converts an error, replacing internal keys with user keys in its message and its typed cause.
pub(super) fn public(mut error: CallError) -> Error {
    match &mut error {
        CallError::Reject(Reject::ConditionFailed { key, .. }) => *key = user(key),
        CallError::Reject(Reject::CrossPartition { key_a, key_b, .. }) => {
            *key_a = user(key_a);
            *key_b = user(key_b);
        }
        _ => {}
    }
    error.into()
}

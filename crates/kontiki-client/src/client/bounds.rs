//! The user keys that a delete of many keys covers. In the returned ranges, an empty end is no
//! bound.
//!
//! An empty argument is refused, because a value that is missing by mistake would otherwise widen
//! the delete. The error is the reason to report.

use bytes::Bytes;
use kontiki_types::{KeyRange, key};

use super::key::copied;

const EMPTY_START: &str = "the start of the range to delete is empty; give a key (the smallest is \
                           \"\\0\"), or call `delete_all`";
const EMPTY_END: &str = "the end of the range to delete is empty; give a key, or call \
                         `delete_from` to delete all later keys";
const EMPTY_PREFIX: &str =
    "the prefix to delete is empty; give 1 byte or more, or call `delete_all`";

pub(super) fn range(start: &[u8], end: &[u8]) -> Result<KeyRange, &'static str> {
    let range = from(start)?;
    if end.is_empty() { Err(EMPTY_END) } else { Ok(KeyRange { end: copied(end), ..range }) }
}

pub(super) fn from(start: &[u8]) -> Result<KeyRange, &'static str> {
    if start.is_empty() {
        Err(EMPTY_START)
    } else {
        Ok(KeyRange { start: copied(start), end: Bytes::new() })
    }
}

pub(super) fn prefix(prefix: &[u8]) -> Result<KeyRange, &'static str> {
    if prefix.is_empty() {
        Err(EMPTY_PREFIX)
    } else {
        Ok(KeyRange { end: key::prefix_end(prefix), start: copied(prefix) })
    }
}

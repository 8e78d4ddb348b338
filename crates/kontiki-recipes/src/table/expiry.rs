//! When a row or an index entry expires after a put.

use std::time::Duration;

use bytes::Bytes;
use kontiki_client::{Transaction, WriteBatch};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expiry {
    Never,
    After(Duration),
    Unchanged,
}

impl Expiry {
    pub(super) fn put(self, batch: WriteBatch, key: Bytes, value: Bytes) -> WriteBatch {
        match self {
            Self::Never => batch.put(key, value),
            Self::After(ttl) => batch.put_for(ttl, key, value),
            Self::Unchanged => batch.put_keeping_ttl(key, value),
        }
    }

    pub(super) fn put_in(self, tx: &mut Transaction, key: Bytes, value: Bytes) {
        if self == Self::Never {
            tx.put(key, value)
        } else {
            tx.also(self.put(WriteBatch::new(), key, value))
        }
    }
}

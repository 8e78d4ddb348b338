//! The content of a versioned table's schema record, which says who may write, and which indexes
//! are complete.

use std::collections::BTreeMap;

use kontiki_types::{Row, Version};
use serde::{Deserialize, Serialize};

/// What is known about stale index entries. It is stored as white space after the record's JSON,
/// because Kontiki 0.1.14 reads and removes it there, and rejects a record with another field.
///
/// **Invariant:** a write that may leave a stale entry removes the mark.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Mark {
    #[default]
    None,
    /// No write has left a stale entry since an upgrade began, which deletes all older ones.
    Watched,
    /// The finished indexes have no stale entries, so a count needs no rows.
    Exact,
}

impl Mark {
    pub(super) fn of(record: &Row) -> Self {
        match record.value.last() {
            Some(b' ') => Self::Watched,
            Some(b'\t') => Self::Exact,
            _ => Self::None,
        }
    }
}

/// The content of `NAME/.schema`. A field that a later release adds may restrict writers, so it
/// must not be ignored.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Schema {
    /// The lowest version that may write. It is 0 until the first upgrade starts.
    pub(super) min_version: u32,
    /// The version whose indexes are listed: that of the last upgrade, or else the lowest that has
    /// written. It is 0 if the table had rows before it had a record.
    pub(super) version: u32,
    pub(super) indexes: BTreeMap<String, Listed>,
    /// The CRC-32 of the key of a row whose writers must pause, because they keep an upgrade from
    /// committing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) contended: Option<u32>,
    /// Whether index entries may have TTLs. It is never cleared.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) expiring: bool,
    #[serde(skip)]
    pub(super) mark: Mark,
}

/// An index that all writers maintain.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Listed {
    pub(super) unique: bool,
    pub(super) finished: bool,
}

impl Schema {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = serde_json::to_vec(self).expect("JSON can hold every schema");
        match self.mark {
            _ if self.expiring || self.indexes.is_empty() => {}
            Mark::None => {}
            Mark::Watched => value.push(b' '),
            Mark::Exact => value.push(b'\t'),
        }
        value
    }
}

/// The terms on which a handle may write.
#[derive(Default)]
pub(super) struct Admitted {
    /// The record as it must be after a put by this handle.
    pub(super) schema: Schema,
    /// Whether that differs from the stored record.
    pub(super) is_changed: bool,
    /// The stored record. A table that only plain handles have written has none.
    pub(super) record: Option<Row>,
    /// The unique indexes whose stored entries another function has computed.
    pub(super) foreign: Vec<String>,
}

impl Admitted {
    /// Returns the row version of the stored record.
    pub(super) fn version(&self) -> Version {
        self.record.as_ref().map_or(Version::ZERO, |row| row.version)
    }
}

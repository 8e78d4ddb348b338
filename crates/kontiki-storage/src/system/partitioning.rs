//! The system keys of splits and merges.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki_types::key::NAMESPACE_PREFIX_BYTES;
use kontiki_types::partitioning::{BoundaryReason, PartitionSettings};
use kontiki_types::{Condition, Fault, Op, PartitionId, encoding};

use super::{decode, named, prefixed, put, rows, value};
use crate::machine::MachineReader;

const NEXT: &[u8] = b"next-partition";
const SETTINGS: &[u8] = b"partitioning";
const SPLIT_KEY: &[u8] = b"cut/";
const REASON: &[u8] = b"reason/";
const MERGE_UNKNOWN: &[u8] = b"merge-unknown";

/// What the system partition holds about splits and merges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partitioning {
    /// The id for the child of the next split. `None` before the first split.
    pub next: Option<PartitionId>,
    /// The settings for splits and merges. `None` in a cluster that was created below cluster level
    /// 13 and has not changed them.
    pub settings: Option<PartitionSettings>,
    /// The split keys that users have requested, as internal keys. Automatic merges do not cross
    /// them.
    pub cuts: BTreeSet<Bytes>,
}

impl Partitioning {
    /// Reads all fields at one version.
    pub fn read(reader: &MachineReader) -> Result<Self, Fault> {
        let at = reader.clock();
        let split_keys = rows(reader, prefixed(SPLIT_KEY), at)?
            .into_iter()
            .map(|row| row.key.slice(NAMESPACE_PREFIX_BYTES + SPLIT_KEY.len()..));
        Ok(Self {
            next: value(reader, named(NEXT), at)?,
            settings: value(reader, named(SETTINGS), at)?,
            cuts: split_keys.collect(),
        })
    }

    /// Returns a compare-and-swap that sets the partition id for the next split's child, if that id
    /// is unchanged since it was read.
    pub fn put_next(&self, next: PartitionId) -> (Condition<Bytes>, Op<Bytes>) {
        replace(
            named(NEXT),
            self.next.map(|known| encoding::encode(&known)),
            encoding::encode(&next),
        )
    }

    /// Returns a compare-and-swap that replaces the settings if they are unchanged since they were
    /// read.
    pub fn put_settings(&self, settings: &PartitionSettings) -> (Condition<Bytes>, Op<Bytes>) {
        replace(
            named(SETTINGS),
            self.settings.map(|known| encoding::encode(&known)),
            encoding::encode(settings),
        )
    }
}

/// Records a split key that a user has requested.
pub fn put_cut(at: &[u8]) -> Op<Bytes> {
    Op::Put { key: named(&[SPLIT_KEY, at].concat()), value: Bytes::new() }
}

/// Removes a split key that a user has requested.
pub fn delete_cut(at: &[u8]) -> Op<Bytes> {
    Op::Delete { key: named(&[SPLIT_KEY, at].concat()) }
}

/// Reads the reason for each split key that the cluster has chosen. After a merge removes a
/// boundary, its record may remain until the next split.
pub fn read_reasons(reader: &MachineReader) -> Result<BTreeMap<Bytes, BoundaryReason>, Fault> {
    let mut reasons = BTreeMap::new();
    for row in rows(reader, prefixed(REASON), reader.clock())? {
        reasons.insert(
            row.key.slice(NAMESPACE_PREFIX_BYTES + REASON.len()..),
            BoundaryReason::named(&decode::<String>(&row)?),
        );
    }
    Ok(reasons)
}

/// Records why the cluster splits at a key, or removes the record.
pub fn set_reason(at: &[u8], reason: Option<BoundaryReason>) -> Op<Bytes> {
    let key = named(&[REASON, at].concat());
    match reason {
        Some(reason) => put(key, &reason.name()),
        None => Op::Delete { key },
    }
}

/// Reads whether an operator has allowed merges across partition boundaries of unknown origin. Such
/// boundaries are then treated like those that the cluster has chosen itself.
pub fn read_merges_unknown(reader: &MachineReader) -> Result<bool, Fault> {
    Ok(value(reader, named(MERGE_UNKNOWN), reader.clock())?.unwrap_or(false))
}

/// Records that merges may cross partition boundaries of unknown origin.
pub fn put_merges_unknown() -> Op<Bytes> {
    put(named(MERGE_UNKNOWN), &true)
}

fn replace(key: Bytes, known: Option<Vec<u8>>, value: Vec<u8>) -> (Condition<Bytes>, Op<Bytes>) {
    let is_known = match known {
        Some(known) => Condition::ValueIs { key: key.clone(), value: known.into() },
        None => Condition::Absent { key: key.clone() },
    };
    (is_known, Op::Put { key, value: value.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_of_a_reason_keeps_its_bytes() {
        let Op::Put { key, value } = set_reason(b"\0\0\0\x01m", Some(BoundaryReason::Size)) else {
            panic!("not a put")
        };
        assert_eq!(&key[..], b"\0\0\0\0reason/\0\0\0\x01m");
        assert_eq!(&value[..], b"\x01\x04size");
    }

    #[test]
    fn the_permission_to_merge_keeps_its_bytes() {
        let Op::Put { key, value } = put_merges_unknown() else { panic!("not a put") };
        assert_eq!((&key[..], &value[..]), (&b"\0\0\0\0merge-unknown"[..], &b"\x01\x01"[..]));
    }
}

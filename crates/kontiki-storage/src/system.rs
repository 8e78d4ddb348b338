//! The keys of the system partition. The partition map and the nodes are ordinary keys in namespace
//! 0, so they are replicated, versioned and read like any others. This file defines their names and
//! encodings. The server writes them.
//!
//! ```text
//!   cluster        the cluster's identity; absent until the cluster is created
//!   map/<id be>    one descriptor
//!   node/<id be>   one node
//!   level          the cluster level; if absent, the first level
//!   access         the access rules without the users; if absent, no authentication
//!   user/<name>    one user
//!   audit          the number of the last audit row
//!   audit/<n be>   one audit row
//!   next-partition the id of the next split's child; if absent, one above the highest
//!   partitioning   the settings for splits and merges; if absent, the defaults
//!   cut/<key>      a split key that a user has requested, as an internal key; the value is empty
//!   reason/<key>   why the cluster has split at this internal key, as the name of a
//!                  `BoundaryReason`
//!   merge-unknown  `true` once an operator has allowed merges across boundaries that have neither
//!                  key
//!   replicas/<id be>    the replication factor of a namespace that has its own
//!   readmitted/<id be>  a former member at whose address a node may return; the value is empty
//!   namespace           the id of the next namespace
//!   namespace/<id be>   one namespace
//!   former-names        the freed names, with the namespaces that last had them, oldest first
//!   former-pinned-names the former names of pinned namespaces, oldest first
//!   logins              whether etcd's authentication is enabled, and the key of its tokens
//!   logins/user/<name>  the password and the roles of one user
//!   logins/role/<name>  the permissions of one role
//! ```

pub mod access;
pub mod membership;
pub mod partitioning;

use bytes::Bytes;
use kontiki_types::key::{self, KeyRange};
use kontiki_types::limits::{SCAN_PAGE_BYTES_MAX, SCAN_ROWS_MAX};
use kontiki_types::read::{ReadData, Scan};
use kontiki_types::{
    CallError, Descriptor, Fault, Level, NamespaceId, NodeId, NodeInfo, Op, PartitionId,
    PartitionMap, Read, ReadReply, Row, Version, encoding,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::machine::MachineReader;

const CLUSTER: &[u8] = b"cluster";
const MAP: &[u8] = b"map/";
const NODE: &[u8] = b"node/";
const LEVEL: &[u8] = b"level";

/// The key that exists once the cluster has been created.
pub fn cluster_key() -> Bytes {
    named(CLUSTER)
}

/// The key of a partition's descriptor in the partition map.
pub fn map_key(partition: PartitionId) -> Bytes {
    numbered(MAP, partition.0)
}

/// The key of a node's record.
pub fn node_key(node: NodeId) -> Bytes {
    numbered(NODE, node.0)
}

/// The key of the cluster level (the cluster's feature version).
pub fn level_key() -> Bytes {
    named(LEVEL)
}

fn named(name: &[u8]) -> Bytes {
    key::internal(NamespaceId::SYSTEM, name)
}

fn numbered(prefix: &[u8], number: u64) -> Bytes {
    named(&[prefix, &number.to_be_bytes()].concat())
}

fn prefixed(prefix: &[u8]) -> KeyRange {
    let start = named(prefix);
    let end = key::prefix_end(&start);
    KeyRange::new(start, end)
}

/// Encodes a descriptor as the value of its key in the partition map.
pub fn encode_descriptor(descriptor: &Descriptor) -> Bytes {
    encoding::encode(descriptor).into()
}

/// Encodes a node's record.
pub fn encode_node(node: &NodeInfo) -> Bytes {
    encoding::encode(node).into()
}

/// Encodes the cluster level as the value of its key.
pub fn encode_level(level: Level) -> Bytes {
    encoding::encode(&level).into()
}

/// Returns the operation that stores an encoded value.
fn put(key: Bytes, value: &impl Serialize) -> Op<Bytes> {
    Op::Put { key, value: encoding::encode(value).into() }
}

fn decode<T: DeserializeOwned>(row: &Row) -> Result<T, Fault> {
    encoding::decode(&row.value).map_err(|error| corrupt(row, error))
}

fn corrupt(row: &Row, detail: impl ToString) -> Fault {
    Fault::corrupt(format!("system key `{}`", key::display(&row.key)), detail.to_string())
}

/// Reads the partition map, the nodes and the cluster level from a replica of the system partition,
/// all at one version. The map is empty before the cluster is created.
pub fn read_map(reader: &MachineReader) -> Result<PartitionMap, Fault> {
    let at = reader.clock();
    let partitions =
        rows(reader, prefixed(MAP), at)?.iter().map(decode).collect::<Result<_, _>>()?;
    let nodes = rows(reader, prefixed(NODE), at)?.iter().map(decode).collect::<Result<_, _>>()?;
    Ok(PartitionMap {
        level: value(reader, level_key(), at)?.unwrap_or(Level::FIRST),
        ..PartitionMap::new(partitions, nodes)
    })
}

/// The value of one key at a version.
fn value<T: DeserializeOwned>(
    reader: &MachineReader,
    key: Bytes,
    at: Version,
) -> Result<Option<T>, Fault> {
    let read = Read::Get { keys: vec![key] };
    let ReadData::Values(values) = reader.read(&read, Some(at)).map_err(fault)?.data else {
        return Err(Fault::Invariant("a get was not answered with values".to_owned()));
    };
    values.iter().flatten().next().map(decode).transpose()
}

/// All rows of a range at a version.
fn rows(reader: &MachineReader, mut range: KeyRange, at: Version) -> Result<Vec<Row>, Fault> {
    let mut all = Vec::new();
    loop {
        let scan = Scan {
            range,
            reverse: false,
            keys_only: false,
            rows_max: SCAN_ROWS_MAX,
            bytes_max: SCAN_PAGE_BYTES_MAX,
        };
        let end = scan.range.end.clone();
        let ReadReply { data, .. } = reader.read(&Read::Scan(scan), Some(at)).map_err(fault)?;
        let ReadData::Page { rows, resume } = data else {
            return Err(Fault::Invariant("a scan was not answered with a page".to_owned()));
        };
        all.extend(rows);
        match resume {
            Some(start) => range = KeyRange { start, end },
            None => return Ok(all),
        }
    }
}

/// Converts a read error to a fault. A read of system keys at the replica's own clock is not
/// expected to fail, so even a transient error, such as one during a snapshot installation, becomes
/// `Fault::Invariant`.
fn fault(error: CallError) -> Fault {
    match error {
        CallError::Fault(fault) => fault,
        other => {
            Fault::Invariant(format!("the system partition refused to read its own keys: {other}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_keys() {
        assert_eq!(hex::encode(cluster_key()), "00000000636c7573746572");
        assert_eq!(hex::encode(map_key(PartitionId(2))), "000000006d61702f0000000000000002");
        assert_eq!(hex::encode(node_key(NodeId(3))), "000000006e6f64652f0000000000000003");
        assert_eq!(
            (hex::encode(level_key()), hex::encode(encode_level(Level(2)))),
            ("000000006c6576656c".into(), "0102".into())
        );
        assert!(
            prefixed(MAP).contains(&map_key(PartitionId(u64::MAX)))
                && !prefixed(MAP).contains(&node_key(NodeId(0)))
        );
        assert!(
            prefixed(NODE).contains(&node_key(NodeId(u64::MAX)))
                && !prefixed(NODE).contains(&cluster_key())
        );
    }
}

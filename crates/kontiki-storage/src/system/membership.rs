//! The system keys that store the namespaces' replication factors, and the former members at whose
//! addresses a node may rejoin.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki_types::{ClusterId, Fault, NamespaceId, NodeId, Op, Row};

use super::{cluster_key, corrupt, decode, numbered, prefixed, put, rows, value};
use crate::machine::MachineReader;

const REPLICAS: &[u8] = b"replicas/";
const READMITTED: &[u8] = b"readmitted/";

/// Reads the cluster's replication factor, which follows its id and name in their record.
pub fn read_cluster_replicas(reader: &MachineReader) -> Result<Option<u32>, Fault> {
    Ok(value::<(ClusterId, String, u32)>(reader, cluster_key(), reader.clock())?
        .map(|(_, _, replicas)| replicas))
}

/// Reads the replication factors of the namespaces that have their own.
pub fn read_namespace_replicas(
    reader: &MachineReader,
) -> Result<BTreeMap<NamespaceId, u32>, Fault> {
    rows(reader, prefixed(REPLICAS), reader.clock())?
        .iter()
        .map(|row| Ok((NamespaceId(number(row)?), decode(row)?)))
        .collect()
}

/// Returns the operation that sets a namespace's replication factor. With `None`, the namespace
/// inherits the cluster's factor.
pub fn set_namespace_replicas(id: NamespaceId, replicas: Option<u32>) -> Op<Bytes> {
    let key = numbered(REPLICAS, id.0.into());
    match replicas {
        Some(replicas) => put(key, &replicas),
        None => Op::Delete { key },
    }
}

/// Reads the former members that an operator has readmitted, and at whose addresses no node has
/// joined since.
pub fn read_readmitted(reader: &MachineReader) -> Result<BTreeSet<NodeId>, Fault> {
    rows(reader, prefixed(READMITTED), reader.clock())?
        .iter()
        .map(|row| number(row).map(NodeId))
        .collect()
}

/// Records the readmission of a former member, or deletes the record.
pub fn set_readmitted(node: NodeId, is_readmitted: bool) -> Op<Bytes> {
    let key = numbered(READMITTED, node.0);
    if is_readmitted { Op::Put { key, value: Bytes::new() } } else { Op::Delete { key } }
}

/// Returns the number at the end of a row's key.
fn number<T: TryFrom<u64>>(row: &Row) -> Result<T, Fault> {
    let number =
        row.key.last_chunk::<8>().and_then(|last| T::try_from(u64::from_be_bytes(*last)).ok());
    number.ok_or_else(|| corrupt(row, "it ends with no valid id"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_records_keep_their_bytes() {
        let Op::Put { key, value } = set_namespace_replicas(NamespaceId(2), Some(5)) else {
            panic!("not a put")
        };
        assert_eq!(
            (&key[..], &value[..]),
            (&b"\0\0\0\0replicas/\0\0\0\0\0\0\0\x02"[..], &b"\x01\x05"[..])
        );
        let Op::Put { key, value } = set_readmitted(NodeId(4), true) else { panic!("not a put") };
        assert_eq!(
            (&key[..], &value[..]),
            (&b"\0\0\0\0readmitted/\0\0\0\0\0\0\0\x04"[..], &b""[..])
        );
    }
}

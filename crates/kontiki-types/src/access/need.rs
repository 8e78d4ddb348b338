//! The permissions that calls require.

use bytes::Bytes;

use super::change::AccessChange;
use crate::{KeyRange, PartitionId, Read, Write};

/// The permission that a call requires.
#[derive(Clone, Copy, Debug)]
pub enum Need<'a> {
    /// The caller must be a known user or node.
    Known,
    /// Permission to read the partition map. A removed node has it too, because that is how it
    /// learns of its removal.
    Map,
    /// The caller must be a node.
    Node,
    /// Permission to read the status of nodes.
    Observe,
    /// Permission to administer the cluster.
    Admin,
    /// Permission to make the given change to the access rules.
    Change(&'a AccessChange),
    /// Permission to use a partition's sessions or its clock. Read or write access to any key is
    /// enough for a user partition.
    Partition(PartitionId),
    /// Permission to run the given read on the given partition.
    Read(PartitionId, &'a Read),
    /// Permission for every operation and condition of the given write.
    Write(&'a Write<Bytes>),
    /// Write access to every key in the range.
    WriteRange(&'a KeyRange),
    /// Any right in a namespace that overlaps the range.
    Within(&'a KeyRange),
    /// Write access to at least one key of a namespace that overlaps the range.
    WriteWithin(&'a KeyRange),
}

//! The boundaries of namespaces in splits and merges. Only pinned (etcd-compatible) namespaces get
//! their own partitions, and those whose replication factor differs from their neighbours' (see
//! `splits`). All others are split and merged like any other keys, because quotas and fair sharing
//! are enforced when a request is admitted, and need no separate Raft group.

use std::collections::BTreeSet;

use bytes::Bytes;
use kontiki_types::namespace::Namespaces;
use kontiki_types::{KeyRange, NamespaceId, key};

/// Returns the boundaries that automatic merges keep unless their origin is known. These are the
/// manual split keys (`split_keys`) in namespaces that still exist, and all namespace boundaries.
pub fn kept_bounds(table: &Namespaces, split_keys: &BTreeSet<Bytes>) -> BTreeSet<Bytes> {
    let own =
        table.all().filter(|_| table.is_used()).flat_map(|namespace| boundaries_of(namespace.id));
    own.chain(
        split_keys.iter().filter(|split_key| !table.is_gone(key::namespace_of(split_key))).cloned(),
    )
    .collect()
}

/// Moves the split key of an oversized partition to the start of the key's namespace, if the
/// partition starts before that namespace.
pub fn between_namespaces(at: Bytes, partition: &KeyRange) -> Bytes {
    let start = key::internal(key::namespace_of(&at), b"");
    if start > partition.start { start } else { at }
}

fn boundaries_of(id: NamespaceId) -> [Bytes; 2] {
    let KeyRange { start, end } = KeyRange::namespace(id);
    [start, end]
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_cut_by_hand_goes_with_its_namespace() {
        let [kept, gone] = [1, 2].map(|id| key::internal(NamespaceId(id), b"m"));
        let bounds =
            kept_bounds(&Namespaces::of(NamespaceId(3), []), &[kept.clone(), gone.clone()].into());
        assert!(bounds.contains(&kept) && !bounds.contains(&gone));
    }

    #[test]
    fn a_shared_partition_is_halved_between_namespaces() {
        let shared = KeyRange::new(key::internal(NamespaceId(2), b""), "");
        let at = |id, user| key::internal(NamespaceId(id), user);
        assert_eq!(between_namespaces(at(3, b"m"), &shared), at(3, b""));
        assert_eq!(between_namespaces(at(2, b"m"), &shared), at(2, b"m"));
    }
}

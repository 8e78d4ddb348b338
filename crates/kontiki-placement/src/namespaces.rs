//! Decides which namespaces get their own partitions. From `Level::FEW_PARTITIONS` on, these are only pinned (etcd-compatible)
//! namespaces, and namespaces whose replication factor differs from their neighbours' (see `splits`). All others are split and
//! merged like any other keys, because quotas and fair sharing are enforced when a request is admitted, and need no separate Raft
//! group.
//!
//! Below that level, only small namespaces share a partition. Eventually, a partition holds either several whole namespaces or a
//! part of one namespace.

use std::collections::BTreeSet;

use bytes::Bytes;
use kontiki_types::namespace::{Namespaces, Usage, Usages};
use kontiki_types::partitioning::{PartitionSettings, SplitLimit};
use kontiki_types::{KeyRange, Level, NamespaceId, PartitionMap, key};

use crate::limits::AUTOMATIC_PARTITIONS_MAX;

/// The size at which a namespace stops sharing a partition.
const LARGE_BYTES: u64 = 64 * 1024 * 1024;
/// The load at which a namespace stops sharing a partition, in us of CPU time per second. It is a twentieth of a core.
const BUSY_US: u64 = 50_000;

/// Returns whether this load, if sustained, justifies giving the namespace its own partition.
pub fn is_busy(usage: &Usage) -> bool {
    usage.load_us >= BUSY_US
}

/// Returns the next namespace boundary to split at. A namespace needs its own partition if it is large, stays busy or already
/// contains a split. The result is the first boundary between such a namespace and other namespaces in the same partition.
pub fn next_cut(
    map: &PartitionMap,
    table: &Namespaces,
    settings: &PartitionSettings,
    usages: &Usages,
    stays_busy: impl Fn(NamespaceId) -> bool,
) -> Option<Bytes> {
    if map.level >= Level::FEW_PARTITIONS || map.partitions.len() >= AUTOMATIC_PARTITIONS_MAX {
        return None;
    }

    let starts = map.partitions.iter().filter_map(|partition| key::split_internal(&partition.range.start));
    let split_inside: BTreeSet<_> = starts.filter(|(_, user)| !user.is_empty()).map(|(id, _)| id).collect();
    let stands_alone = |id: &NamespaceId| {
        let is_large = settings.split_size != SplitLimit::Off && usages.get(id).is_some_and(|usage| usage.bytes >= LARGE_BYTES);
        is_large || split_inside.contains(id) || (settings.split_load != SplitLimit::Off && stays_busy(*id))
    };

    let is_shared = |bound: &Bytes| {
        map.lookup(bound).is_some_and(|around| {
            let sides = [(&around.range.start, bound), (bound, &around.range.end)];
            let holds_one = |keys: KeyRange| !keys.is_empty() && table.within(&keys).next().is_some();
            sides.into_iter().all(|(start, end)| holds_one(KeyRange::new(start.clone(), end.clone())))
        })
    };
    table.all().map(|namespace| namespace.id).filter(stands_alone).flat_map(boundaries_of).find(is_shared)
}

/// Returns the boundaries that automatic merges must keep below `Level::FEW_PARTITIONS`. These are the manual split keys
/// (`split_keys`) in namespaces that still exist, and all namespace boundaries, where [`next_cut`] might otherwise split again.
pub fn kept_bounds(table: &Namespaces, split_keys: &BTreeSet<Bytes>) -> BTreeSet<Bytes> {
    let own = table.all().filter(|_| table.is_used()).flat_map(|namespace| boundaries_of(namespace.id));
    own.chain(split_keys.iter().filter(|split_key| !table.is_gone(key::namespace_of(split_key))).cloned()).collect()
}

/// Moves the split key of an oversized partition to the start of the key's namespace, if the partition starts before that
/// namespace.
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
    use kontiki_types::namespace::Namespace;
    use kontiki_types::{Descriptor, NodeId, PartitionId};

    use super::*;

    /// Returns the ids of the namespaces at whose starts the cluster ends up split. The cluster has namespaces 1 to 6 except 4,
    /// and initially has one split within the namespace `inside`.
    fn split_keys(inside: Option<u32>, large: u32, busy: u32, settings: PartitionSettings) -> Vec<u32> {
        let table = Namespaces::of(NamespaceId(7), [2, 3, 5, 6].map(|id| Namespace::new(NamespaceId(id), id.to_string())));
        let mut usages = Usages::new();
        usages.entry(NamespaceId(large)).or_default().bytes = LARGE_BYTES;
        let mut starts = BTreeSet::from([Bytes::new(), key::internal(NamespaceId::DEFAULT, b"")]);
        starts.extend(inside.map(|id| key::internal(NamespaceId(id), b"m")));
        let mut made = Vec::new();
        loop {
            let ends = starts.iter().skip(1).cloned().chain([Bytes::new()]);
            let one = |(id, (start, end))| Descriptor::new(PartitionId(id), KeyRange::new(start, end), &[NodeId(1)]);
            let map = PartitionMap::new((1..).zip(starts.iter().cloned().zip(ends)).map(one).collect(), Vec::new());
            let Some(at) = next_cut(&map, &table, &settings, &usages, |id| id.0 == busy) else { return made };
            assert!(kept_bounds(&table, &BTreeSet::new()).contains(&at) && starts.insert(at.clone()), "{at:?}");
            made.push(key::namespace_of(&at).0);
        }
    }

    #[test]
    fn a_namespace_is_cut_off_where_it_has_neighbours() {
        let on = PartitionSettings::default();
        assert_eq!(split_keys(None, 0, 0, on), [0; 0]);
        assert_eq!(split_keys(Some(1), 0, 0, on), [2]);
        assert_eq!(split_keys(None, 3, 0, on), [3, 4]);
        assert_eq!(split_keys(None, 3, 5, on), [3, 4, 6]);
        assert_eq!(split_keys(None, 0, 6, on), [6]);
        let mut off = on;
        off.split_size = SplitLimit::Off;
        off.split_load = SplitLimit::Off;
        assert_eq!(split_keys(Some(2), 3, 5, off), [2, 3]);
    }

    #[test]
    fn a_cut_by_hand_goes_with_its_namespace() {
        let [kept, gone] = [1, 2].map(|id| key::internal(NamespaceId(id), b"m"));
        let bounds = kept_bounds(&Namespaces::of(NamespaceId(3), []), &[kept.clone(), gone.clone()].into());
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

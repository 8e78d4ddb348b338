//! Copies the partitions' current descriptors into the map.
//!
//! **Invariant:** after every write, the map covers the key space without gaps or overlaps. The two
//! halves of a split enter the map in the same write.

use std::collections::BTreeMap;

use futures::future::join_all;
use kontiki_raft::Group;
use kontiki_storage::system;
use kontiki_types::{CallError, Condition, Descriptor, Op, PartitionId, PartitionMap};

use crate::cluster::system::system_write::{descriptor_is, put_descriptor, write_if};
use crate::state::SystemPartition;

/// Descriptors that enter the map in one write, and those that leave it.
#[derive(Debug, PartialEq, Eq)]
struct Update<'a> {
    old: Vec<&'a Descriptor>,
    new: Vec<&'a Descriptor>,
}

/// Writes the reported descriptors that are newer than the map. Returns `false` if a concurrent
/// write won.
pub(crate) async fn copy(
    cache: &SystemPartition,
    system: &Group,
    reported: &[&Descriptor],
) -> Result<bool, CallError> {
    let map = cache.read(system).await?.map;
    let updates = updates(&map, reported.iter().copied());
    let mut writes = Vec::new();
    for Update { old, new } in updates {
        let has = |all: &[&Descriptor], id| all.iter().any(|descriptor| descriptor.id == id);
        let mut conditions: Vec<_> = old.iter().copied().map(descriptor_is).collect();
        let children = new.iter().filter(|child| !has(&old, child.id));
        conditions
            .extend(children.map(|child| Condition::Absent { key: system::map_key(child.id) }));
        let mut ops: Vec<_> = new.iter().copied().map(put_descriptor).collect();
        ops.extend(
            old.iter()
                .filter(|gone| !has(&new, gone.id))
                .map(|gone| Op::Delete { key: system::map_key(gone.id) }),
        );
        writes.push(write_if(system, conditions, ops));
    }
    // Each write is conditional on all that it replaces, so their order does not matter. Concurrent
    // writes share log entries, after each of which the replicas read the whole map again.
    join_all(writes)
        .await
        .into_iter()
        .try_fold(true, |all_written, written| Ok(written? && all_written))
}

fn updates<'a, 'r: 'a>(
    map: &'a PartitionMap,
    reported: impl Iterator<Item = &'r Descriptor>,
) -> Vec<Update<'a>> {
    let mut news: BTreeMap<PartitionId, &Descriptor> = BTreeMap::new();
    for descriptor in reported.filter(|descriptor| map.is_news(descriptor)) {
        let newest = news.entry(descriptor.id).or_insert(descriptor);
        if newest.epoch < descriptor.epoch {
            *newest = descriptor;
        }
    }
    let update = |own: &'a Descriptor| {
        let known = map.get(own.id)?;
        let is_child = |other: &&Descriptor| {
            map.get(other.id).is_none() && known.range.contains_range(&other.range)
        };
        let mut new: Vec<_> = news.values().copied().filter(is_child).chain([own]).collect();
        new.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        let is_replaced =
            |other: &&Descriptor| other.id == own.id || other.range.overlaps(&own.range);
        let old: Vec<_> = map.partitions.iter().filter(is_replaced).collect();
        let ends =
            |all: &[&'a Descriptor]| Some((&all.first()?.range.start, &all.last()?.range.end));
        let is_whole = new.windows(2).all(|pair| pair[0].range.end == pair[1].range.start)
            && ends(&old) == ends(&new);
        is_whole.then_some(Update { old, new })
    };
    news.values().copied().filter_map(update).collect()
}

#[cfg(test)]
mod tests {
    use kontiki_types::partition::initial_partitions;
    use kontiki_types::reshape::{Split, merged};
    use kontiki_types::{NamespaceId, NodeId, key};

    use super::*;

    #[test]
    fn a_parent_comes_only_with_its_child_and_a_merge_takes_the_right_one_out() {
        let mut map = PartitionMap::new(initial_partitions(&[], &[NodeId(1)]), vec![]);
        let whole = map.partitions[1].clone();
        let at = key::internal(NamespaceId::DEFAULT, b"m");
        let split = Split {
            epoch: whole.epoch,
            at,
            child_is_left: true,
            child: PartitionId(3),
            first: NodeId(1),
        };
        let (parent, child) = split.halves(&whole).unwrap();
        assert_eq!(updates(&map, [&parent, &whole].into_iter()), []);
        assert_eq!(updates(&map, [&child, &whole].into_iter()), []);
        assert_eq!(
            updates(&map, [&parent, &child].into_iter()),
            [Update { old: vec![&whole], new: vec![&child, &parent] }]
        );
        map.learn(&[parent.clone(), child.clone()]);
        let joint = merged(&child, &parent);
        assert_eq!(
            updates(&map, [&whole, &parent, &joint].into_iter()),
            [Update { old: vec![&child, &parent], new: vec![&joint] }]
        );
        map.learn(std::slice::from_ref(&joint));
        assert_eq!(updates(&map, [&whole, &parent, &child].into_iter()), []);
    }
}

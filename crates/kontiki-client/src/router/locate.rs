//! Finds the partition of a request in the map.

use kontiki_types::{PartitionId, PartitionMap, Reject};

use super::Location;

pub(super) fn locate_key(map: &PartitionMap, key: &[u8]) -> Location<()> {
    match map.index_of(key) {
        Some(at) => Location::At(at, ()),
        None => Location::Nowhere,
    }
}

pub(super) fn locate_partition(map: &PartitionMap, partition: PartitionId) -> Location<()> {
    match map.partitions.iter().position(|descriptor| descriptor.id == partition) {
        Some(at) => Location::At(at, ()),
        None if map.partitions.is_empty() => Location::Nowhere,
        None => Location::Across(Reject::invalid(format!(
            "partition {partition} is not on the map; `partitions` lists those that are"
        ))),
    }
}

//! Finds the partition of a request in the map.

use kontiki_types::{PartitionId, PartitionMap, Reject};

use super::Location;

/// Returns the rejection of a request that was divided by an outdated map.
pub(crate) fn moved(partition: PartitionId) -> Reject {
    Reject::StaleEpoch { partition, descriptors: Vec::new() }
}

pub(super) fn locate_key(map: &PartitionMap, key: &[u8]) -> Location<()> {
    Location::of(map.index_of(key), ())
}

pub(super) fn locate_partition<R>(
    map: &PartitionMap,
    partition: PartitionId,
    asked: R,
) -> Location<R> {
    match map.partitions.iter().position(|descriptor| descriptor.id == partition) {
        Some(at) => Location::At(at, asked),
        None if map.partitions.is_empty() => Location::Nowhere,
        None => Location::Across(Reject::invalid(format!(
            "partition {partition} is not on the map; `partitions` lists those that are"
        ))),
    }
}

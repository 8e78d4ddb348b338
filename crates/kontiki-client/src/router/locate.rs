//! Finds the partition of a request in the map.

use kontiki_types::command::Route;
use kontiki_types::{Descriptor, PartitionId, PartitionMap, Reject};

use super::Location;

/// Why a request for a range waits for a newer map.
pub(super) const RANGE_UNKNOWN: &str = "the map has no partition for the range yet";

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

/// Locates a partition only while it has the range of `route`.
pub(super) fn locate_route(map: &PartitionMap, route: Route) -> Location<()> {
    let is_same = |known: &Descriptor| {
        known.id == route.partition && known.epoch.bounds == route.epoch.bounds
    };
    match map.partitions.iter().position(is_same) {
        Some(at) => Location::At(at, ()),
        None => Location::Across(moved(route.partition)),
    }
}

//! Replication factors. The cluster has one, and a namespace may have its own. All keys of a
//! partition have the same number of replicas, so the cluster splits partitions wherever the factor
//! changes from one namespace to the next.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::limits::REPLICAS_MAX;
use crate::{Descriptor, KeyRange, NamespaceId, PartitionId, Reject, key};

/// How many replicas the partitions of a cluster should have, provided that there are enough nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Replication {
    /// The cluster's replication factor.
    pub cluster: u32,
    /// The namespaces that have their own replication factor.
    pub namespaces: BTreeMap<NamespaceId, u32>,
}

impl Replication {
    /// Combines the cluster's factor with those of the namespaces.
    pub fn new(cluster: u32, namespaces: BTreeMap<NamespaceId, u32>) -> Self {
        Self { cluster, namespaces }
    }

    /// Sets the cluster's factor for a restore. Without `replicas`, it is the recorded one, which
    /// an older cluster may have given as an even number, and rounded down.
    pub fn restore_with(&mut self, replicas: Option<u32>) {
        self.cluster = replicas.unwrap_or(odd(self.cluster as usize) as u32);
    }

    /// Returns the replication factor of a namespace: its own, or else the cluster's.
    pub fn of_namespace(&self, id: NamespaceId) -> u32 {
        self.namespaces.get(&id).copied().unwrap_or(self.cluster)
    }

    /// Returns the replication factor of a partition, which is the highest that applies to any of
    /// its keys. All calls depend on the system partition, so it has the highest factor in the
    /// cluster.
    pub fn of_partition(&self, descriptor: &Descriptor) -> u32 {
        factor_of(self.cluster, &self.namespaces, descriptor)
    }

    /// Returns how many replicas a partition gets in a cluster of `nodes` nodes: its replication
    /// factor or, if there are too few nodes, the highest odd number that does not exceed `nodes`.
    pub fn possible(&self, descriptor: &Descriptor, nodes: usize) -> usize {
        odd(nodes.min(self.of_partition(descriptor) as usize))
    }

    /// Returns the internal keys at which the replication factor changes from one namespace to the
    /// next.
    pub fn bounds(&self) -> BTreeSet<Bytes> {
        bounds(self.cluster, &self.namespaces)
    }
}

/// Checks a new replication factor.
pub fn check_factor(replicas: u32) -> Result<(), Reject> {
    let why = match replicas {
        0 => "the number of replicas is 0; give 1, 3, 5 or 7".to_owned(),
        _ if replicas > REPLICAS_MAX => format!(
            "the number of replicas is {replicas}, the limit is {REPLICAS_MAX}; give 3 or 5"
        ),
        _ if replicas.is_multiple_of(2) => {
            let less = replicas - 1;
            let more = replicas + 1;
            format!(
                "the number of replicas is {replicas}, which tolerates no more failures than \
                 {less}; give {less} or {more}"
            )
        }
        _ => return Ok(()),
    };
    Err(Reject::invalid(why))
}

/// Rounds down to an odd number, because four voters tolerate no more failures than three. 0
/// stays 0.
pub fn odd(count: usize) -> usize {
    count.saturating_sub(1) | (count & 1)
}

/// Like [`Replication::of_partition`], for factors that are not stored in a `Replication`.
pub fn factor_of(
    cluster: u32,
    namespaces: &BTreeMap<NamespaceId, u32>,
    descriptor: &Descriptor,
) -> u32 {
    if namespaces.is_empty() || descriptor.id == PartitionId::SYSTEM {
        return namespaces.values().copied().fold(cluster, u32::max);
    }
    let KeyRange { start, end } = &descriptor.range;
    let first = key::namespace_of(start);
    let last = match key::split_internal(end) {
        Some((id, [])) => NamespaceId(id.0.saturating_sub(1)),
        Some((id, _)) => id,
        None => NamespaceId(u32::MAX),
    };
    let last = last.max(first);
    let own = || namespaces.range(first..=last).map(|(_, factor)| *factor);
    let all_have_their_own = own().count() as u64 > u64::from(last.0 - first.0);
    own().fold(if all_have_their_own { 0 } else { cluster }, u32::max)
}

/// Like [`Replication::bounds`], for factors that are not stored in a `Replication`.
pub fn bounds(cluster: u32, namespaces: &BTreeMap<NamespaceId, u32>) -> BTreeSet<Bytes> {
    let factor = |id: u32| namespaces.get(&NamespaceId(id)).copied().unwrap_or(cluster);
    let edges = namespaces.keys().flat_map(|id| [id.0, id.0.saturating_add(1)]);
    edges
        .filter(|id| factor(*id) != factor(id.saturating_sub(1)))
        .map(|id| key::internal(NamespaceId(id), b""))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(namespace: u32, user: &str) -> Bytes {
        key::internal(NamespaceId(namespace), user.as_bytes())
    }

    fn factors(cluster: u32, own: &[(u32, u32)]) -> Replication {
        Replication::new(
            cluster,
            own.iter().map(|(id, factor)| (NamespaceId(*id), *factor)).collect(),
        )
    }

    #[test]
    fn a_partition_has_the_highest_factor_of_its_keys() {
        let replication = factors(3, &[(2, 1), (3, 1), (5, 5)]);
        let of = |id, start, end| {
            replication.of_partition(&Descriptor::new(
                PartitionId(id),
                KeyRange::new(start, end),
                &[],
            ))
        };
        assert_eq!(of(2, at(2, ""), at(4, "")), 1);
        assert_eq!(of(2, at(2, "a"), at(2, "b")), 1);
        assert_eq!(of(2, at(2, ""), at(4, "a")), 3);
        assert_eq!(of(2, at(1, "z"), at(3, "")), 3);
        assert_eq!(of(2, at(4, ""), at(5, "")), 3);
        assert_eq!(of(2, at(4, ""), Bytes::new()), 5);
        assert_eq!(of(2, at(6, ""), Bytes::new()), 3);
        assert_eq!(of(1, Bytes::new(), at(1, "")), 5, "the system partition");
    }

    #[test]
    fn a_boundary_is_needed_only_where_the_factor_changes() {
        let bounds = factors(3, &[(2, 1), (3, 1), (5, 5), (7, 3)]).bounds();
        assert_eq!(Vec::from_iter(bounds), [2, 4, 5, 6].map(|id| at(id, "")));
    }

    #[test]
    fn a_refused_factor_is_told_with_a_remedy() {
        assert_eq!(
            Vec::from_iter((0..20).filter(|factor| check_factor(*factor).is_ok())),
            [1, 3, 5, 7]
        );
        let why = |factor| check_factor(factor).expect_err("refused").to_string();
        assert!(why(4).contains("is 4") && why(4).contains("give 3 or 5"), "{}", why(4));
        assert!(why(9).contains("is 9, the limit is 7"), "{}", why(9));
    }
}

//! The representation of a cluster's replication factors and split limits in a manifest.

use std::collections::BTreeMap;

use kontiki_types::NamespaceId;
use kontiki_types::partitioning::{PartitionSettings, SplitLimit};
use kontiki_types::replication::Replication;
use serde::{Deserialize, Serialize};

/// The settings that a restored cluster inherits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedSettings {
    replicas: u32,
    /// The replication factors of the namespaces that have their own, by id.
    namespace_replicas: BTreeMap<u32, u32>,
    split_size: SplitLimit,
    split_load: SplitLimit,
}

/// What a manifest without settings stands for.
impl Default for SavedSettings {
    fn default() -> Self {
        Self {
            replicas: 3,
            namespace_replicas: BTreeMap::new(),
            split_size: SplitLimit::Auto,
            split_load: SplitLimit::Auto,
        }
    }
}

impl SavedSettings {
    pub(crate) fn new(replication: &Replication, limits: PartitionSettings) -> Self {
        Self {
            replicas: replication.cluster,
            namespace_replicas: replication
                .namespaces
                .iter()
                .map(|(id, factor)| (id.0, *factor))
                .collect(),
            split_size: limits.split_size,
            split_load: limits.split_load,
        }
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg_attr(
    not(feature = "rocksdb"),
    expect(dead_code, reason = "only a new cluster gets the settings")
)]
impl SavedSettings {
    pub(crate) fn replication(&self) -> Replication {
        Replication::new(
            self.replicas,
            self.namespace_replicas
                .iter()
                .map(|(id, factor)| (NamespaceId(*id), *factor))
                .collect(),
        )
    }

    /// Returns the split limits, unless both are automatic. Merging is off, because a backup does
    /// not say why a boundary exists.
    pub(crate) fn split_limits(&self) -> Option<PartitionSettings> {
        let mut limits = PartitionSettings::default();
        limits.split_size = self.split_size;
        limits.split_load = self.split_load;
        Some(limits).filter(|limits| *limits != PartitionSettings::default())
    }
}

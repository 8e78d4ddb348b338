//! The background loops by which a node cooperates with the others: they create the cluster, follow the partition map, change
//! members, place replicas, and split and merge partitions.

pub(crate) mod access_change;
pub(crate) mod address_discovery;
pub(crate) mod announce;
pub(crate) mod audit;
pub(crate) mod belonging;
pub(crate) mod bootstrap;
pub(crate) mod changes;
pub(crate) mod checks;
pub(crate) mod disk_recovery;
pub(crate) mod disk_space;
pub(crate) mod failed_merges;
pub(crate) mod failure_detector;
pub(crate) mod founding;
pub(crate) mod given_up;
pub(crate) mod level;
pub(crate) mod map_sync;
pub(crate) mod measure;
pub(crate) mod membership;
pub(crate) mod namespaces;
pub(crate) mod ping;
pub(crate) mod placement;
pub(crate) mod readiness;
pub(crate) mod readmission;
pub(crate) mod reconcile;
pub(crate) mod replica;
pub(crate) mod replication;
pub(crate) mod reshape;
pub(crate) mod restored;
pub(crate) mod rivals;
pub(crate) mod rules;
pub(crate) mod slowness;
pub(crate) mod survey;
pub(crate) mod system_write;
pub(crate) mod unfit;

//! The content of the system partition, as read from this node's replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kontiki_storage::machine::MachineReader;
use kontiki_storage::system;
use kontiki_storage::system::membership::{read_namespace_replicas, read_readmitted};
use kontiki_storage::system::partitioning::{Partitioning, read_merges_unknown, read_reasons};
use kontiki_types::partitioning::BoundaryReason;
use kontiki_types::read::ReadData;
use kontiki_types::replication::{Replication, odd};
use kontiki_types::{Bytes, ClusterId, Fault, NodeId, PartitionMap, Read, encoding};
use serde::{Deserialize, Serialize};

/// What the key `cluster` of the system partition holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRecord {
    /// The cluster's id: the same as in every member's identity.
    pub id: ClusterId,
    /// The cluster's name.
    pub name: String,
    /// The cluster's replication factor: how many replicas a partition should have, as soon as there are nodes for them.
    pub replicas: u32,
}

/// The parts of the system partition that the node needs, as of one moment.
#[derive(Clone)]
pub(crate) struct Held {
    /// The map.
    pub map: Arc<PartitionMap>,
    /// The cluster's replication factor as it was configured, or 0 if there is no cluster yet.
    pub replicas: u32,
    /// The replication factors that are in effect, which are always odd numbers.
    pub replication: Arc<Replication>,
    /// The former members that an operator has readmitted.
    pub readmitted: Arc<BTreeSet<NodeId>>,
    /// The settings and state for splits and merges.
    pub partitioning: Arc<Partitioning>,
    /// For each split key, the reason why the cluster split there.
    pub reasons: Arc<BTreeMap<Bytes, BoundaryReason>>,
    /// Whether an operator has allowed automatic merges to treat split keys of unknown origin like split keys with a recorded
    /// reason.
    pub merges_unknown: bool,
}

impl Held {
    /// Reads these parts from a replica of the system partition. Blocking.
    pub(crate) fn read(system: &MachineReader) -> Result<Self, Fault> {
        let map = Arc::new(system::read_map(system)?);
        let partitioning = Arc::new(Partitioning::read(system)?);
        let reasons = Arc::new(read_reasons(system)?);
        let merges_unknown = read_merges_unknown(system)?;
        let replicas = cluster_record(system).map_or(0, |record| record.replicas);
        let replication = Arc::new(Replication::new(odd(replicas as usize) as u32, read_namespace_replicas(system)?));
        let readmitted = Arc::new(read_readmitted(system)?);
        Ok(Self { map, partitioning, reasons, merges_unknown, replicas, replication, readmitted })
    }
}

/// Reads the cluster's record from a replica of the system partition.
fn cluster_record(system: &MachineReader) -> Option<ClusterRecord> {
    let read = Read::Get { keys: vec![system::cluster_key()] };
    let ReadData::Values(rows) = system.read(&read, None).ok()?.data else { return None };
    encoding::decode(&rows.into_iter().next()??.value).ok()
}

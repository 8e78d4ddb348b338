//! What does this node's replica of the system partition hold? Its content is read once after each
//! write, and each read passes newer access rules on to `Access`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kontiki_raft::Group;
use kontiki_storage::machine::MachineReader;
use kontiki_storage::system;
use kontiki_storage::system::access::read_policy;
use kontiki_storage::system::membership::{read_namespace_replicas, read_readmitted};
use kontiki_storage::system::partitioning::{Partitioning, read_merges_unknown, read_reasons};
use kontiki_types::partitioning::BoundaryReason;
use kontiki_types::read::ReadData;
use kontiki_types::replication::{Replication, odd};
use kontiki_types::{
    Bytes, ClusterId, Fault, NodeId, PartitionId, PartitionMap, Read, Version, encoding,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::state::{Access, Disk, Replicas};

/// What the key `cluster` of the system partition holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterRecord {
    /// The cluster's id: the same as in every member's identity.
    pub id: ClusterId,
    pub name: String,
    /// The cluster's replication factor: how many replicas a partition should have, as soon as
    /// there are nodes for them.
    pub replicas: u32,
}

/// The parts of the system partition that the node needs, as of one moment.
#[derive(Clone)]
pub(crate) struct SystemState {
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
    /// Whether an operator has allowed automatic merges to treat split keys of unknown origin like
    /// split keys with a recorded reason.
    pub merges_unknown: bool,
}

/// Reads this node's replica of the system partition, and caches the result.
pub(crate) struct SystemPartition {
    replicas: Arc<Replicas>,
    access: Arc<Access>,
    disk: Disk,
    /// Notified when the replica, or a partition's descriptor, has changed.
    changes: watch::Receiver<u64>,
    /// The content when it was last read, and its version.
    held: Mutex<Option<(Version, SystemState)>>,
}

impl SystemPartition {
    pub(crate) fn new(
        replicas: Arc<Replicas>,
        access: Arc<Access>,
        disk: Disk,
        changes: watch::Receiver<u64>,
    ) -> Self {
        Self { replicas, access, disk, changes, held: Mutex::default() }
    }

    /// Returns the content of the system partition from this node's replica. It is read again only
    /// if something was written since, and newer access rules are then adopted.
    pub(crate) async fn read(&self, system: &Group) -> Result<SystemState, Fault> {
        let at = system.reader().clock();
        if let Some((_, held)) = self.held.lock().as_ref().filter(|(version, _)| *version == at) {
            return Ok(held.clone());
        }
        let reader = system.reader().clone();
        let access = self.access.clone();
        // The result may include concurrent writes, in which case the next call reads again.
        let read = move || {
            let held = SystemState::read(&reader)?;
            if !held.map.partitions.is_empty()
                && let Some(policy) = read_policy(&reader, access.version())?
            {
                access.adopt(policy);
            }
            Ok::<_, Fault>(held)
        };
        let held = self.disk.blocking(read).await??;
        *self.held.lock() = Some((at, held.clone()));
        Ok(held)
    }

    /// Returns the content of the system partition as this node last read it. Returns `None` if
    /// this node has no replica of that partition any more, because the replication factors may
    /// have changed since.
    pub(super) fn last_read(&self) -> Option<SystemState> {
        self.replicas.get(PartitionId::SYSTEM)?;
        self.held.lock().as_ref().map(|(_, held)| held.clone())
    }

    /// Returns how long ago the access rules were last known to be current. The leader of the
    /// system partition knows this directly, and other nodes learn it from pings.
    pub(crate) fn rules_age(&self) -> Option<Duration> {
        let led_within = self.replicas.led_within;
        if let Some(system) = self
            .replicas
            .get(PartitionId::SYSTEM)
            .filter(|system| system.has_led_within(led_within))
            && self.held.lock().as_ref().is_some_and(|(read_at, held)| {
                *read_at == system.reader().clock() && held.replicas > 0
            })
        {
            let now = Instant::now();
            self.access.confirm(now.checked_sub(led_within).unwrap_or(now));
        }
        self.access.confirmed_ago()
    }

    /// Returns whether the cluster is closed, and this node has not confirmed its access rules
    /// since it started.
    pub(super) fn awaits_rules(&self) -> bool {
        self.access.is_closed() && self.rules_age().is_none()
    }

    /// Subscribes to changes of this node's replica of the system partition.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.clone()
    }
}

impl SystemState {
    /// Reads these parts from a replica of the system partition. Blocking.
    fn read(system: &MachineReader) -> Result<Self, Fault> {
        let map = Arc::new(system::read_map(system)?);
        let partitioning = Arc::new(Partitioning::read(system)?);
        let reasons = Arc::new(read_reasons(system)?);
        let merges_unknown = read_merges_unknown(system)?;
        let replicas = cluster_record(system).map_or(0, |record| record.replicas);
        let replication = Arc::new(Replication::new(
            odd(replicas as usize) as u32,
            read_namespace_replicas(system)?,
        ));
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

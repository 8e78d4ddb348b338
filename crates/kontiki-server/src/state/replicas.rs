//! Which replicas are open or broken on this node? `cluster/replicas` opens and deletes them.
//!
//! **Invariant:** a stopped node holds no replica and no engine, so a client that the application
//! still has keeps no files open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use kontiki_client::admin::PartitionStatus;
use kontiki_raft::{DiskHang, Group, Groups};
use kontiki_storage::engine::Engine;
use kontiki_types::{CallError, Descriptor, Fault, NodeId, PartitionId, Version};
use parking_lot::Mutex;

/// The node's replicas and their storage engine.
pub(crate) struct Replicas {
    pub node: NodeId,
    groups: ArcSwapOption<Groups>,
    /// Replicas that could not be opened, and why.
    broken: Mutex<BTreeMap<PartitionId, String>>,
    /// A leader counts as confirmed if a quorum has confirmed its leadership within this time.
    pub led_within: Duration,
    /// Held during a replica check that a caller has requested.
    pub requested_check: tokio::sync::Mutex<()>,
}

impl Replicas {
    pub(crate) fn new(groups: Arc<Groups>, led_within: Duration) -> Self {
        let node = groups.node();
        Self {
            node,
            groups: Some(groups).into(),
            broken: Mutex::default(),
            led_within,
            requested_check: Default::default(),
        }
    }

    /// The replicas, until the node has stopped.
    pub(crate) fn groups(&self) -> Option<Arc<Groups>> {
        self.groups.load_full()
    }

    /// The engine, until the node has stopped.
    pub(crate) fn engine(&self) -> Option<Arc<dyn Engine>> {
        self.groups.load().as_ref().map(|groups| groups.engine().clone())
    }

    /// This node's replica of a partition.
    pub(crate) fn get(&self, partition: PartitionId) -> Option<Group> {
        self.groups.load().as_ref()?.get(partition)
    }

    /// This node's replicas, by partition.
    pub(crate) fn all(&self) -> Vec<Group> {
        self.groups.load().as_ref().map(|groups| groups.all()).unwrap_or_default()
    }

    /// The replicas that consider themselves leader.
    pub(crate) fn led(&self) -> impl Iterator<Item = Group> + use<> {
        self.all().into_iter().filter(Group::is_leader)
    }

    /// Returns whether a majority has lately confirmed that a replica is the leader.
    pub(crate) fn is_confirmed(&self, group: &Group) -> bool {
        group.has_led_within(self.led_within)
    }

    /// The leader of each partition, as far as this node's replicas know it.
    pub(crate) fn leaders(&self) -> BTreeMap<PartitionId, NodeId> {
        self.all().iter().filter_map(|group| Some((group.partition(), group.leader()?))).collect()
    }

    /// Returns whether another replica on this node holds some of a partition's keys, because a
    /// split or merge has not been fully applied here.
    pub(crate) fn is_overlapped(&self, descriptor: &Descriptor) -> bool {
        self.all().iter().any(|other| {
            other.partition() != descriptor.id
                && other.descriptor().range.overlaps(&descriptor.range)
        })
    }

    /// Runs a read of the engine for a caller. Unlike `Disk::blocking`, it fails if the disk hangs,
    /// so callers that retry cannot use up the blocking threads.
    pub(crate) async fn read_blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let groups = self
            .groups()
            .ok_or_else(|| CallError::unavailable(format!("{} has stopped", self.node)))?;
        groups.read_blocking(read).await
    }

    /// Returns the disk call that is hanging, if any.
    pub(crate) fn disk_hang(&self) -> Option<DiskHang> {
        self.groups.load().as_ref()?.disk_hang()
    }

    /// Returns the fault that stopped the Raft log, if any.
    pub(crate) fn log_fault(&self) -> Option<Fault> {
        self.groups.load().as_ref()?.fault()
    }

    /// Records why a replica could not be opened. `None` records that it has now been opened.
    pub(crate) fn note_broken(&self, partition: PartitionId, why: Option<String>) {
        let mut broken = self.broken.lock();
        let Some(why) = why else { return drop(broken.remove(&partition)) };
        if broken.get(&partition) != Some(&why) {
            tracing::error!(
                node = %self.node,
                %partition,
                why,
                "the replica cannot be opened; the others go on"
            );
            broken.insert(partition, why);
        }
    }

    /// Forgets each recorded failure to open a replica, unless `is_missing` returns true for that
    /// replica's partition. A split may have created the replica since, or a merge may have removed
    /// its partition.
    pub(crate) fn forget_broken_unless(&self, is_missing: impl Fn(PartitionId) -> bool) {
        self.broken.lock().retain(|partition, _| is_missing(*partition));
    }

    /// Returns the partitions whose replicas could not be opened.
    pub(crate) fn broken_partitions(&self) -> Vec<PartitionId> {
        self.broken.lock().keys().copied().collect()
    }

    /// Whether a replica could not be opened.
    pub(crate) fn is_broken(&self, partition: PartitionId) -> bool {
        self.broken.lock().contains_key(&partition)
    }

    /// Returns why a replica could not be opened, if it could not.
    pub(super) fn why_broken(&self, partition: PartitionId) -> Option<String> {
        self.broken.lock().get(&partition).cloned()
    }

    /// Returns the status of each open or broken replica, by partition. Only a confirmed leader
    /// reports its partition's voters, because other nodes use that report to decide which nodes
    /// may be removed.
    pub(super) fn statuses(&self) -> Vec<PartitionStatus> {
        let mut partitions: Vec<_> =
            self.all().iter().map(|group| partition_status(group, self.led_within)).collect();
        for (partition, why) in self.broken.lock().iter() {
            if partitions.iter().all(|status| status.id != *partition) {
                partitions.push(unopened(*partition, why.clone()));
            }
        }
        partitions.sort_by_key(|status| status.id);
        partitions
    }

    /// Drops the replicas and the engine, because the node has stopped.
    pub(crate) fn release(&self) {
        self.groups.store(None);
    }
}

fn partition_status(group: &Group, led_within: Duration) -> PartitionStatus {
    let status = group.status();
    PartitionStatus {
        id: status.partition,
        replica: status.replica,
        leader: status.leader,
        term: status.term,
        applied_index: status.applied_next.saturating_sub(1),
        committed_index: status.committed_next.saturating_sub(1),
        last_index: status.last_next.saturating_sub(1),
        clock: status.clock,
        keys_hint: None,
        fault: status.fault,
        has_diverged: group.has_diverged(),
        descriptor: group.is_leader().then(|| Descriptor::clone(&group.descriptor())),
        voters: if group.has_led_within(led_within) { status.voters } else { Vec::new() },
    }
}

fn unopened(partition: PartitionId, why: String) -> PartitionStatus {
    PartitionStatus {
        id: partition,
        replica: Default::default(),
        leader: None,
        term: 0,
        applied_index: 0,
        committed_index: 0,
        last_index: 0,
        clock: Version::ZERO,
        keys_hint: None,
        fault: Some(why),
        has_diverged: false,
        descriptor: None,
        voters: Vec::new(),
    }
}

//! Executes splits and merges, on the leader of the system partition
//! (`docs/internals/design/partitions.md`).
//!
//! ```text
//!   split    allocate an id ── Split on the parent's leader ── both halves into the map
//!   merge    flush all nodes ── Seal the right partition ── durable on all nodes ── Absorb on the left ── update the map
//!   abort    raise the left's range epoch ── the right is still in the map ── Unseal
//! ```
//!
//! **Invariant:** each command carries a range epoch (a partition's split and merge counter) that
//! was read from the map. So a partition is at most one split or merge ahead of the map, and a
//! partition that leaves the map has been absorbed.

mod appends;
mod by_hand;
pub(crate) mod map_update;
pub(crate) mod reports;

use std::time::Duration;

use futures::future::try_join_all;
use kontiki_client::Client;
use kontiki_client::rpc::request::ApplyReshapeStep;
use kontiki_raft::Group;
use kontiki_storage::system::partitioning::set_reason;
use kontiki_types::limits::PARTITIONS_MAX;
use kontiki_types::partitioning::BoundaryReason;
use kontiki_types::reshape::{Reshape, ReshapeStep, Seal, Split, check_may_reshape, merged};
use kontiki_types::{
    Bytes, CallError, Descriptor, Fault, NodeId, Op, PartitionId, PartitionMap, Reject, Reply,
};
use tokio::sync::MutexGuard;
use tokio::time::sleep;

pub(crate) use self::by_hand::{change_settings, reshape};
use crate::cluster::system::system_write;
use crate::state::system_partition::SystemState;
use crate::state::this_node::ThisNode;

/// The timeout of one step of a split or merge. The right partition of a merge is paused for at
/// most twice this long before the merge is aborted.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a merge checks for stalled disks while the right partition is paused.
const CHECK_DISKS_EVERY: Duration = Duration::from_millis(100);

/// Executes splits and merges, one at a time, on the leader of the system partition.
pub(crate) struct Repartitioner<'a> {
    this: &'a ThisNode,
    system: &'a Group,
    client: Client,
}

impl<'a> Repartitioner<'a> {
    /// `system` is this node's replica of the system partition.
    pub(crate) fn new(this: &'a ThisNode, system: &'a Group) -> Result<Self, CallError> {
        Ok(Self { this, system, client: this.network.client(this.network.allow(STEP_TIMEOUT, 5))? })
    }

    /// Reads what the system partition holds now.
    async fn held(&self) -> Result<SystemState, Fault> {
        self.this.system.read(self.system).await
    }

    /// Waits for any split or merge in progress, and checks that the map still contains the
    /// descriptors in `seen`.
    async fn turn(
        &self,
        seen: &[&Descriptor],
    ) -> Result<(MutexGuard<'a, ()>, SystemState), CallError> {
        let turn = self.this.repartitioning.begin_reshape().await;
        let held = self.held().await?;
        match seen.iter().find(|seen| held.map.get(seen.id) != Some(seen)) {
            Some(changed) => Err(has_changed(changed.id)),
            None => Ok((turn, held)),
        }
    }

    /// Splits a partition that the map lists, and returns both halves in key order.
    pub(crate) async fn split(
        &self,
        parent: &Descriptor,
        (at, child_is_left, first): (Bytes, bool, NodeId),
        reason: BoundaryReason,
    ) -> Result<Vec<Descriptor>, CallError> {
        let at = appends::avoid(at, self.this.wall_ms());
        self.bear(parent, (at, child_is_left, first), reason, ReshapeStep::Split).await
    }

    async fn bear(
        &self,
        parent: &Descriptor,
        (at, child_is_left, first): (Bytes, bool, NodeId),
        reason: BoundaryReason,
        step: fn(Split) -> ReshapeStep,
    ) -> Result<Vec<Descriptor>, CallError> {
        let (_turn, held) = self.turn(&[parent]).await?;
        let count = held.map.partitions.len();
        if count >= PARTITIONS_MAX as usize {
            let why = format!(
                "the cluster has {count} partitions, the limit is {PARTITIONS_MAX}; merge two first"
            );
            return Err(Reject::invalid(why).into());
        }

        let above_all = held.map.partitions.iter().map(|known| PartitionId(known.id.0 + 1)).max();
        let child = held.partitioning.next.max(above_all).unwrap_or_default();
        let split = Split { epoch: parent.epoch, at, child_is_left, child, first };
        split.halves(parent)?;
        self.take_id(child, reason_records(&held, &split.at, reason)).await?;

        let reason = reason.name();
        let Reply::Split(halves) = self.step(parent, step(split)).await? else {
            return Err(mixed_up());
        };
        self.this.metrics.partitions.split(reason);
        tracing::info!(
            parent = %halves[0].id,
            child = %child,
            keys = %halves[1].range,
            reason,
            "a partition was split"
        );

        let mut halves = Vec::from(*halves);
        self.record(&halves).await?;
        halves.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        Ok(halves)
    }

    /// Ensures that no partition id up to `id` is allocated again, and applies `ops` in the same
    /// write.
    async fn take_id(&self, id: PartitionId, mut ops: Vec<Op<Bytes>>) -> Result<(), CallError> {
        let partitioning = self.held().await?.partitioning;
        if partitioning.next > Some(id) {
            return Err(CallError::unavailable("another split happened first; ask again"));
        }
        let (is_known, next) = partitioning.put_next(PartitionId(id.0 + 1));
        ops.push(next);
        system_write::write(self.system, vec![is_known], ops).await
    }

    /// Merges two adjacent partitions that are on the same nodes, and returns the merged partition.
    /// With `keeps_manual_splits`, the merge is refused if a user requested the split between them.
    pub(crate) async fn merge(
        &self,
        left: &Descriptor,
        right: &Descriptor,
        keeps_manual_splits: bool,
    ) -> Result<Descriptor, CallError> {
        [left, right].into_iter().try_for_each(|half| check_may_reshape(half, half.epoch))?;
        let is_beside = |of: &Descriptor, other: &Descriptor| {
            of.replicas.iter().all(|replica| other.replica_on(replica.node).is_some())
        };
        if left.range.end != right.range.start || !is_beside(left, right) || !is_beside(right, left)
        {
            return Err(CallError::unavailable(format!(
                "{} and {} are not neighbours on the same nodes",
                left.id, right.id
            )));
        }

        let (_turn, held) = self.turn(&[left, right]).await?;
        if keeps_manual_splits && held.partitioning.cuts.contains(&right.range.start) {
            return Err(CallError::unavailable("a user has requested this split key meanwhile"));
        }

        // Until the first split, the next partition id is derived from the highest id in the map.
        // Record it now, so that the absorbed partition's id is not reused.
        if let Some(highest) = held
            .map
            .partitions
            .iter()
            .map(|known| known.id)
            .max()
            .filter(|_| held.partitioning.next.is_none())
        {
            self.take_id(highest, Vec::new()).await?;
        }

        // This flush also shortens the second flush, during which the right partition is paused.
        self.flush_all(left, None).await?;
        self.check_no_leftovers(&held.map, left, right).await?;
        let sealing =
            ReshapeStep::Propose(Reshape::Seal { epoch: right.epoch, into: left.route() });
        let Reply::Sealed(seal) = self.step(right, sealing).await? else { return Err(mixed_up()) };
        let joint = match self.absorb(left, right, seal).await {
            Ok(joint) => joint,
            Err(error) => self.give_up(right, seal).await?.ok_or(error)?,
        };

        self.this.metrics.partitions.merge("merged");
        tracing::info!(
            left = %left.id,
            right = %right.id,
            keys = %joint.range,
            "two partitions were merged"
        );
        self.record(std::slice::from_ref(&joint)).await?;
        Ok(joint)
    }

    /// Checks that no other member still runs a leftover replica with keys of either partition, as
    /// happens briefly after a move. The seal that freezes the right partition would not reach that
    /// replica, which would go on serving reads whose read tokens name only the merged partition.
    async fn check_no_leftovers(
        &self,
        map: &PartitionMap,
        left: &Descriptor,
        right: &Descriptor,
    ) -> Result<(), CallError> {
        let joint = merged(left, right).range;
        let check = async |node| {
            let reports = self.client.rpc().reports_of(node, None).await;
            let why = match reports
                .map(|all| all.into_iter().find(|report| report.descriptor.range.overlaps(&joint)))
            {
                Ok(None) => return Ok(()),
                Ok(Some(old)) => {
                    format!(
                        "{node} has not deleted its former replica of {} yet; ask again in a \
                         moment",
                        old.descriptor.id
                    )
                }
                Err(error) => format!(
                    "a merge needs all members, and {node} does not answer: {error}; start it, or \
                     remove it"
                ),
            };
            Err(CallError::unavailable(why))
        };
        let others = map
            .nodes
            .iter()
            .filter(|node| node.state.is_member() && left.replica_on(node.id).is_none());
        try_join_all(others.map(|node| check(node.id))).await.map(drop)
    }

    async fn absorb(
        &self,
        left: &Descriptor,
        right: &Descriptor,
        seal: Seal,
    ) -> Result<Descriptor, CallError> {
        tokio::select! {
            biased;
            flushed = self.flush_all(right, Some(seal)) => flushed?,
            node = self.stalled_disk(right) => {
                return Err(CallError::unavailable(format!(
                    "a merge needs all replicas, and the disk of {node} is stalled"
                )));
            }
        }
        match self
            .step(left, ReshapeStep::Propose(Reshape::Absorb { right: right.id, seal }))
            .await?
        {
            Reply::Descriptor(joint) => Ok(joint),
            _ => Err(mixed_up()),
        }
    }

    /// Waits until the disk of one of a partition's nodes is stalled, and returns that node. A
    /// partition that is sealed for a merge accepts no writes, so the merge must not wait for such
    /// a disk until the step times out.
    async fn stalled_disk(&self, of: &Descriptor) -> NodeId {
        let is_stalled = |node: &NodeId| {
            self.this.replicas.groups().is_some_and(|groups| groups.is_disk_stalled(*node))
        };
        loop {
            sleep(CHECK_DISKS_EVERY).await;
            if let Some(node) = of.replicas.iter().map(|replica| replica.node).find(is_stalled) {
                return node;
            }
        }
    }

    /// Asks every node of a partition to flush its replica to disk. The replica must have the range
    /// epoch of `of`, and its merge seal must equal `seal`.
    async fn flush_all(&self, of: &Descriptor, seal: Option<Seal>) -> Result<(), CallError> {
        let flush = async |node| {
            let step = ReshapeStep::Flush { node, bounds: of.epoch.bounds, seal };
            let request = ApplyReshapeStep { partition: of.id, step };
            let flushed = self.client.rpc().send_to(node, request).await;
            flushed.map_err(|error| {
                CallError::unavailable(format!(
                    "a merge needs all replicas, and {node} is not ready: {error}"
                ))
            })
        };
        try_join_all(of.replicas.iter().map(|replica| flush(replica.node))).await.map(drop)
    }

    /// Resolves a merge that another node's placement driver, or a failed step, has left
    /// unfinished. If a merge is in progress on this node, that merge completes first and leaves
    /// nothing to do.
    pub(crate) async fn lift(&self, right: &Descriptor, seal: Seal) -> Result<(), CallError> {
        let _turn = self.turn(&[]).await?;
        self.give_up(right, seal).await.map(drop)
    }

    /// Resolves an interrupted merge, at whatever step it stopped. Returns the merged partition if
    /// the left one has absorbed the right one after all. Otherwise it unseals the right partition,
    /// which then accepts writes again.
    async fn give_up(
        &self,
        right: &Descriptor,
        seal: Seal,
    ) -> Result<Option<Descriptor>, CallError> {
        let newest = async || {
            self.this
                .system
                .read(&system_write::newest(self.this).await?)
                .await
                .map_err(CallError::from)
        };
        if let Some(left) = newest().await?.map.get(seal.into.partition) {
            let Reply::Descriptor(left) =
                self.step(left, ReshapeStep::Fence(seal.into.epoch)).await?
            else {
                return Err(mixed_up());
            };
            self.record(std::slice::from_ref(&left)).await?;
            if left.range.contains(&right.range.start) {
                return Ok(Some(left));
            }
        }
        // If the left partition had absorbed the right one, it would keep those keys at least until
        // the right one left the map. So if the right one is still in the map, it was not absorbed.
        if newest().await?.map.get(right.id).is_some() {
            self.step(right, ReshapeStep::Propose(Reshape::Unseal { seal })).await?;
            self.this.metrics.partitions.merge("given_up");
            tracing::info!(left = %seal.into.partition, right = %right.id, "a merge was aborted");
        }
        Ok(None)
    }

    /// Sends one step of a split or merge to a partition's leader. A rejection means that the
    /// partition differs from the map, which is transient.
    async fn step(&self, to: &Descriptor, step: ReshapeStep) -> Result<Reply, CallError> {
        self.client.rpc().learn(std::slice::from_ref(to));
        if let Some(leader) = self.this.replicas.get(to.id).and_then(|group| group.leader()) {
            self.client.rpc().suggest_leader(to.id, leader);
        }
        let request = ApplyReshapeStep { partition: to.id, step };
        self.client.rpc().send(request).await.map_err(|error| match error {
            CallError::Reject(Reject::StaleEpoch { .. }) => has_changed(to.id),
            CallError::Reject(Reject::Invalid { reason }) => CallError::unavailable(reason),
            // Only the `Seal` step is rejected this way, and an immediate retry would not help.
            CallError::Reject(Reject::TooLarge { what, actual, limit }) => {
                Reject::invalid(format!(
                    "the merged partition would have {actual} {what}, and a merge may leave at \
                     most {limit}; keep the partitions apart, or revoke leases first"
                ))
                .into()
            }
            error => error,
        })
    }

    /// Writes new descriptors into the map immediately. If that fails, the placement driver writes
    /// them in its next round.
    async fn record(&self, descriptors: &[Descriptor]) -> Result<(), CallError> {
        map_update::copy(&self.this.system, self.system, &Vec::from_iter(descriptors))
            .await
            .map(drop)
    }
}

/// Returns the operations that record the reason for a split at `at`, and that remove the obsolete
/// reasons left by merges and failed splits. A manual split has a separate record, which also
/// protects its split key from automatic merges.
fn reason_records(held: &SystemState, at: &Bytes, reason: BoundaryReason) -> Vec<Op<Bytes>> {
    let is_stale = |key: &&Bytes| {
        *key != at && held.map.lookup(key).is_some_and(|around| around.range.start != **key)
    };
    let stale = held.reasons.keys().filter(is_stale).map(|key| set_reason(key, None));
    stale
        .chain([set_reason(at, Some(reason).filter(|reason| *reason != BoundaryReason::Manual))])
        .collect()
}

fn has_changed(partition: PartitionId) -> CallError {
    CallError::unavailable(format!("{partition} has changed meanwhile; ask again"))
}

fn mixed_up() -> CallError {
    Fault::Invariant(
        "a step of a split or a merge received the reply of a different step".to_owned(),
    )
    .into()
}

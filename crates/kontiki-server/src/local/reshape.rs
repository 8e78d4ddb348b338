//! The calls of [`Local`] for splits and merges.

use std::sync::Arc;

use kontiki_raft::{Group, Groups};
use kontiki_types::access::Need;
use kontiki_types::lease::{EndStep, LeaseId, LeaseRef};
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::reshape::{Reshape, ReshapeStep, Seal, Split, check_may_reshape};
use kontiki_types::txn::StepReply;
use kontiki_types::{CallError, PartitionId, Reject, Reply, Retry};

use super::Local;
use crate::cluster::reshape::{self, reports};

/// The highest partition id that a split may assign. It leaves room for the ids of all later
/// splits.
const ID_MAX: u64 = 1 << 62;

impl Local {
    pub(super) async fn settings_now(
        &self,
        change: SettingsChange,
    ) -> Result<PartitionSettings, CallError> {
        self.authorize(
            "Partitioning/Settings",
            if change == SettingsChange::default() { Need::Observe } else { Need::Admin },
        )?;
        reshape::change_settings(
            &self.this,
            &self.this.authorizer.caller_name(&self.origin),
            change,
        )
        .await
    }

    pub(super) async fn reports_now(
        &self,
        settings: Option<PartitionSettings>,
    ) -> Result<Vec<ReplicaReport>, CallError> {
        self.authorize(
            "Partitioning/Report",
            if settings.is_some() { Need::Node } else { Need::Observe },
        )?;
        let mut own = reports::own(&self.this);

        // A cluster without authentication lets everyone read these reports. But if etcd's
        // authentication is enabled, hide the keys of pinned (etcd-compatible) namespaces from
        // callers without the `observe` permission.
        if self.this.access.has_logins()
            && self.this.authorizer.as_if_closed(&self.origin, Need::Observe).is_err()
        {
            for report in own.iter_mut().filter(|report| report.descriptor.is_pinned()) {
                report.finding.iter_mut().for_each(|finding| finding.span.clear());
                if let Some(figures) = &mut report.figures {
                    figures.size_cut = None;
                    figures.stored_cut = None;
                    figures.calls_cut = None;
                    figures.lease_cut = None;
                    figures.hot = None;
                }
            }
        }

        match settings {
            Some(settings) => self.this.repartitioning.receive_settings(settings),
            // Add the reasons for the split keys only if the caller sent no settings. The placement
            // driver, which sends the settings every round, has the reasons already.
            None => reports::add_boundaries(&self.this, &mut own).await,
        }
        Ok(own)
    }

    pub(super) async fn reshape_step_now(
        &self,
        partition: PartitionId,
        step: ReshapeStep,
    ) -> Result<Reply, CallError> {
        self.authorize("Partitioning/Step", Need::Node)?;
        let (groups, group) = self
            .this
            .replicas
            .groups()
            .zip(self.this.replicas.get(partition))
            .ok_or(Retry::UnknownPartition { partition })?;
        match step {
            ReshapeStep::Split(split) => {
                self.check_is_new(groups, &group, &split).await?;
                record_time(&group, None).await?;
                group.split(split).await
            }
            ReshapeStep::Pin(split) => {
                self.check_is_new(groups, &group, &split).await?;
                record_time(&group, None).await?;
                group.pin(split).await
            }
            ReshapeStep::Propose(Reshape::Split { .. } | Reshape::Pin { .. }) => {
                Err(Reject::invalid("a split is a step of its own").into())
            }
            ReshapeStep::Propose(command) => {
                match command {
                    Reshape::Absorb { right, seal } => {
                        self.check_is_sealed(&group, right, seal).await?;
                        record_time(&group, self.this.replicas.get(right)).await?;
                    }
                    Reshape::Seal { into, .. } if group.reader().seal().is_none() => {
                        // Both partitions of a merge have their replicas on the same nodes, so the
                        // left partition can be checked locally.
                        if let Some(left) = self.this.replicas.get(into.partition) {
                            left.reader().ends().check_room_to_merge(&group.reader().ends())?;
                        }
                        record_time(&group, None).await?;
                    }
                    _ => {}
                }

                group.propose_reshape(command).await
            }
            ReshapeStep::CompareTime { applied_index, led_ms: lease_clock_ms } => {
                let is_agreed = group.compare_led_time(applied_index, lease_clock_ms).await?;
                Ok(if is_agreed { Reply::None } else { Reply::Steps(Vec::new()) })
            }
            ReshapeStep::GrantVersions { leases } => {
                let expiry = group.reader().ends();
                let table = expiry.lock();
                let versions = leases
                    .into_iter()
                    .map(|(id, at)| table.granted_at(&LeaseRef { id, at }))
                    .collect();
                Ok(Reply::Steps(vec![StepReply::GrantVersions(versions)]))
            }
            ReshapeStep::Fence(epoch) => group.fence(epoch).await.map(Reply::Descriptor),
            ReshapeStep::Flush { node, .. } if node != self.this.node => {
                Err(CallError::unavailable(format!(
                    "{} answers at the address of {node}",
                    self.this.node
                )))
            }
            ReshapeStep::Flush { bounds, seal, .. } => {
                let reader = group.reader();
                let mut applied = group.applied();
                let is_there = |_: &u64| {
                    reader.has_state()
                        && reader.descriptor().epoch.bounds == bounds
                        && reader.seal() == seal
                };
                if applied.wait_for(is_there).await.is_err() {
                    return Err(CallError::unavailable(format!(
                        "the replica of {partition} has stopped"
                    )));
                }

                groups.flush().await?;

                // Check for a fault, because if the engine was reopened meanwhile, the flush
                // covered an older state.
                match group.fault() {
                    Some(fault) => Err(CallError::unavailable(format!(
                        "the replica of {partition} has stopped: {fault}"
                    ))),
                    None => Ok(Reply::None),
                }
            }
        }
    }

    /// Checks that the id of the split's new partition is unused. A conflict that is found only
    /// when the split is applied would stop every replica of the parent.
    async fn check_is_new(
        &self,
        groups: Arc<Groups>,
        parent: &Group,
        split: &Split,
    ) -> Result<(), CallError> {
        parent.leads().await?;
        split.halves(&parent.descriptor())?;
        let child = split.child;
        let is_known = groups.get(child).is_some() || self.this.map.current().get(child).is_some();
        if is_known
            || child.0 > ID_MAX
            || self.this.disk.blocking(move || groups.was_removed(child)).await??
        {
            return Err(Reject::invalid(format!(
                "the child needs an unused id up to {ID_MAX}, and {child} is not one"
            ))
            .into());
        }
        Ok(())
    }

    /// Checks that the right neighbour is on this node and sealed (frozen) for this merge. A
    /// mismatch that is found only when the merge is applied would stop every replica of `left`.
    async fn check_is_sealed(
        &self,
        left: &Group,
        right: PartitionId,
        seal: Seal,
    ) -> Result<(), CallError> {
        left.leads().await?;
        let own = left.descriptor();
        check_may_reshape(&own, seal.into.epoch)?;
        let is_meant = |right: Group| {
            right.reader().seal() == Some(seal) && right.descriptor().range.start == own.range.end
        };
        if seal.into.partition != own.id || !self.this.replicas.get(right).is_some_and(is_meant) {
            return Err(Reject::invalid(format!(
                "{right} is not a neighbour that is sealed for {}; seal it first",
                own.id
            ))
            .into());
        }
        if let Some(lease) =
            self.this.replicas.get(right).and_then(|right| shared_number(left, &right))
        {
            let why = format!(
                "{} and {right} have different leases with the number {lease}; revoke one, and \
                 choose lease ids at random",
                own.id
            );
            return Err(Reject::invalid(why).into());
        }
        Ok(())
    }
}

/// Records the lease clock in the log before a split or merge, if the partition or the one it will
/// absorb has leases or keys with a TTL. A split's new partition starts its lease clock from that
/// timestamp, and a merge uses the timestamp to shift deadlines. An older timestamp would make
/// leases and keys expire early.
async fn record_time(group: &Group, absorbed: Option<Group>) -> Result<(), CallError> {
    if group.reader().has_ends() || absorbed.is_some_and(|right| right.reader().has_ends()) {
        group.end_step(group.descriptor().epoch, EndStep::Time).await?;
    }
    Ok(())
}

/// Returns an id that the two partitions use for different leases, if any. A merge would combine
/// them into one lease.
fn shared_number(left: &Group, right: &Group) -> Option<LeaseId> {
    let theirs: Vec<_> = right.reader().ends().lock().statuses(LeaseId(0), 0).collect();
    let expiry = left.reader().ends();
    let own = expiry.lock();
    theirs
        .into_iter()
        .find(|lease| own.place_of(lease.id).is_some_and(|at| *at != lease.at))
        .map(|lease| lease.id)
}

//! Routes the calls about splits and merges, which the leader of the system partition decides.

use std::time::Duration;

use bytes::Bytes;
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::{CallError, NodeId, PartitionId, PartitionMap, Reject, Reply};

use super::access::system;
use super::write::{final_refusal, locate_partition};
use super::{Aim, Call, Failure, Router, Target};

/// Extra time for an attempt to split or merge, which takes about a dozen round trips between
/// nodes. A retry would find the work done, and report that it has changed nothing.
const REPARTITION_ALLOWANCE: Duration = Duration::from_secs(4);

impl Router {
    /// Splits or merges partitions at a key.
    pub(crate) async fn reshape(
        &self,
        bound: Bound,
        at: Bytes,
        mut call: Call,
    ) -> Result<Reshaped, CallError> {
        call.allowance = REPARTITION_ALLOWANCE;
        let send = |target: &Target, (), time| target.endpoint.reshape(bound, at.clone(), time);
        let (_, reshaped) =
            self.perform(&mut call, Aim::Leader, system, send).await.map_err(Failure::into_call)?;
        self.map.learn(&reshaped.partitions);
        Ok(reshaped)
    }

    /// Reads or changes the settings for automatic splits and merges.
    pub(crate) async fn partition_settings(
        &self,
        change: SettingsChange,
        mut call: Call,
    ) -> Result<PartitionSettings, CallError> {
        let send = |target: &Target, (), time| target.endpoint.partition_settings(change, time);
        Ok(self.perform(&mut call, Aim::Leader, system, send).await.map_err(Failure::into_call)?.1)
    }

    /// Returns the replica reports of one node.
    pub(crate) async fn reports(
        &self,
        node: NodeId,
        settings: Option<PartitionSettings>,
        call: Call,
    ) -> Result<Vec<ReplicaReport>, CallError> {
        let map = self.map_with(node, &call).await;
        let mut reports = self
            .ask_node(
                &map,
                node,
                &call,
                |endpoint, time| endpoint.reports(settings, time),
                |_| node,
            )
            .await?;
        // Another member may have taken over the address.
        reports.retain(|report| report.node == node);
        Ok(reports)
    }

    /// Sends one step of a split or merge to the replica on node `on` if that is given, otherwise
    /// to the leader.
    pub(crate) async fn reshape_step(
        &self,
        partition: PartitionId,
        on: Option<NodeId>,
        step: ReshapeStep,
        mut call: Call,
    ) -> Result<Reply, CallError> {
        if let Some(node) = on {
            let map = self.map_with(node, &call).await;
            return self
                .ask_node(
                    &map,
                    node,
                    &call,
                    |to, time| to.reshape_step(partition, step.clone(), time),
                    |_| node,
                )
                .await;
        }
        let send = |target: &Target, (), time| {
            final_refusal(target.endpoint.reshape_step(partition, step.clone(), time))
        };
        let answer = self
            .perform(&mut call, Aim::Leader, |map| locate_partition(map, partition), send)
            .await;
        let reply: Result<Reply, Reject> = answer.map_err(Failure::into_call)?.1;
        Ok(reply?)
    }

    /// Returns the map, after refreshing it once if it does not contain `node`.
    pub(super) async fn map_with(&self, node: NodeId, call: &Call) -> std::sync::Arc<PartitionMap> {
        let view = self.map.view();
        if view.map.node(node).is_none() {
            // If this fails, the call to the node also fails and reports the reason.
            let _ = self.refresh(call, view.generation).await;
        }
        self.map.view().map.clone()
    }
}

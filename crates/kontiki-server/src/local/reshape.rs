//! The calls of [`Local`] about splits and merges.

use kontiki_types::access::Need;
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::reshape::{Reshape, ReshapeStep};
use kontiki_types::{CallError, PartitionId, Reject, Reply, Retry};

use super::Local;
use crate::cluster::reshape::{self, reports};

impl Local {
    pub(super) async fn settings_now(&self, change: SettingsChange) -> Result<PartitionSettings, CallError> {
        self.judge("Partitioning/Settings", if change == SettingsChange::default() { Need::Observe } else { Need::Admin })?;
        reshape::change_settings(&self.this, &self.this.caller_name(&self.origin), change).await
    }

    pub(super) fn reports_now(&self, settings: Option<PartitionSettings>) -> Result<Vec<ReplicaReport>, CallError> {
        self.judge("Partitioning/Report", if settings.is_some() { Need::Node } else { Need::Observe })?;
        if let Some(settings) = settings {
            *self.this.reshaping().told.lock() = settings;
        }
        Ok(reports::own(&self.this))
    }

    pub(super) async fn reshape_step_now(&self, partition: PartitionId, step: ReshapeStep) -> Result<Reply, CallError> {
        self.judge("Partitioning/Step", Need::Node)?;
        let (groups, group) =
            self.this.groups().zip(self.this.replica(partition)).ok_or(Retry::UnknownPartition { partition })?;
        match step {
            ReshapeStep::Split(split) => group.split(split).await,
            ReshapeStep::Propose(Reshape::Split { .. }) => Err(Reject::invalid("a split is a step of its own").into()),
            ReshapeStep::Propose(command) => group.propose_reshape(command).await,
            ReshapeStep::Fence(epoch) => group.fence(epoch).await.map(Reply::Descriptor),
            ReshapeStep::Flush { node, .. } if node != self.this.node() => {
                Err(CallError::unavailable(format!("{} answers at the address of {node}", self.this.node())))
            }
            ReshapeStep::Flush { bounds, seal, .. } => {
                let (reader, mut applied) = (group.reader(), group.applied());
                let is_there =
                    |_: &u64| reader.has_state() && reader.descriptor().epoch.bounds == bounds && reader.seal() == seal;
                if applied.wait_for(is_there).await.is_err() {
                    return Err(CallError::unavailable(format!("the replica of {partition} has stopped")));
                }
                groups.flush().await?;
                // An engine that was opened again meanwhile has flushed an older state.
                match group.fault() {
                    Some(fault) => Err(CallError::unavailable(format!("the replica of {partition} has stopped: {fault}"))),
                    None => Ok(Reply::None),
                }
            }
        }
    }
}

//! The calls with which nodes coordinate two-phase commits, and operators list them.

use std::time::Duration;

use futures::future::join_all;
use kontiki_types::command::Route;
use kontiki_types::txn::{StepReply, TxnStatus, TxnStep};
use kontiki_types::{CallError, Error, NodeId, PartitionId};

use super::Client;
use super::access::members;

/// Two-phase commits.
impl Client {
    /// Lists the transactions in progress in the partitions that each member leads, ordered by node
    /// id.
    pub async fn transactions(
        &self,
    ) -> Result<Vec<(NodeId, Result<Vec<TxnStatus>, Error>)>, Error> {
        let map = self.refresh_map().await?;
        let answers =
            join_all(members(&map).map(|node| self.router().transactions(&map, node, self.call())))
                .await;
        Ok(members(&map)
            .zip(answers)
            .map(|(node, answer)| (node, answer.map_err(|error| self.failed(error))))
            .collect())
    }

    /// Applies one step of a two-phase commit. Used by nodes. After an error, the step may still
    /// have been applied.
    #[doc(hidden)]
    pub async fn step(
        &self,
        route: Route,
        step: &TxnStep,
        waits: bool,
    ) -> Result<StepReply, CallError> {
        self.router().step(route, step, waits, self.call()).await
    }

    /// Returns a random delay for the given number of consecutive conflicts. Used by nodes.
    #[doc(hidden)]
    pub fn conflict_backoff(&self, conflicts: u32) -> Duration {
        self.router().backoff(conflicts)
    }

    /// Updates the cached leader of a partition. Used by nodes, whose replicas learn of a new
    /// leader before the client does.
    #[doc(hidden)]
    pub fn suggest_leader(&self, partition: PartitionId, leader: NodeId) {
        self.router().map.set_leader(partition, leader);
    }
}

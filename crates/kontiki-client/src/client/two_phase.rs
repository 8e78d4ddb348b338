//! The calls with which nodes coordinate two-phase commits, and operators list them.

use std::time::Duration;

use kontiki_types::command::Route;
use kontiki_types::txn::{StepReply, TxnStatus, TxnStep};
use kontiki_types::{CallError, Error, NodeId, PartitionId};

use super::Client;
use crate::endpoint::request::ListTransactions;

/// Two-phase commits.
impl Client {
    /// Lists the transactions in progress in the partitions that each member leads, ordered by node
    /// id.
    pub async fn transactions(
        &self,
    ) -> Result<Vec<(NodeId, Result<Vec<TxnStatus>, Error>)>, Error> {
        let map = self.refresh_map().await?;
        Ok(self.ask_members(&map, ListTransactions).await)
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

//! Serves transfers of leadership.

use kontiki_types::access::Need;
use kontiki_types::{CallError, NodeId, PartitionId, Retry};

use super::Local;

impl Local {
    /// Transfers a leadership that this node has. A transfer to this node itself asks placement to
    /// leave the leader here.
    pub(super) async fn transfer_leader_now(
        &self,
        partition: PartitionId,
        to: NodeId,
    ) -> Result<(), CallError> {
        self.authorize("Cluster/TransferLeader", Need::Admin)?;
        let group =
            self.this.replicas.get(partition).ok_or(Retry::UnknownPartition { partition })?;
        group.transfer_leader(to).await?;

        if to == self.this.node {
            self.this.leaders.note_request(&group);
            self.audit_later(format!("keep the leadership of {partition} on {to}"));
        } else {
            self.audit_later(format!("transfer the leadership of {partition} to {to}"));
        }
        Ok(())
    }
}

//! Operator calls: node status, leadership transfer, membership changes and replication factors.

use std::sync::Arc;

use futures::future::join_all;
use kontiki_types::namespace::check_name;
use kontiki_types::replication::{Replication, check_factor};
use kontiki_types::report::CallReport;
use kontiki_types::txn::TxnStatus;
use kontiki_types::{CallError, Error, NodeId, NodeInfo, PartitionId, PartitionMap, ReplicaId};

use super::Client;
use crate::endpoint::cluster_change::ClusterChange;
use crate::endpoint::request::{
    ChangeCluster, GetReplication, GetSlowCalls, ListReadmissions, ListTransactions, Readmit,
    SetReplicas, TypedRequest,
};
use crate::endpoint::status::NodeStatus;

/// Status and leadership.
impl Client {
    /// Returns the status of each member of the cluster, ordered by node id. All members are
    /// queried concurrently, each within the timeout of one attempt. Former members are not
    /// queried.
    pub async fn status(&self) -> Result<Vec<(NodeInfo, Result<NodeStatus, Error>)>, Error> {
        self.rpc().status_within(|_| self.attempt_max).await
    }

    /// Returns the last 128 slow calls of each member, the oldest first. The members are queried as
    /// by [`Client::status`]. Requires the permission `observe`.
    pub async fn slow_calls(
        &self,
    ) -> Result<Vec<(NodeInfo, Result<Vec<CallReport>, Error>)>, Error> {
        let map = self.map_for_all().await?;
        let ask = |node| async move {
            match self.ask_node(node, GetSlowCalls).await? {
                (author, calls) if author == node => Ok(calls),
                (other, _) => {
                    Err(CallError::unavailable(format!("{other} answers in place of {node}")))
                }
            }
        };
        Ok(self.survey(&map, ask).await)
    }

    /// Lists the two-phase commits in progress in the partitions that each member leads, ordered by
    /// node id.
    pub async fn transactions(
        &self,
    ) -> Result<Vec<(NodeId, Result<Vec<TxnStatus>, Error>)>, Error> {
        self.ask_members(ListTransactions).await
    }

    /// Refreshes the map, and sends a request to all members concurrently.
    pub(super) async fn ask_members<R: TypedRequest + Clone>(
        &self,
        request: R,
    ) -> Result<Vec<(NodeId, Result<R::Reply, Error>)>, Error> {
        let map = self.refresh_map().await?;
        let answers = self.survey(&map, |node| self.ask_node(node, request.clone())).await;
        Ok(answers.into_iter().map(|(node, answer)| (node.id, answer)).collect())
    }

    /// Queries all members concurrently, and returns their entries in the map with the answers.
    pub(super) async fn survey<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        map: &PartitionMap,
        ask: impl Fn(NodeId) -> F,
    ) -> Vec<(NodeInfo, Result<T, Error>)> {
        let members: Vec<_> =
            map.nodes.iter().filter(|node| node.state.is_member()).cloned().collect();
        let answers = join_all(members.iter().map(|node| ask(node.id)).collect::<Vec<_>>()).await;
        members
            .into_iter()
            .zip(answers)
            .map(|(node, answer)| (node, answer.map_err(|error| self.failed(error))))
            .collect()
    }

    /// Tries to refresh the partition map, and returns the map that lists the members to query.
    pub(super) async fn map_for_all(&self) -> Result<Arc<PartitionMap>, Error> {
        let view = self.router().map.view();
        // Limit the map refresh to the time of one attempt, so that this call does not wait for
        // several unresponsive nodes in sequence.
        let refresh = self.with_timeout(self.timeout.min(self.attempt_max)).call();
        if view.map.nodes.is_empty() {
            self.refresh_map().await?;
        } else if let Err(error) = self.router().refresh(&refresh, view.generation).await {
            // The status matters most while the cluster has a problem, so continue with the cached
            // map.
            tracing::debug!(%error, "the map could not be refreshed");
        }
        self.router().refresh_from_source(&refresh).await;
        Ok(self.map())
    }

    /// Transfers the leadership of a partition to another of its replicas.
    ///
    /// Automatic placement then leaves the leader alone for ten minutes, unless its node becomes
    /// slow or gives up the replica. Calling this again renews that time, and an election ends it.
    #[doc(alias = "move_leader")]
    pub async fn transfer_leader(&self, partition: PartitionId, to: NodeId) -> Result<(), Error> {
        self.router()
            .transfer_leader(partition, to, self.call())
            .await
            .map_err(|error| self.failed(error))
    }
}

/// Membership changes.
impl Client {
    /// Moves replicas of a partition: adds a replica on each node in `add`, and removes the
    /// replicas in `remove`.
    ///
    /// `conf` is the partition's membership epoch (`epoch.conf` in its descriptor) as the caller
    /// last saw it, or 0 to accept any epoch. Returns once the change is recorded. The partition's
    /// leader then carries it out.
    pub async fn change_replicas(
        &self,
        partition: PartitionId,
        conf: u64,
        add: Vec<NodeId>,
        remove: Vec<ReplicaId>,
    ) -> Result<(), Error> {
        let change = ClusterChange::Replicas { partition, conf, add, remove };
        self.ask(ChangeCluster { change }).await.map(drop)
    }

    /// Starts moving all replicas off a node. The node can be shut down once its state is `Gone`.
    pub async fn decommission(&self, node: NodeId) -> Result<(), Error> {
        self.ask(ChangeCluster { change: ClusterChange::Decommission(node) }).await.map(drop)
    }

    /// Removes a node that is permanently lost. The call is rejected if a partition would lose its
    /// quorum for good.
    ///
    /// A node that still responds is removed only with `force`. It then stops being a member, and
    /// any data that only it holds is lost.
    #[doc(alias = "member_remove")]
    pub async fn remove_node(&self, node: NodeId, force: bool) -> Result<(), Error> {
        let change = ClusterChange::Remove { node, force };
        self.ask(ChangeCluster { change }).await.map(drop)
    }

    /// Lets the node at `addr`, which was decommissioned or removed, return as a new node. The node
    /// moves its old data to a subdirectory and joins, either immediately or at its next start. The
    /// readmission ends when a node joins at the address, and can be withdrawn with
    /// [`Client::remove_node`].
    ///
    /// Certificate keys that the removal has revoked stay revoked. Requires the permission `admin`.
    pub async fn readmit(&self, addr: &str) -> Result<(), Error> {
        self.ask(Readmit { addr: addr.to_owned() }).await
    }

    /// Returns the readmitted addresses at which no node has joined yet.
    pub async fn readmitted_addresses(&self) -> Result<Vec<String>, Error> {
        self.ask(ListReadmissions).await
    }
}

/// Replication factors.
impl Client {
    /// Returns the replication factors of the cluster and of its namespaces. Requires the
    /// permission `observe`.
    pub async fn replication(&self) -> Result<Replication, Error> {
        self.ask(GetReplication).await
    }

    /// Sets the cluster's replication factor to 1, 3, 5 or 7. It applies to all namespaces that do
    /// not have their own factor.
    ///
    /// Returns once the factor is stored. The cluster then adds or removes replicas while it keeps
    /// serving, as far as the number of nodes allows. Requires the permission `admin`.
    #[doc(alias = "replication_factor")]
    pub async fn set_replicas(&self, replicas: u32) -> Result<(), Error> {
        check_factor(replicas).map_err(|reject| self.failed(reject.into()))?;
        self.ask(SetReplicas { namespace: None, replicas: Some(replicas) }).await
    }

    /// Like [`Client::set_replicas`], for one namespace. The cluster splits partitions to separate
    /// the namespace from neighbours that have a different factor. With `None`, the namespace
    /// inherits the cluster's factor again.
    pub async fn set_namespace_replicas(
        &self,
        name: &str,
        replicas: Option<u32>,
    ) -> Result<(), Error> {
        check_name(name)
            .and(replicas.map_or(Ok(()), check_factor))
            .map_err(|reject| self.failed(reject.into()))?;
        self.ask(SetReplicas { namespace: Some(name.to_owned()), replicas }).await
    }
}

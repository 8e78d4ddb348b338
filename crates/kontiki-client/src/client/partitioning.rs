//! Manual splits and merges of partitions, and the settings and statistics that drive automatic
//! splits and merges.

use futures::future::join_all;
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::{Bytes, CallError, Descriptor, Error, NodeId, PartitionId, Reply, limits};

use super::Client;
use super::keys::internal;
use crate::endpoint::request::{ApplyReshapeStep, ChangeBoundary, ChangeSettings, GetReports};

/// Splits and merges.
impl Client {
    /// Splits a partition so that a new partition starts at `key`. The split key may be at most
    /// `limits::SPLIT_KEY_BYTES_MAX` bytes long. A key among the future entries of a lock or a
    /// queue is refused as `Invalid`.
    ///
    /// Automatic merges never remove this boundary. Reads and writes continue during the split, and
    /// the call is idempotent.
    pub async fn split_at(&self, key: impl AsRef<[u8]>) -> Result<Reshaped, Error> {
        let key = internal(self.namespace, key.as_ref())?;
        limits::check_split_key(&key)?;
        self.change_boundary(Bound::Add, key).await
    }

    /// Merges the partition that starts at `key` with the preceding partition. All members must be
    /// reachable.
    ///
    /// If the two partitions are on different nodes, the right-hand partition is moved first. Allow
    /// for that in the timeout, or repeat the call.
    pub async fn merge_at(&self, key: impl AsRef<[u8]>) -> Result<Reshaped, Error> {
        let key = internal(self.namespace, key.as_ref())?;
        self.change_boundary(Bound::Remove, key).await
    }

    async fn change_boundary(&self, bound: Bound, at: Bytes) -> Result<Reshaped, Error> {
        let reshaped = self.ask(ChangeBoundary { bound, at }).await?;
        self.router().map.learn(&reshaped.partitions);
        Ok(reshaped)
    }

    /// Returns the settings for automatic splits and merges.
    pub async fn partition_settings(&self) -> Result<PartitionSettings, Error> {
        self.change_partition_settings(SettingsChange::default()).await
    }

    /// Changes the settings for automatic splits and merges in the whole cluster, and returns the
    /// resulting settings.
    pub async fn change_partition_settings(
        &self,
        change: SettingsChange,
    ) -> Result<PartitionSettings, Error> {
        change.applied_to(PartitionSettings::default())?;
        self.ask(ChangeSettings { change }).await
    }

    /// Returns a report for each replica on the members that respond. The reports of leaders
    /// include size and load. Fails only if no member responds.
    pub async fn replica_reports(&self) -> Result<Vec<ReplicaReport>, Error> {
        let map = self.refresh_map().await?;
        let members = map.nodes.iter().filter(|node| node.state.is_member());
        let answers = join_all(members.map(|node| self.reports_of(node.id, None))).await;
        match answers.first() {
            Some(Err(error)) if answers.iter().all(Result::is_err) => {
                Err(self.failed(error.clone()))
            }
            _ => Ok(answers.into_iter().flatten().flatten().collect()),
        }
    }
}

/// Internal calls between nodes.
#[doc(hidden)]
impl Client {
    /// Returns one node's reports on its replicas, and passes the settings for automatic splits and
    /// merges on to that node.
    pub async fn reports_of(
        &self,
        node: NodeId,
        settings: Option<PartitionSettings>,
    ) -> Result<Vec<ReplicaReport>, CallError> {
        let mut reports = self.ask_node(node, GetReports { settings }).await?;
        // Another member may have taken over the address.
        reports.retain(|report| report.node == node);
        Ok(reports)
    }

    /// Runs one step of a split or merge: on the replica at node `on` if that is given, otherwise
    /// on the partition's leader.
    pub async fn reshape_step(
        &self,
        partition: PartitionId,
        on: Option<NodeId>,
        step: ReshapeStep,
    ) -> Result<Reply, CallError> {
        let request = ApplyReshapeStep { partition, step };
        match on {
            Some(node) => self.ask_node(node, request).await,
            None => self.router().ask(request, self.call()).await,
        }
    }

    /// Adds partition descriptors to the cached partition map, unless no map has been fetched yet.
    pub fn learn(&self, descriptors: &[Descriptor]) {
        if !self.map().partitions.is_empty() {
            self.router().map.learn(descriptors);
        }
    }

    /// Directs an embedded client's calls to a new leader. Its node calls this when one of its
    /// replicas learns of that leader.
    #[doc(hidden)]
    pub fn note_elected(&self, partition: PartitionId, leader: NodeId) {
        self.router().note_elected(partition, leader);
    }

    /// Makes an embedded client forget the other nodes for good. Its node calls this when its
    /// cluster has rejected it.
    #[doc(hidden)]
    pub fn forget_map(&self) {
        self.router().map.close();
    }
}

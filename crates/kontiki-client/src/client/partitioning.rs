//! Splits and merges by hand, the settings of automatic ones, and the figures that they go by.

use bytes::Bytes;
use futures::future::join_all;
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::{CallError, Descriptor, Error, NodeId, PartitionId, Reply, limits};

use super::Client;
use super::keys::internal;

/// The bounds of partitions.
impl Client {
    /// Lets a partition begin at `key`, which has at most `limits::SPLIT_KEY_BYTES_MAX` bytes. No automatic merge
    /// removes this bound. Reads and writes go on meanwhile, and asking again is no mistake.
    pub async fn split_at(&self, key: impl Into<Bytes>) -> Result<Reshaped, Error> {
        let key = internal(self.namespace, &key.into())?;
        limits::check_split_key(&key)?;
        self.router().reshape(Bound::Add, key, self.call()).await.map_err(|error| self.failed(error))
    }

    /// Joins the partition that begins at `key` with the one before. All members must answer. If the two are on
    /// different nodes, the right one is moved first: give the call the time for that, or ask again.
    pub async fn merge_at(&self, key: impl Into<Bytes>) -> Result<Reshaped, Error> {
        let key = internal(self.namespace, &key.into())?;
        self.router().reshape(Bound::Remove, key, self.call()).await.map_err(|error| self.failed(error))
    }

    /// When partitions split and merge by themselves.
    pub async fn partition_settings(&self) -> Result<PartitionSettings, Error> {
        self.change_partition_settings(SettingsChange::default()).await
    }

    /// Changes the settings for the whole cluster, and returns all of them.
    pub async fn change_partition_settings(&self, change: SettingsChange) -> Result<PartitionSettings, Error> {
        change.applied_to(PartitionSettings::default())?;
        self.router().partition_settings(change, self.call()).await.map_err(|error| self.failed(error))
    }

    /// The replicas of all members that answer, with size and load from the leaders. An error only if none answers.
    pub async fn replica_reports(&self) -> Result<Vec<ReplicaReport>, Error> {
        let map = self.refresh_map().await?;
        let members = map.nodes.iter().filter(|node| node.state.is_member());
        let answers = join_all(members.map(|node| self.reports_of(node.id, None))).await;
        match answers.first() {
            Some(Err(error)) if answers.iter().all(Result::is_err) => Err(self.failed(error.clone())),
            _ => Ok(answers.into_iter().flatten().flatten().collect()),
        }
    }
}

/// What nodes ask of each other.
#[doc(hidden)]
impl Client {
    /// The replicas of one node, which is told the settings.
    pub async fn reports_of(&self, node: NodeId, settings: Option<PartitionSettings>) -> Result<Vec<ReplicaReport>, CallError> {
        self.router().reports(node, settings, self.call()).await
    }

    /// Has one step carried out: by the replica on a node, else by the partition's leader.
    pub async fn reshape_step(&self, partition: PartitionId, on: Option<NodeId>, step: ReshapeStep) -> Result<Reply, CallError> {
        self.router().reshape_step(partition, on, step, self.call()).await
    }

    /// Adds descriptors to a map that is known already.
    pub fn learn(&self, descriptors: &[Descriptor]) {
        if !self.map().partitions.is_empty() {
            self.router().map.learn(descriptors);
        }
    }
}

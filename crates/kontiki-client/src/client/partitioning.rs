//! Manual splits and merges of partitions, and the settings and statistics that drive automatic
//! splits and merges.

use futures::future::join_all;
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::reshape::{Bound, Reshaped};
use kontiki_types::{Bytes, Error, limits};

use super::Client;
use super::keys::internal;
use crate::endpoint::request::{ChangeBoundary, ChangeSettings};

/// Splits and merges.
impl Client {
    /// Splits a partition so that a new partition starts at `key`. The split key may be at most
    /// `limits::SPLIT_KEY_BYTES_MAX` bytes long. A key among those that future
    /// [appends](crate::WriteBatch::append) to a prefix would create, as for a lock or a queue, is
    /// refused as `Invalid`.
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
        let answers = join_all(members.map(|node| self.rpc().reports_of(node.id, None))).await;
        match answers.first() {
            Some(Err(error)) if answers.iter().all(Result::is_err) => {
                Err(self.failed(error.clone()))
            }
            _ => Ok(answers.into_iter().flatten().flatten().collect()),
        }
    }
}

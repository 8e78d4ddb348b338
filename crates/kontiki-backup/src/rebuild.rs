//! Builds a new data directory from rows, for `restore` and `recover`. The result is an ordinary
//! data directory in the current format.
//!
//! ```text
//!   a node runs        creates the namespaces, users and partitions
//!   it is stopped      the rows are written into table files
//!   it runs again      only for namespaces that are pinned or have lost their names: their rows go
//!                      through the Raft log; and for those with their own number of replicas
//! ```
//!
//! The new node forms a cluster with a new id, so clients and tokens of the old cluster are
//! rejected with an error that says so. Its clocks start above every version that the old cluster
//! used.

pub(crate) mod place;
mod sessions;
pub(crate) mod tables;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kontiki::access::{AccessChange, Grant, Mode, Rules};
use kontiki::admin::offline::Partitioning;
use kontiki::admin::{ClusterId, SettingsChange, key};
use kontiki::namespace::Namespace;
use kontiki::{Client, Error, ErrorKind, Level, Node, Secret, Version};
use kontiki_types::logins::Logins;
use kontiki_types::replication::Replication;
use kontiki_types::{CallError, Read, ReadLevel};
use tokio::time::{Instant, sleep};

use self::place::TargetDir;
use self::tables::Intake;
use crate::blocking::blocking;
use crate::error::{ErrorExt as _, internal};
use crate::format::feed::Rows;
use crate::format::merge::row_of;
use crate::format::row::Pinned;
use crate::format::settings::SavedSettings;
use crate::format::spool::Spool;
use crate::load::load;
use crate::load::namespaces::Targets;
use crate::load::versions::raise_clocks;
use crate::report::{Copied, Reporter};

/// The timeout for the new node to become ready, and for each write.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which the new node is polled.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Describes the cluster to build.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The new cluster's name.
    pub cluster_name: String,
    /// The number of partitions that divide the key space evenly, if there are no `boundaries`.
    pub partitions: u32,
    /// The split keys.
    pub boundaries: Vec<Bytes>,
    /// Whether the split keys were inherited from the old cluster, whose splits may have been
    /// automatic. If so, they are not treated as requested by a user, and merging is enabled only
    /// if `partitioning` says so.
    pub inherits_cut: bool,
    /// The number of replicas per partition, once there are enough nodes. Namespaces have their old
    /// ids.
    pub replication: Replication,
    /// The cluster level (feature version) of the new cluster. `None` selects the newest.
    pub level_max: Option<Level>,
    /// Every write in the new cluster gets a version above this one.
    pub above: Version,
    /// The users, and whether authentication is required.
    pub rules: Rules,
    /// etcd's accounts and roles, and whether its authentication is enabled.
    pub logins: Logins,
    /// The namespaces, with the old ids that rows, grants and split keys refer to.
    pub namespaces: Vec<Namespace>,
    /// The namespaces that are pinned (etcd-compatible), with their revisions.
    pub pinned: Pinned,
    /// The settings for splits and merges, and the split keys that users set. Partitions are
    /// renumbered, so the next partition id is not carried over.
    pub partitioning: Partitioning,
    pub(crate) reporter: Reporter,
}

impl Plan {
    /// Plans a cluster with one partition, three replicas, no users and no namespaces.
    pub fn new(cluster_name: String, above: Version) -> Self {
        Self {
            cluster_name,
            partitions: 1,
            boundaries: Vec::new(),
            inherits_cut: false,
            replication: SavedSettings::default().replication(),
            level_max: None,
            above,
            rules: Rules::default(),
            logins: Logins::default(),
            namespaces: Vec::new(),
            pinned: Pinned::new(),
            partitioning: Partitioning::default(),
            reporter: Reporter::default(),
        }
    }

    /// Sets the callbacks for notes and for progress.
    pub fn report_to(
        &mut self,
        note: impl Fn(&str) + Send + Sync + 'static,
        progress: impl Fn(Copied) + Send + Sync + 'static,
    ) {
        self.reporter = Reporter { on_note: Arc::new(note), on_progress: Arc::new(progress) };
    }

    /// Builds the directory from the rows that `read` sends, on a thread that may block. Returns
    /// the new cluster's id and the number of rows. `advice` is appended to an error that leaves
    /// the directory incomplete.
    pub fn build(
        self,
        place: TargetDir,
        advice: String,
        read: impl FnOnce(&mut Intake) -> Result<(), Error> + Send + 'static,
    ) -> BoxFuture<'static, Result<(ClusterId, u64), Error>> {
        Box::pin(async move {
            let built =
                self.fill(&place, read).await.map_err(|error| error.with_advice(&advice))?;
            let reporter = self.reporter;
            blocking(move || place.complete(&reporter)).await?;
            Ok(built)
        })
    }

    /// Builds the directory of the node, and leaves the node stopped.
    async fn fill(
        &self,
        place: &TargetDir,
        read: impl FnOnce(&mut Intake) -> Result<(), Error> + Send + 'static,
    ) -> Result<(ClusterId, u64), Error> {
        let first = Rebuild::start(place, self).await?;
        let (cluster, mut targets) = first.stop_after(first.create_cluster()).await?;
        drop(first);
        let (loaded, rest) =
            tables::write(place, targets.unpinned_ids(), self.reporter.clone(), read).await?;
        if self.pinned.is_empty() && rest.is_none() && self.replication.namespaces.is_empty() {
            return Ok((cluster, loaded.rows));
        }
        let second = Rebuild::start(place, self).await?;
        let written = second.stop_after(second.write_rest(&mut targets, rest, loaded)).await?;
        Ok((cluster, loaded.rows + written))
    }
}

/// One run of the new node.
struct Rebuild<'a> {
    place: &'a TargetDir,
    node: Node,
    client: Client,
    plan: &'a Plan,
}

impl<'a> Rebuild<'a> {
    /// Starts a node in the directory.
    async fn start(place: &'a TargetDir, plan: &'a Plan) -> Result<Self, Error> {
        // Passing a secret makes the new cluster require authentication. The data directory stores
        // nothing derived from the secret, so a throwaway one will do.
        let secret = (plan.rules.head.mode == Mode::Closed).then(Secret::generate).transpose()?;
        let mut builder = Node::builder(place.node())
            .cluster_name(&plan.cluster_name)
            .partitions(plan.partitions)
            .boundaries(&plan.boundaries)
            .with_options(|options| options.inherits_split_keys = plan.inherits_cut)
            .replicas(plan.replication.cluster)
            .level_max(plan.level_max.unwrap_or(Level::NEWEST));
        if let Some(secret) = secret {
            builder = builder.secret(secret);
        }
        let node = builder.start().await?;
        let client = node.client().with_timeout(NODE_TIMEOUT);
        Ok(Self { place, node, client, plan })
    }

    async fn set_partitioning(&self, targets: &Targets) -> Result<(), Error> {
        let Partitioning { settings, cuts: split_keys, .. } = &self.plan.partitioning;
        if let Some(settings) = settings {
            let limits = SettingsChange::default()
                .split_size(settings.split_size)
                .split_load(settings.split_load);
            self.client.change_partition_settings(limits).await?;
        }
        for split_key in split_keys {
            if let Some((namespace, user)) = key::split_internal(split_key)
                && let Some(client) = targets.known(namespace)
                && let Err(error) = client.split_at(user).await
                // An earlier release may have accepted a split key that breaks appends. The data
                // does not depend on it.
                && error.kind() != ErrorKind::Invalid
            {
                return Err(error);
            }
        }
        Ok(())
    }

    async fn add_users(&self, targets: &Targets) -> Result<(), Error> {
        self.node.revoke_node_keys(&self.plan.rules.head.revoked).await?;
        // Translate each grant to the namespace's new id. Drop it if the namespace is not restored,
        // so that it cannot apply to another namespace that gets the old id.
        let moved = |grant: &Grant| match grant.namespace() {
            Some(old) => Some(grant.clone().within(targets.known(old)?.namespace_id())),
            None => Some(grant.clone()),
        };
        for (name, user) in &self.plan.rules.users {
            let keys: Vec<_> = user
                .keys
                .iter()
                .copied()
                .map(Some)
                .chain(user.keys.is_empty().then_some(None))
                .collect();
            for key in keys {
                self.client
                    .change_access(AccessChange::AddUser { user: name.clone(), key })
                    .await?;
            }
            let grants: Vec<_> = user.grants.iter().filter_map(moved).collect();
            if !grants.is_empty() {
                self.client.grant(name.clone(), grants).await?;
            }
        }
        for change in self.plan.logins.changes() {
            self.client.rpc().change_logins(change).await?;
        }
        Ok(())
    }

    async fn prepare(&self, above: Version) -> Result<(), Error> {
        self.node.ready(NODE_TIMEOUT).await?;
        // The old cluster's versions are far ahead of this machine's clock if either clock has been
        // wrong.
        for group in self.node.groups().iter().flat_map(|groups| groups.all()) {
            group.note_reached(above);
        }

        self.client.refresh_map().await?;
        raise_clocks(&self.client, above).await?;
        sessions::refuse_up_to(&self.node, above).await
    }

    /// Creates the plan's namespaces, users and partitions. Returns the new cluster's id and its
    /// namespaces.
    async fn create_cluster(&self) -> Result<(ClusterId, Targets), Error> {
        self.prepare(self.plan.above).await?;
        let targets =
            Targets::create(&self.client, self.plan.namespaces.clone(), self.plan.pinned.clone())
                .await?;
        self.add_users(&targets).await?;
        self.set_partitioning(&targets).await?;
        // Quotas do not limit rows that are written directly into table files. Quotas and the other
        // final settings must therefore be postponed only if there are pinned (etcd-compatible)
        // namespaces, whose rows go through the Raft log.
        if self.plan.pinned.is_empty() {
            self.finish_settings(&targets).await?;
        }
        self.until_all_are_led().await?;
        let cluster = self
            .client
            .cluster()
            .ok_or_else(|| internal("the new node does not know its cluster"))?;
        Ok((cluster, targets))
    }

    /// Writes the rows that were set aside because they must go through the Raft log, and returns
    /// their number. `loaded` is the progress so far.
    async fn write_rest(
        &self,
        targets: &mut Targets,
        rest: Option<Spool>,
        loaded: Copied,
    ) -> Result<u64, Error> {
        self.node.ready(NODE_TIMEOUT).await?;
        targets.reconnect(&self.client);
        let rows = Rows::read(move |feed| match rest {
            Some(rest) => {
                feed.send(rest.into_entries()?.filter_map(|entry| entry.map(row_of).transpose()))
            }
            None => Ok(()),
        });
        let outer = self.plan.reporter.clone();
        let on_progress = move |mut copied: Copied| {
            copied += loaded;
            outer.progress(copied);
        };
        let reporter =
            Reporter { on_progress: Arc::new(on_progress), ..self.plan.reporter.clone() };
        let count = load(rows, targets, &reporter).await?;
        if !self.plan.pinned.is_empty() {
            self.finish_settings(targets).await?;
        }
        self.set_namespace_replicas().await?;
        Ok(count)
    }

    /// Gives namespaces their own replication factors. This comes last, because it makes the node
    /// split partitions.
    async fn set_namespace_replicas(&self) -> Result<(), Error> {
        for Namespace { id, name, .. } in
            self.plan.namespaces.iter().filter(|namespace| namespace.gone_at_ms.is_none())
        {
            if let Some(replicas) = self.plan.replication.namespaces.get(id) {
                self.client.set_namespace_replicas(name, Some(*replicas)).await?;
            }
        }
        Ok(())
    }

    /// Applies the settings that would hinder writes through the Raft log: quotas, deletions of
    /// namespaces, and automatic merging, which would merge partitions that are still empty.
    async fn finish_settings(&self, targets: &Targets) -> Result<(), Error> {
        targets.finish().await?;
        if let Some(settings) = self.plan.partitioning.settings.filter(|settings| settings.merge) {
            // Set `split_size` as well. A change of only `merge` would count as the operator's
            // permission to merge across all boundaries inherited from the old cluster.
            let change = SettingsChange::default().split_size(settings.split_size).merge(true);
            self.client.change_partition_settings(change).await?;
        }
        Ok(())
    }

    /// Waits until every partition has had a leader, which is required for loading rows into its
    /// table files. A split returns before the new partition has elected its leader.
    async fn until_all_are_led(&self) -> Result<(), Error> {
        let groups = self.node.groups().ok_or_else(|| internal("the new node has stopped"))?;
        let map = self.client.refresh_map().await?;
        let until = Instant::now() + NODE_TIMEOUT;
        for partition in &map.partitions {
            loop {
                let read = match groups.get(partition.id) {
                    Some(group) => group
                        .read(&ReadLevel::Linearizable, &Read::Clock, NODE_TIMEOUT)
                        .await
                        .map(drop),
                    None => Err(CallError::unavailable("a replica of the new node is not open")),
                };
                match read {
                    Ok(()) => break,
                    Err(error) if Instant::now() >= until => return Err(error.into()),
                    Err(_) => sleep(POLL_EVERY).await,
                }
            }
        }
        Ok(())
    }

    /// Runs `work` while polling the node for faults, and then stops the node. A node whose disk
    /// has failed accepts no more writes, and the client would wait in vain.
    async fn stop_after<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let done = tokio::select! {
            done = work => done.map_err(|failure| self.fault().unwrap_or(failure)),
            fault = self.broken() => Err(fault),
        };
        self.node.stop().await;
        done
    }

    /// Returns the fault that has stopped the node or one of its replicas, if any.
    fn fault(&self) -> Option<Error> {
        let replicas =
            || self.node.status().partitions.into_iter().find_map(|partition| partition.fault);
        let fault = self.node.fault().or_else(replicas)?;
        let data = self.place.data.display();
        let message = format!(
            "the new node in {data} cannot continue: {fault}; if that disk is full, free space on \
             it"
        );
        Some(Error::new(ErrorKind::Storage, message))
    }

    async fn broken(&self) -> Error {
        loop {
            sleep(POLL_EVERY).await;
            if let Some(fault) = self.fault() {
                return fault;
            }
        }
    }
}

#[cfg(test)]
mod tests;

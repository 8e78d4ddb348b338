//! Builds a new data directory from rows, for `restore` and `recover`. A node is started in it, receives the rows as
//! ordinary writes, and is stopped. The result is therefore an ordinary data directory in the current format.
//!
//! ```text
//!   DATA/restoring/node    the node's directory while rows are written. No node starts in DATA: it has no IDENTITY
//!   DATA/data, DATA/log    moved up once all rows are durable
//!   DATA/IDENTITY          moved up last: it completes the data directory
//! ```
//!
//! The new node forms a cluster with a new id, so clients and tokens of the old cluster are rejected with an error that
//! says so. Its clocks start above every version that the old cluster used.

mod fill;
mod namespaces;
mod sessions;
pub mod versions;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use kontiki::access::{AccessChange, Grant, Mode, Rules};
use kontiki::env::create_dir;
use kontiki::namespace::Namespace;
use kontiki::offline::Partitioning;
use kontiki::{Error, ErrorKind, Level, Node, NodeOptions, PartitionId, Secret, SecurityOptions, SettingsChange, Version, key};
use kontiki_client::Client;
use tokio::sync::mpsc;
use tokio::time::sleep;

pub use self::fill::{Found, fill, send};
use self::namespaces::Targets;
pub use self::namespaces::create;
use crate::backup::sync_folder;
use crate::expiry::Pinned;
use crate::failure::Failure;
use crate::log::say;
use crate::settings::Cut;

/// The folder whose presence marks a data directory as incomplete.
pub const UNFINISHED: &str = "restoring";
/// The directory, inside `UNFINISHED`, of the node being filled.
const NODE: &str = "node";
/// The directory, inside `UNFINISHED`, that holds the copies that `recover` makes of the surviving data directories.
pub const SOURCES: &str = "sources";
/// The files and folders of a node's directory that are moved into the final data directory before `IDENTITY`.
const NODE_ENTRIES: [&str; 8] = ["data", "log", "ACCESS", "LINEAGE", "MEMBERS", "OPENED", "STARTS", RESTORED];
/// The folder that a new file system already contains.
const LOST_AND_FOUND: &str = "lost+found";
/// The file that is moved into place last.
const IDENTITY: &str = "IDENTITY";
/// The marker file of a restored directory. It lets the node start with the settings of any member of the old cluster.
const RESTORED: &str = "RESTORED";
/// The lock file, which belongs to the process and is not moved with the data.
const LOCK: &str = "LOCK";
/// The timeout for the new node to become ready, and for each write.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which the new node is polled.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// The data directory that is being built. It is marked as incomplete until the rebuild finishes.
#[derive(Debug)]
pub struct TargetDir {
    data: PathBuf,
}

impl TargetDir {
    /// Claims a directory that is new, empty, or left over from an interrupted rebuild. It must not contain any of the
    /// `sources`, which are the directories that the rows come from.
    pub fn claim(data: &Path, sources: &[PathBuf]) -> Result<Self, Failure> {
        if let Ok(target) = data.canonicalize()
            && let Some(source) = sources.iter().find(|source| source.canonicalize().is_ok_and(|at| at.starts_with(&target)))
        {
            return Err(not_empty(data, format_args!("the source {}", source.display())));
        }
        clear(data)?;
        Ok(Self { data: data.to_path_buf() })
    }

    /// Returns the path of a temporary folder, which is removed when the rebuild completes.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.data.join(UNFINISHED).join(name)
    }

    /// Abandons the rebuild, leaving the directory empty.
    pub fn give_up(self) -> Result<(), Failure> {
        let path = self.data.join(UNFINISHED);
        std::fs::remove_dir_all(&path).map_err(|error| Failure::file(format!("removing {}", path.display()), &error))
    }
}

/// Describes the cluster to build.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The new cluster's name.
    pub cluster_name: String,
    /// The initial partitioning.
    pub cut: Cut,
    /// Whether `cut` was inherited from the old cluster, whose splits may have been automatic. If so, the split keys are not
    /// treated as requested by a user, and merging is enabled only if `partitioning` says so.
    pub inherits_cut: bool,
    /// The number of replicas per partition, once there are enough nodes.
    pub replicas: u32,
    /// The cluster level (feature version) of the new cluster. `None` selects the newest.
    pub level_max: Option<Level>,
    /// Every write in the new cluster gets a version above this one.
    pub above: Version,
    /// The users, and whether authentication is required.
    pub rules: Rules,
    /// The namespaces, with the old ids that rows, grants and split keys refer to.
    pub namespaces: Vec<Namespace>,
    /// The namespaces that are pinned (etcd-compatible), with their revisions.
    pub pinned: Pinned,
    /// The settings for splits and merges, and the split keys that users set. Partitions are renumbered, so the next
    /// partition id is not carried over.
    pub partitioning: Partitioning,
}

/// A node that is being filled.
pub struct Rebuild {
    place: TargetDir,
    node: Node,
    client: Client,
    plan: Plan,
}

impl Rebuild {
    /// Starts a node in the directory.
    pub async fn begin(place: TargetDir, plan: Plan) -> Result<Self, Failure> {
        let (partitions, boundaries) = match plan.cut.clone() {
            Cut::Even(count) => (count, Vec::new()),
            Cut::At(keys) => (1, keys),
        };
        // Passing a secret makes the new cluster require authentication. The data directory stores nothing derived from the
        // secret, so a throwaway one will do.
        let secret = (plan.rules.head.mode == Mode::Closed).then(Secret::generate).transpose()?;
        let options = NodeOptions {
            data_dir: place.scratch(NODE),
            cluster_name: plan.cluster_name.clone(),
            security: SecurityOptions { secret, ..SecurityOptions::default() },
            partitions,
            boundaries,
            replicas: plan.replicas,
            level_max: plan.level_max.unwrap_or(Level::NEWEST),
            ..NodeOptions::default()
        };
        let mut builder = Node::builder(&options.data_dir).inherited_boundaries(plan.inherits_cut);
        *builder.options() = options;
        let node = builder.start().await?;
        let client = node.client().with_timeout(NODE_TIMEOUT);
        Ok(Self { place, node, client, plan })
    }

    async fn set_partitioning(&self, targets: &Targets) -> Result<(), Failure> {
        let Partitioning { settings, cuts, .. } = &self.plan.partitioning;
        if let Some(settings) = settings {
            let limits = SettingsChange::default().split_size(settings.split_size).split_load(settings.split_load);
            self.client.change_partition_settings(limits).await?;
        }
        for (namespace, user) in cuts.iter().filter_map(|cut| key::split_internal(cut)) {
            if let Some(client) = targets.known(namespace) {
                client.split_at(Bytes::copy_from_slice(user)).await?;
            }
        }
        Ok(())
    }

    async fn add_users(&self, targets: &Targets) -> Result<(), Failure> {
        self.node.revoke_node_keys(&self.plan.rules.head.revoked).await?;
        // Translate each grant to the namespace's new id. Drop it if the namespace is not restored, so that it cannot apply to
        // another namespace that gets the old id.
        let moved = |grant: &Grant| match grant.namespace() {
            Some(old) => Some(grant.clone().within(targets.known(old)?.namespace_id())),
            None => Some(grant.clone()),
        };
        for (name, user) in &self.plan.rules.users {
            for key in user.keys.iter().copied().map(Some).chain(user.keys.is_empty().then_some(None)) {
                self.client.change_access(AccessChange::AddUser { user: name.clone(), key }).await?;
            }
            let grants: Vec<_> = user.grants.iter().filter_map(moved).collect();
            if !grants.is_empty() {
                self.client.grant(name, grants).await?;
            }
        }
        Ok(())
    }

    async fn prepare(&self, above: Version) -> Result<(), Failure> {
        self.node.ready(NODE_TIMEOUT).await?;
        let map = self.client.refresh_map().await?;
        for partition in map.partitions.iter().filter(|partition| partition.id != PartitionId::SYSTEM) {
            let first = key::split_internal(&partition.range.start).map_or(&[][..], |(_, user)| user);
            self.client.advance_clock(Bytes::copy_from_slice(first), above).await?;
        }
        Ok(sessions::refuse_up_to(&self.node, above).await?)
    }

    /// Creates the plan's namespaces, users and partitions, then writes rows in key order until the channel closes or a row
    /// fails. Reports progress by calling `took` with the number of durable rows.
    pub async fn fill(&self, rows: mpsc::Receiver<Found>, took: impl FnMut(u64)) -> Result<u64, Failure> {
        let filled = async {
            self.prepare(self.plan.above).await?;
            let mut targets = Targets::create(&self.client, self.plan.namespaces.clone(), self.plan.pinned.clone()).await?;
            self.add_users(&targets).await?;
            self.set_partitioning(&targets).await?;
            let count = fill(rows, &self.plan.pinned, async |old| targets.for_rows(old).await, took).await?;
            targets.finish().await?;
            // Enable merging only now, because until they were filled the partitions looked small enough to merge.
            if let Some(settings) = self.plan.partitioning.settings.filter(|settings| settings.merge) {
                // Set `split_size` as well. A change of only `merge` would count as the operator's permission to merge across all
                // boundaries inherited from the old cluster.
                let change = SettingsChange::default().split_size(settings.split_size).merge(true);
                self.client.change_partition_settings(change).await?;
            }
            Ok(count)
        };
        self.unless_broken(filled).await
    }

    /// Runs `work` while polling the node for faults. A node whose disk has failed accepts no more writes, and the client
    /// would wait in vain.
    async fn unless_broken<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let done = tokio::select! {
            done = work => done.map_err(|failure| self.fault().unwrap_or(failure)),
            fault = self.broken() => Err(fault),
        };
        if done.is_err() {
            self.node.stop().await;
        }
        done
    }

    /// Returns the fault that has stopped the node or one of its replicas, if any.
    fn fault(&self) -> Option<Failure> {
        let replicas = || self.node.status().partitions.into_iter().find_map(|partition| partition.fault);
        let fault = self.node.fault().or_else(replicas)?;
        let data = self.place.data.display();
        let message = format!("the new node in {data} cannot continue: {fault}; if that disk is full, free space on it");
        Some(Error::new(ErrorKind::Storage, message).into())
    }

    async fn broken(&self) -> Failure {
        loop {
            sleep(POLL_EVERY).await;
            if let Some(fault) = self.fault() {
                return fault;
            }
        }
    }

    /// Stops the node, moves its files into place, and returns the new cluster's id.
    pub async fn finish(self) -> Result<kontiki::ClusterId, Failure> {
        let cluster = self.client.cluster().ok_or_else(|| Failure::internal("the new node does not know its cluster"))?;
        drop(self.client);
        self.node.stop().await;
        let mark = self.place.scratch(NODE).join(RESTORED);
        let marked = std::fs::File::create(&mark).and_then(|file| file.sync_all());
        marked.map_err(|error| Failure::file(format!("writing {}", mark.display()), &error))?;
        move_up(&self.place.data)?;
        Ok(cluster)
    }
}

fn names(dir: &Path) -> Result<Vec<String>, Failure> {
    let listed = std::fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let listed = match listed {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.map_err(|error| Failure::file(format!("listing {}", dir.display()), &error))?,
    };
    Ok(listed.iter().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

fn not_empty(data: &Path, held: impl std::fmt::Display) -> Failure {
    Failure::bad_file(format!("{} is not empty: it holds {held}; give a new directory for the new cluster", data.display()))
}

/// Whether the entry `name` of the data directory was left by an interrupted rebuild. `below` lists the entries of the rebuild's
/// temporary node directory.
fn is_left_over(name: &str, below: &[String]) -> bool {
    let is_below = |name: &str| below.iter().any(|other| other == name);
    // `data` and `log` are common names, so they may be the user's. Treat them as leftovers only if the temporary node directory
    // is complete and they have been moved out of it.
    let is_moving = is_below(IDENTITY);
    let is_moved = is_moving && !is_below(name) && NODE_ENTRIES.contains(&name.strip_suffix(".new").unwrap_or(name));
    is_moved || [UNFINISHED, LOCK].contains(&name)
}

/// Checks that the directory is empty or holds only an interrupted rebuild, empties it, and marks it as incomplete.
fn clear(data: &Path) -> Result<(), Failure> {
    let mut found = names(data)?;
    found.retain(|name| name != LOST_AND_FOUND);
    let (mark, is_marked) = (data.join(UNFINISHED), found.iter().any(|name| name == UNFINISHED));
    let below = names(&mark.join(NODE))?;
    if let Some(name) = found.iter().find(|name| !is_marked || !is_left_over(name, &below)) {
        return Err(not_empty(data, format_args!("`{name}`")));
    }
    if let Some(name) = names(&mark)?.iter().find(|name| ![NODE, SOURCES].contains(&name.as_str())) {
        return Err(not_empty(data, format_args!("`{UNFINISHED}/{name}`")));
    }
    // Remove the marker folder last, so that the directory is still recognized as incomplete if this is interrupted.
    found.sort_by_key(|name| name == UNFINISHED);
    for name in found {
        let path = data.join(name);
        let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
        removed.map_err(|error| Failure::file(format!("removing {}", path.display()), &error))?;
    }
    let made = create_dir(&mark);
    made.map_err(|error| Failure::file(format!("making {}", data.display()), &error))
}

/// Moves the node's files up into the data directory, `IDENTITY` last.
fn move_up(data: &Path) -> Result<(), Failure> {
    let from = data.join(UNFINISHED).join(NODE);
    let (identity, rest): (Vec<_>, Vec<_>) =
        names(&from)?.into_iter().filter(|name| name != LOCK).partition(|name| name == IDENTITY);
    sync_folder(&from)?;
    for group in [rest, identity] {
        for name in group {
            let moved = std::fs::rename(from.join(&name), data.join(&name));
            moved.map_err(|error| Failure::file(format!("moving {name} to {}", data.display()), &error))?;
        }
        sync_folder(data)?;
    }
    let mark = data.join(UNFINISHED);
    if let Err(error) = std::fs::remove_dir_all(&mark) {
        // Once `IDENTITY` is in place, the directory is complete despite any leftovers.
        say(&format!("kontiki: {} is complete; {} can be removed ({error})", data.display(), mark.display()));
    }
    sync_folder(data)
}

#[cfg(test)]
mod tests;

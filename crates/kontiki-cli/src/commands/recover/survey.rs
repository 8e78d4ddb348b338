//! Opens the copies of the surviving data directories, replays their Raft logs, and chooses the
//! replica from which each key is recovered.
//!
//! ```text
//!   every replica: replay the entries known to be committed ── splits create children, whose logs are replayed too
//!   choose ──> the chosen replicas, from right to left: replay the rest of the log ──> choose again, until nothing changes
//! ```
//!
//! **Invariant:** entries that may be uncommitted are applied only by a replica that was chosen to
//! supply rows, or that has the most up-to-date log of its partition. Otherwise a split whose entry
//! a later leader has overwritten could take precedence over that leader's writes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kontiki::access::{Mode, Policy, Rules};
use kontiki::admin::offline::{Decision, Partitioning, Replayed, Salvaged, Survivor, TxnId};
use kontiki::admin::{ClusterId, Descriptor, KeyRange, NamespaceId, PartitionId, Replication, key};
use kontiki::{Error, NodeId, Version};
use kontiki_backup::shared::SavedRow;
use kontiki_client::rpc::pinned::Revision;

use super::choice::{self, Piece, SurvivingReplica};
use super::source;
use crate::failure::Failure;
use crate::log::note;

/// Everything that was found in the surviving directories.
pub struct Survey {
    pub cluster: ClusterId,
    pub cluster_name: String,
    /// The whole key space as ordered ranges, each with the replica that supplies its rows.
    pub pieces: Vec<Piece>,
    /// The error for each replica that could not be read.
    pub broken: BTreeMap<PartitionId, BTreeMap<NodeId, String>>,
    /// The settings for splits and merges, or the defaults if no replica of the system partition
    /// survives.
    pub partitioning: Partitioning,
    /// The replication factors, if a replica of the system partition survives.
    pub replication: Option<Replication>,
    /// What damage has cost each damaged directory.
    pub salvaged: BTreeMap<NodeId, Salvaged>,
    /// The nodes that would not serve if they were started on these directories, with the reasons.
    pub refusals: BTreeMap<NodeId, String>,
    survivors: BTreeMap<NodeId, Survivor>,
    held: Vec<SurvivingReplica>,
    decisions: BTreeMap<TxnId, Decision>,
}

impl Survey {
    /// Copies the data directories into the folder `sources`, and chooses the replica from which
    /// each key is recovered.
    pub fn new(from: &[PathBuf], sources: &Path) -> Result<Self, Failure> {
        let mut salvaged = BTreeMap::new();
        let survivors = open(from, sources, &mut salvaged)?;
        let Some(first) = survivors.values().next() else {
            return Err(Failure::usage("give at least one --from DIR"));
        };
        let mut survey = Self {
            cluster: first.identity().cluster,
            cluster_name: first.identity().cluster_name.clone(),
            pieces: Vec::new(),
            broken: BTreeMap::new(),
            partitioning: Partitioning::default(),
            replication: None,
            salvaged,
            refusals: BTreeMap::new(),
            survivors,
            held: Vec::new(),
            decisions: BTreeMap::new(),
        };

        for node in survey.survivors.keys().copied().collect::<Vec<_>>() {
            survey.look(node, true).map_err(|error| of_node(error, node))?;
        }

        survey.refusals = Survivor::refusals(survey.survivors.values());

        survey.replay_chosen()?;
        let map = survey.read_system()?;
        survey.pieces = choice::pieces(&survey.held, &map);

        for piece in &survey.pieces {
            // A transaction's commit decision is stored by the partition that holds its anchor key.
            // Take only the decisions whose anchor key is in this range, because a replica that has
            // missed a split is not authoritative for keys that have moved away.
            let Some(source) = &piece.source else { continue };
            survey.decisions.extend(
                survey.survivors[&source.node].replay(source.now.id)?.decisions_in(&piece.keys),
            );
        }
        Ok(survey)
    }

    /// Replays the committed entries of each replica on `node` that the survey has not recorded
    /// yet, and records the replica. Forgets replicas that no longer exist. `is_committed` means
    /// that only committed entries have been applied on this node so far.
    fn look(&mut self, node: NodeId, is_committed: bool) -> Result<(), Error> {
        let survivor = &self.survivors[&node];
        loop {
            let there: BTreeSet<PartitionId> = survivor.partitions()?.into_iter().collect();
            self.held.retain(|held| held.node != node || there.contains(&held.now.id));
            let known: BTreeSet<PartitionId> =
                self.held.iter().filter(|held| held.node == node).map(|held| held.now.id).collect();
            let is_broken = |partition: &PartitionId| {
                self.broken.get(partition).is_some_and(|nodes| nodes.contains_key(&node))
            };
            let Some(partition) =
                there.difference(&known).copied().find(|partition| !is_broken(partition))
            else {
                return Ok(());
            };

            match survivor.replica(partition) {
                Ok(found) => {
                    let replayed = survivor.replay_committed(partition)?;
                    if is_committed {
                        self.decisions.extend(replayed.decisions());
                    }
                    let mut held = SurvivingReplica::new(node, found);
                    catch_up(&mut held, &replayed);
                    held.is_damaged |=
                        self.affected_on(node).iter().any(|keys| keys.overlaps(&held.now.range));
                    held.committed = is_committed.then(|| held.now.clone());
                    self.held.push(held);
                }
                Err(error) => {
                    let told = format!("the replica on {node} cannot be read: {error}");
                    note(&format!("{partition}: {told}"));
                    self.broken.entry(partition).or_default().insert(node, told);
                }
            }
        }
    }

    /// Replays the rest of the chosen replicas' logs, in descending key order, because whether a
    /// merge takes effect depends on the last entries in the right-hand partition's log.
    fn replay_chosen(&mut self) -> Result<(), Failure> {
        let mut done = BTreeSet::new();
        loop {
            let mut next: Vec<&SurvivingReplica> =
                choice::to_replay(&self.held).filter(|held| !done.contains(&held.name())).collect();
            next.sort_by_key(|held| Reverse(&held.now.range.start));
            let next: Vec<_> = next.into_iter().map(SurvivingReplica::name).collect();
            if next.is_empty() {
                return Ok(());
            }
            for (node, partition) in next {
                done.insert((node, partition));
                self.replay(node, partition).map_err(|error| of_node(error, node))?;
            }
        }
    }

    fn replay(&mut self, node: NodeId, partition: PartitionId) -> Result<(), Error> {
        let Some(at) = self.held.iter().position(|held| held.name() == (node, partition)) else {
            return Ok(());
        };
        let is_void = |right, seal| choice::is_given_up(&self.held, node, right, seal);
        let replayed = self.survivors[&node].replay_unless(partition, is_void)?;
        catch_up(&mut self.held[at], &replayed);
        self.look(node, false)
    }

    /// Reads the partition settings and split keys. Returns the partition map, which also lists
    /// partitions that have no surviving replica.
    fn read_system(&mut self) -> Result<Vec<Descriptor>, Failure> {
        let Some(system) =
            choice::newest_log(self.held.iter().filter(|held| held.now.id == PartitionId::SYSTEM))
        else {
            note(
                "no replica of the system partition is left: partitions without a \
                 surviving replica cannot be listed",
            );
            return Ok(Vec::new());
        };
        if system.is_damaged {
            note(
                "the system partition is damaged: check the split keys and the limits of \
                 partitions afterwards",
            );
        }

        let replayed = self.survivors[&system.node].replay(PartitionId::SYSTEM)?;
        self.partitioning = replayed.partitioning()?;
        self.replication = replayed.replication()?;
        Ok(replayed.map()?.partitions)
    }

    fn affected_on(&self, node: NodeId) -> &[KeyRange] {
        self.salvaged.get(&node).map_or(&[], |salvaged| &salvaged.affected)
    }

    /// Returns the ranges that damage has affected in the replicas that supply them. They are
    /// disjoint, and in key order.
    pub fn affected(&self) -> Vec<KeyRange> {
        let mut all: Vec<KeyRange> = Vec::new();
        for piece in &self.pieces {
            let Some(source) = &piece.source else { continue };
            for keys in
                self.affected_on(source.node).iter().filter(|keys| keys.overlaps(&piece.keys))
            {
                let keys = keys.intersect(&piece.keys);
                match all.last_mut() {
                    Some(last) if last.end == keys.start => last.end = keys.end,
                    _ => all.push(keys),
                }
            }
        }
        all
    }

    /// Returns the newest access rules and namespace list found in any directory. If there are
    /// none, returns empty rules. Those require authentication if credentials were given or if some
    /// directory's rules are unreadable.
    pub fn policy(&self, has_credentials: bool) -> Policy {
        let (read, unread): (Vec<_>, Vec<_>) =
            self.survivors.values().map(Survivor::policy).partition(Result::is_ok);
        for error in unread.iter().filter_map(|rules| rules.as_ref().err()) {
            note(&format!("users, grants or the names of namespaces may be missing: {error}"));
        }
        let stored =
            read.into_iter().flatten().filter(|policy| *policy.rules() != Rules::default());
        let stored = stored.max_by_key(|policy| {
            let head = &policy.rules().head;
            (head.version, head.mode == Mode::Closed)
        });
        stored.unwrap_or_else(|| {
            Policy::new(Rules::empty(
                Rules::ASSUMED,
                if has_credentials || !unread.is_empty() { Mode::Closed } else { Mode::Open },
            ))
        })
    }

    /// Whether the cluster would serve all its keys if the nodes were started on these directories.
    pub fn is_healthy(&self) -> bool {
        self.salvaged.is_empty() && self.pieces.iter().all(|piece| self.would_serve(piece))
    }

    /// Whether a range has a quorum on the nodes that would serve.
    pub fn would_serve(&self, piece: &Piece) -> bool {
        piece.has_quorum_among(|node| !self.refusals.contains_key(&node))
    }

    /// Whether the directories hold no replica.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// The highest version that any replica has reached.
    pub fn clock(&self) -> Version {
        let decided = self.decisions.values().map(|decision| decision.version);
        self.held
            .iter()
            .filter(|held| !held.now.is_pinned())
            .map(|held| held.clock)
            .chain(decided)
            .max()
            .unwrap_or_default()
    }

    /// Returns the pinned (etcd-compatible) namespaces, each with the highest revision that any of
    /// its replicas has reached.
    pub fn pinned(&self) -> BTreeMap<NamespaceId, Revision> {
        let mut all: Vec<_> = self.held.iter().filter(|held| held.now.is_pinned()).collect();
        all.sort_by_key(|held| held.clock);
        all.into_iter()
            .map(|held| (key::namespace_of(&held.now.range.start), held.clock.0.cast_signed()))
            .collect()
    }

    /// Iterates over all user rows in key order, except keys attached to a lease.
    pub fn rows(&self) -> impl Iterator<Item = Result<(NamespaceId, SavedRow), Error>> {
        let taken = self
            .pieces
            .iter()
            .filter(|piece| !piece.is_system())
            .filter_map(|piece| Some((piece.source.as_ref()?, &piece.keys)));
        taken.flat_map(|(source, keys)| {
            let namespace = key::namespace_of(&keys.start);
            let rows: Box<dyn Iterator<Item = _>> = match self.survivors[&source.node]
                .resolve(source.now.id, &self.decisions)
            {
                Ok(resolved) if source.now.is_pinned() => Box::new(
                    resolved
                        .pairs()
                        .map(move |pair| pair.map(|pair| (namespace, SavedRow::of_pair(pair)))),
                ),
                Ok(resolved) => Box::new(resolved.rows_of_all(keys).map(|row| {
                    row.map(|(id, key, value, lifetime)| (id, SavedRow::of(key, value, lifetime)))
                })),
                Err(error) => Box::new(std::iter::once(Err(error))),
            };
            rows.filter_map(|row| row.map(|(id, kept)| Some((id, kept?))).transpose())
        })
    }
}

fn catch_up(held: &mut SurvivingReplica, replayed: &Replayed) {
    held.now = replayed.descriptor();
    held.applied_index = replayed.applied_index();
    held.seal = replayed.seal();
    held.clock = replayed.clock();
}

fn of_node(error: Error, node: NodeId) -> Failure {
    Failure::from(error).with_advice(format!(
        "the log of {node} cannot be replayed: if it is damaged, leave that directory out"
    ))
}

/// Copies and opens the data directories. They must belong to the same cluster, and to different
/// nodes. The damaged ones are added to `salvaged`.
fn open(
    from: &[PathBuf],
    sources: &Path,
    salvaged: &mut BTreeMap<NodeId, Salvaged>,
) -> Result<BTreeMap<NodeId, Survivor>, Failure> {
    let mut survivors = BTreeMap::<NodeId, Survivor>::new();
    let mut paths = BTreeMap::<NodeId, &PathBuf>::new();
    for (at, path) in from.iter().enumerate() {
        let (survivor, damage) = source::open(path, &sources.join((at + 1).to_string()))?;
        let identity = survivor.identity();
        if identity.cluster == ClusterId::default() {
            let lost = format!("{} has lost the id and the name of its cluster", path.display());
            if from.len() > 1 {
                return Err(Failure::bad_file(format!(
                    "{lost}; leave it out, or recover from it alone"
                )));
            }
            note(&format!(
                "{lost}; the new cluster is named `{}` unless you give --cluster-name",
                identity.cluster_name
            ));
        }

        if let Some(first) =
            survivors.values().next().filter(|first| first.identity().cluster != identity.cluster)
        {
            let dir = path.display();
            let own = identity.cluster;
            let other = first.identity().cluster;
            return Err(Failure::bad_file(format!(
                "{dir} belongs to the cluster {own}, the directories before it to {other}; give \
                 the directories of one cluster"
            )));
        }

        if let Some(first) = paths.insert(identity.node, path) {
            return Err(Failure::bad_file(format!(
                "{} and {} both belong to node {}; give the newer one only",
                first.display(),
                path.display(),
                identity.node
            )));
        }

        salvaged.extend(damage.map(|damage| (identity.node, damage)));
        survivors.insert(identity.node, survivor);
    }
    Ok(survivors)
}

//! Decides which replica each key is recovered from, and what may be lost. This module does no I/O.
//!
//! Among the replicas of one partition that hold a key, the replica with the most up-to-date log
//! wins, because in any majority that log contains every acknowledged write. Among partitions that
//! hold the key, the highest range epoch wins. The range epoch (`Epoch::bounds`) grows with each
//! split or merge, and never decreases for any given key.
//!
//! **Invariant:** a partition that a split created, but that has no stored state, contributes no
//! rows, however high its range epoch is.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki::admin::offline::{FoundReplica, LogEnd, VoterSets};
use kontiki::admin::{Descriptor, Finding, KeyRange, NamespaceId, PartitionId, ReplicaId, Seal};
use kontiki::{NodeId, Version};

/// A replica found in one of the surviving data directories.
#[derive(Clone, Debug)]
pub struct SurvivingReplica {
    pub node: NodeId,
    /// The replica's state as found on disk, before any of its log is replayed.
    pub found: FoundReplica,
    /// The partition's descriptor after replaying the log entries known to be committed. `None` if
    /// the replica was created by a split whose log entry may be uncommitted.
    pub committed: Option<Descriptor>,
    /// The partition's descriptor after the log entries replayed so far. The fields below describe
    /// the same point in the log.
    pub now: Descriptor,
    /// The last applied log index, or `None` if the replica has no stored state machine.
    pub applied_index: Option<u64>,
    pub seal: Option<Seal>,
    pub clock: Version,
    /// Whether damage has affected some of the replica's keys, or a check has found that it differs
    /// from the majority.
    pub is_damaged: bool,
}

impl SurvivingReplica {
    /// Creates the record of a replica that has not been replayed yet.
    pub fn new(node: NodeId, found: FoundReplica) -> Self {
        Self {
            node,
            committed: None,
            now: found.descriptor.clone(),
            applied_index: None,
            seal: None,
            clock: found.clock,
            is_damaged: is_outvoted(&found),
            found,
        }
    }

    /// Returns the node and partition that identify the replica.
    pub fn name(&self) -> (NodeId, PartitionId) {
        (self.node, self.now.id)
    }

    /// Returns whether the replica only stands in for replicas whose own records are lost. Its id
    /// and range mean nothing.
    pub fn is_stand_in(&self) -> bool {
        self.now.epoch.bounds == 0
    }

    /// Returns the finding because of which the replica's rows may be wrong: a check has outvoted
    /// the replica, or has found no majority. A finding about an only replica means damaged files,
    /// whose keys are listed exactly.
    pub fn failed_check(&self) -> Option<&Finding> {
        let is_undecided = |finding: &Finding| {
            finding.replaced.is_empty() && self.found.descriptor.voters().count() > 1
        };
        self.found
            .finding
            .as_ref()
            .filter(|finding| is_outvoted(&self.found) || is_undecided(finding))
    }

    /// Returns whether the replica has a stored state machine, or a log from which to build one.
    fn has_data(&self) -> bool {
        self.applied_index.is_some() || self.found.last > LogEnd::default()
    }

    /// Returns the sort key for choosing among partitions that hold the same key. If two partitions
    /// have the same range epoch, one of them comes from a split that was never committed, so a
    /// committed epoch ranks higher.
    fn rank(&self) -> (u64, bool, Version) {
        let range_epoch = self.now.epoch.bounds;
        (
            range_epoch,
            self.committed.as_ref().is_some_and(|committed| committed.epoch.bounds == range_epoch),
            self.clock,
        )
    }
}

fn is_outvoted(found: &FoundReplica) -> bool {
    found
        .finding
        .iter()
        .flat_map(|finding| &finding.replaced)
        .any(|replaced| replaced.id == found.replica)
}

/// A key range that belongs to one partition and is recovered from one replica.
#[derive(Clone, Debug)]
pub struct Piece {
    /// The range of internal keys.
    pub keys: KeyRange,
    /// The newest partition known to hold the range.
    pub partition: Option<Descriptor>,
    /// The replica that supplies the rows. It belongs to `partition`, or to a partition that held
    /// the range earlier.
    pub source: Option<SurvivingReplica>,
    /// Whether the `source` replica is a replica of `partition`, and has applied all splits and
    /// merges known to be committed.
    is_current: bool,
    /// The partition's replicas that were found in the surviving directories.
    seen: BTreeSet<ReplicaId>,
}

impl Piece {
    /// Whether this range belongs to the system partition.
    pub fn is_system(&self) -> bool {
        self.keys.start.is_empty()
    }

    /// Returns the id of the partition, if it is known.
    pub fn partition_id(&self) -> Option<PartitionId> {
        self.partition
            .as_ref()
            .filter(|known| known.epoch.bounds > 0 || self.is_system())
            .map(|known| known.id)
    }

    /// Returns the voters according to the newest log. The descriptor lags behind the log during a
    /// membership change, so the descriptor is used only if no log names the voters.
    fn voters(&self) -> VoterSets {
        let Some(partition) = &self.partition else { return Vec::new() };
        let own = self.source.as_ref().filter(|source| source.now.id == partition.id);
        let known = own.map(|source| &source.found.voters).filter(|sets| !sets.is_empty());
        let described = || partition.replicas.iter().filter(|replica| replica.votes());
        known.cloned().unwrap_or_else(|| {
            vec![described().map(|replica| (replica.id, replica.node)).collect()]
        })
    }

    /// Returns whether a quorum of the partition's voters survived and the source replica has the
    /// current key range, so that no acknowledged write can be missing.
    pub fn has_quorum(&self) -> bool {
        self.has_quorum_among(|_| true)
    }

    /// Like [`Piece::has_quorum`], with only the nodes for which `counts` returns true.
    pub fn has_quorum_among(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let seen = |set: &BTreeMap<ReplicaId, NodeId>| {
            set.iter()
                .filter(|(replica, node)| self.seen.contains(replica) && counts(**node))
                .count()
        };
        self.is_current && self.voters().iter().all(|set| seen(set) > set.len() / 2)
    }

    /// Returns the nodes of the voters that were not found in the surviving directories.
    pub fn not_seen(&self) -> BTreeSet<NodeId> {
        let voters = self.voters().into_iter().flatten();
        voters.filter(|(replica, _)| !self.seen.contains(replica)).map(|(_, node)| node).collect()
    }
}

/// Returns the replica with the most up-to-date log among the given replicas of one partition. On a
/// tie, returns the first that is not damaged.
pub fn newest_log<'a>(
    replicas: impl Iterator<Item = &'a SurvivingReplica>,
) -> Option<&'a SurvivingReplica> {
    let rank = |held: &SurvivingReplica| (held.found.last, !held.is_damaged);
    replicas.reduce(|best, other| if rank(other) > rank(best) { other } else { best })
}

/// Returns, for each partition, the replica with the most up-to-date log.
fn newest_of_each<'a>(
    replicas: impl Iterator<Item = &'a SurvivingReplica>,
) -> impl Iterator<Item = &'a SurvivingReplica> {
    let mut by_partition = BTreeMap::<PartitionId, Vec<&SurvivingReplica>>::new();
    replicas.for_each(|held| by_partition.entry(held.now.id).or_default().push(held));
    by_partition.into_values().filter_map(|replicas| newest_log(replicas.into_iter()))
}

fn source_of<'a>(held: &'a [SurvivingReplica], key: &[u8]) -> Option<&'a SurvivingReplica> {
    newest_of_each(held.iter().filter(|held| held.has_data() && held.now.range.contains(key)))
        .max_by_key(|held| held.rank())
}

/// Returns all start and end keys of the partitions, sorted. All keys between two neighbouring
/// bounds are recovered from the same replica.
fn boundaries<'a>(descriptors: impl Iterator<Item = &'a Descriptor>) -> BTreeSet<Bytes> {
    let ends = descriptors
        .flat_map(|descriptor| [descriptor.range.start.clone(), descriptor.range.end.clone()]);
    ends.chain([Bytes::new(), KeyRange::namespace(NamespaceId::DEFAULT).start]).collect()
}

/// Returns the replicas whose whole log must be replayed: those that supply rows, and the most
/// up-to-date replica of each partition, because its log may contain a split or merge.
pub fn to_replay(held: &[SurvivingReplica]) -> impl Iterator<Item = &SurvivingReplica> {
    let sources = boundaries(held.iter().map(|held| &held.now))
        .into_iter()
        .filter_map(|key| source_of(held, &key));
    let all = newest_of_each(held.iter().filter(|held| held.has_data())).chain(sources);
    all.map(|held| (held.name(), held)).collect::<BTreeMap<_, _>>().into_values()
}

/// Returns whether a merge, whose `Absorb` entry is in the log of `node`, was abandoned. That is
/// the case if the right-hand partition resumed work after it had been frozen (sealed) for the
/// merge.
pub fn is_given_up(
    held: &[SurvivingReplica],
    node: NodeId,
    right: PartitionId,
    seal: Seal,
) -> bool {
    let Some(sealed) =
        held.iter().find(|held| held.name() == (node, right) && held.seal == Some(seal))
    else {
        return true;
    };
    let before = sealed.now.epoch.bounds;
    let keys = &sealed.now.range;
    let joint = before.max(seal.into.epoch.bounds) + 1;
    held.iter().any(|other| {
        let is_unsealed = other.now.id == right
            && other.seal != Some(seal)
            && other.applied_index >= Some(seal.index);
        // Look for a partition that was split off the unmerged right-hand one. A descendant of the
        // merged partition would have a range epoch above `joint`.
        let is_heir = other.now.id != seal.into.partition
            && other.now.range.overlaps(keys)
            && (before + 1..=joint).contains(&other.now.epoch.bounds);
        is_unsealed || is_heir
    })
}

/// Divides the whole key space into ranges, in key order, each with its partition and the replica
/// that supplies its rows. `map` holds the descriptors from the system partition.
pub fn pieces(held: &[SurvivingReplica], map: &[Descriptor]) -> Vec<Piece> {
    let committed: Vec<&Descriptor> =
        held.iter().filter_map(|held| held.committed.as_ref()).chain(map).collect();
    let mut pieces: Vec<Piece> = Vec::new();
    for key in boundaries(held.iter().map(|held| &held.now).chain(committed.iter().copied())) {
        let piece = piece_from(key, held, &committed);
        let names = |piece: &Piece| {
            (
                piece.is_system(),
                piece.partition.as_ref().map(|known| known.id),
                piece.source.as_ref().map(SurvivingReplica::name),
            )
        };
        match pieces.last_mut() {
            Some(last) if names(last) == names(&piece) => last.is_current &= piece.is_current,
            Some(last) => {
                last.keys.end = piece.keys.start.clone();
                pieces.push(piece);
            }
            None => pieces.push(piece),
        }
    }
    pieces
}

fn piece_from(key: Bytes, held: &[SurvivingReplica], committed: &[&Descriptor]) -> Piece {
    let source = source_of(held, &key);
    let holders = committed.iter().copied().filter(|descriptor| descriptor.range.contains(&key));
    let is_source =
        |descriptor: &Descriptor| source.is_some_and(|source| source.now.id == descriptor.id);
    let partition = holders.chain(source.map(|source| &source.now));
    let partition = partition.max_by_key(|descriptor| {
        (descriptor.epoch.bounds, is_source(descriptor), descriptor.epoch.conf)
    });
    // An initial partition of a new cluster has no data until its Raft group has started, so its
    // empty replica is a valid source.
    let founder = |known: &Descriptor| {
        held.iter()
            .find(|held| held.now == *known && (known.epoch.conf, known.epoch.bounds) == (1, 1))
    };
    let source = source.or_else(|| partition.and_then(founder));
    let is_current = source.zip(partition).is_some_and(|(source, partition)| {
        let is_ahead = |other: &&Descriptor| {
            other.id == source.now.id && other.epoch.bounds > source.now.epoch.bounds
        };
        source.now.id == partition.id && !source.is_stand_in() && !committed.iter().any(is_ahead)
    });
    // A damaged replica may have lost entries that it had acknowledged. That is reported only if it
    // supplies the rows.
    let sources = held
        .iter()
        .filter(|held| !held.is_damaged || source.is_some_and(|source| source.node == held.node));
    let seen = partition.map_or_default(|partition| seen(partition, sources));
    Piece {
        keys: KeyRange::new(key, Bytes::new()),
        partition: partition.cloned(),
        source: source.cloned(),
        is_current,
        seen,
    }
}

/// Returns the surviving replicas of a partition. If the partition was created by a split, a node
/// that has not applied that split yet counts too, because it cannot have acknowledged any write to
/// the new partition.
fn seen<'a>(
    partition: &Descriptor,
    held: impl Iterator<Item = &'a SurvivingReplica>,
) -> BTreeSet<ReplicaId> {
    let replica = |held: &SurvivingReplica| {
        if held.now.id == partition.id && !held.is_stand_in() {
            return Some(held.found.replica);
        }
        let is_parent = held.now.range.contains_range(&partition.range)
            && held.now.epoch.bounds < partition.epoch.bounds;
        partition
            .replica_on(held.node)
            .filter(|_| is_parent && held.seal.is_none())
            .map(|replica| replica.id)
    };
    held.filter_map(replica).collect()
}

#[cfg(test)]
mod tests;

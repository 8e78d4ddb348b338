//! Decides for each key which replica it is taken from, and what may be lost. Pure: it touches no file.
//!
//! Among the replicas of one partition that hold a key, the newest log wins: what a majority has acknowledged is in the
//! newest log of any majority. Among partitions, the highest bounds number wins: for each key it only grows.
//!
//! **Invariant:** a child without a state gives no rows, however new its bounds are.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki::offline::{FoundReplica, LogEnd, VoterSets};
use kontiki::{Descriptor, KeyRange, NamespaceId, NodeId, PartitionId, ReplicaId, Seal, Version};

/// One replica in one directory.
#[derive(Clone, Debug)]
pub struct Held {
    pub node: NodeId,
    /// As it was before any replay.
    pub found: FoundReplica,
    /// Its descriptor by what it knows to be committed; `None` if the end of a log has borne it.
    pub committed: Option<Descriptor>,
    /// Its descriptor as far as it is replayed, like the fields below.
    pub now: Descriptor,
    /// `None`: it has no state.
    pub applied_index: Option<u64>,
    pub seal: Option<Seal>,
    pub clock: Version,
}

impl Held {
    /// A replica of which nothing is replayed.
    pub fn new(node: NodeId, found: FoundReplica) -> Self {
        Self { node, committed: None, now: found.descriptor.clone(), applied_index: None, seal: None, clock: found.clock, found }
    }

    /// Node and partition.
    pub fn name(&self) -> (NodeId, PartitionId) {
        (self.node, self.now.id)
    }

    /// Whether it has a state, or a log that makes one.
    fn has_data(&self) -> bool {
        self.applied_index.is_some() || self.found.last > LogEnd::default()
    }

    /// Of two partitions with one bounds number, one comes from a split that was never committed.
    fn rank(&self) -> (u64, bool, Version) {
        let bounds = self.now.epoch.bounds;
        (bounds, self.committed.as_ref().is_some_and(|committed| committed.epoch.bounds == bounds), self.clock)
    }
}

/// Keys that belong to one partition and are taken from one replica.
#[derive(Clone, Debug)]
pub struct Piece {
    /// Internal keys.
    pub keys: KeyRange,
    /// The newest partition that is known to hold them.
    pub partition: Option<Descriptor>,
    /// The replica that gives the rows: of that partition, or of one that held the keys before it.
    pub source: Option<Held>,
    /// Whether the source has the newest bounds that are known.
    is_current: bool,
    /// The replicas of the partition that were looked at.
    seen: BTreeSet<ReplicaId>,
}

impl Piece {
    /// Whether these are the keys of the system partition.
    pub fn is_system(&self) -> bool {
        self.keys.start.is_empty()
    }

    /// The voters, by the newest log. The descriptor is behind it in the middle of a change, and counts only where no
    /// log names voters.
    fn voters(&self) -> VoterSets {
        let Some(partition) = &self.partition else { return Vec::new() };
        let own = self.source.as_ref().filter(|source| source.now.id == partition.id);
        let known = own.map(|source| &source.found.voters).filter(|sets| !sets.is_empty());
        let described = || partition.replicas.iter().filter(|replica| replica.votes());
        known.cloned().unwrap_or_else(|| vec![described().map(|replica| (replica.id, replica.node)).collect()])
    }

    /// Whether no acknowledged write can be missing.
    pub fn has_quorum(&self) -> bool {
        let seen = |set: &BTreeMap<ReplicaId, NodeId>| set.keys().filter(|replica| self.seen.contains(replica)).count();
        self.is_current && self.voters().iter().all(|set| seen(set) > set.len() / 2)
    }

    /// The nodes of the voters that were not looked at.
    pub fn not_seen(&self) -> BTreeSet<NodeId> {
        let voters = self.voters().into_iter().flatten();
        voters.filter(|(replica, _)| !self.seen.contains(replica)).map(|(_, node)| node).collect()
    }
}

/// The first of the replicas of one partition that have the newest log.
pub fn newest_log<'a>(replicas: impl Iterator<Item = &'a Held>) -> Option<&'a Held> {
    replicas.reduce(|best, other| if other.found.last > best.found.last { other } else { best })
}

/// Of each partition, the replica with the newest log.
fn newest_of_each<'a>(replicas: impl Iterator<Item = &'a Held>) -> impl Iterator<Item = &'a Held> {
    let mut by_partition = BTreeMap::<PartitionId, Vec<&Held>>::new();
    replicas.for_each(|held| by_partition.entry(held.now.id).or_default().push(held));
    by_partition.into_values().filter_map(|replicas| newest_log(replicas.into_iter()))
}

fn source_of<'a>(held: &'a [Held], key: &[u8]) -> Option<&'a Held> {
    newest_of_each(held.iter().filter(|held| held.has_data() && held.now.range.contains(key))).max_by_key(|held| held.rank())
}

/// The keys at which an answer may change, in their order.
fn bounds<'a>(descriptors: impl Iterator<Item = &'a Descriptor>) -> BTreeSet<Bytes> {
    let ends = descriptors.flat_map(|descriptor| [descriptor.range.start.clone(), descriptor.range.end.clone()]);
    ends.chain([Bytes::new(), KeyRange::namespace(NamespaceId::DEFAULT).start]).collect()
}

/// The replicas whose whole log counts: the sources, and the newest of each partition, whose log may give it other keys.
pub fn to_replay(held: &[Held]) -> impl Iterator<Item = &Held> {
    let sources = bounds(held.iter().map(|held| &held.now)).into_iter().filter_map(|key| source_of(held, &key));
    let all = newest_of_each(held.iter().filter(|held| held.has_data())).chain(sources);
    all.map(|held| (held.name(), held)).collect::<BTreeMap<_, _>>().into_values()
}

/// Whether the merge of an `Absorb` in the log of `node` was given up: the right partition has gone on after its seal.
pub fn is_given_up(held: &[Held], node: NodeId, right: PartitionId, seal: Seal) -> bool {
    let Some(sealed) = held.iter().find(|held| held.name() == (node, right) && held.seal == Some(seal)) else { return true };
    let (before, keys) = (sealed.now.epoch.bounds, &sealed.now.range);
    let joint = before.max(seal.into.epoch.bounds) + 1;
    held.iter().any(|other| {
        let is_unsealed = other.now.id == right && other.seal != Some(seal) && other.applied_index >= Some(seal.index);
        // What comes of the joint partition has higher bounds than it.
        let is_heir = other.now.id != seal.into.partition
            && other.now.range.overlaps(keys)
            && (before + 1..=joint).contains(&other.now.epoch.bounds);
        is_unsealed || is_heir
    })
}

/// All keys in their order, with their partitions and sources. `map`: the descriptors of the system partition.
pub fn pieces(held: &[Held], map: &[Descriptor]) -> Vec<Piece> {
    let committed: Vec<&Descriptor> = held.iter().filter_map(|held| held.committed.as_ref()).chain(map).collect();
    let mut pieces: Vec<Piece> = Vec::new();
    for key in bounds(held.iter().map(|held| &held.now).chain(committed.iter().copied())) {
        let piece = piece_from(key, held, &committed);
        let names = |piece: &Piece| {
            (piece.is_system(), piece.partition.as_ref().map(|known| known.id), piece.source.as_ref().map(Held::name))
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

fn piece_from(key: Bytes, held: &[Held], committed: &[&Descriptor]) -> Piece {
    let source = source_of(held, &key);
    let holders = committed.iter().copied().filter(|descriptor| descriptor.range.contains(&key));
    let is_source = |descriptor: &Descriptor| source.is_some_and(|source| source.now.id == descriptor.id);
    let partition = holders.chain(source.map(|source| &source.now));
    let partition = partition.max_by_key(|descriptor| (descriptor.epoch.bounds, is_source(descriptor), descriptor.epoch.conf));
    // A partition of a new cluster is empty until its group has begun.
    let founder =
        |known: &Descriptor| held.iter().find(|held| held.now == *known && (known.epoch.conf, known.epoch.bounds) == (1, 1));
    let source = source.or_else(|| partition.and_then(founder));
    let is_current = source.zip(partition).is_some_and(|(source, partition)| {
        let is_ahead = |other: &&Descriptor| other.id == source.now.id && other.epoch.bounds > source.now.epoch.bounds;
        source.now.id == partition.id && !committed.iter().any(is_ahead)
    });
    let seen = partition.map(|partition| seen(partition, held)).unwrap_or_default();
    Piece { keys: KeyRange::new(key, Bytes::new()), partition: partition.cloned(), source: source.cloned(), is_current, seen }
}

/// A node whose parent has not borne the child yet counts too: it has acknowledged nothing of the child.
fn seen(partition: &Descriptor, held: &[Held]) -> BTreeSet<ReplicaId> {
    let replica = |held: &Held| {
        if held.now.id == partition.id {
            return Some(held.found.replica);
        }
        let is_parent = held.now.range.contains_range(&partition.range) && held.now.epoch.bounds < partition.epoch.bounds;
        partition.replica_on(held.node).filter(|_| is_parent && held.seal.is_none()).map(|replica| replica.id)
    };
    held.iter().filter_map(replica).collect()
}

#[cfg(test)]
mod tests;

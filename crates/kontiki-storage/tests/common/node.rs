//! The replicas of one node, in one engine, across splits and merges. The node records what it has
//! applied, so that a follower can apply the same entries in different batches.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_storage::engine::{Engine, MemoryEngine};
use kontiki_storage::machine::{Entry, Export, Import, Machine};
use kontiki_types::reshape::{Reshape, Seal, Split};
use kontiki_types::{
    Command, Descriptor, Effect, NodeId, PartitionId, PartitionMap, ReplicaId, Reply, encoding,
};

/// A command, and the leader's reply to it.
type Logged = (Command<Bytes>, Reply);

pub(crate) struct Node {
    engine: Arc<dyn Engine>,
    first: Vec<Descriptor>,
    pub(crate) machines: BTreeMap<PartitionId, Machine>,
    /// The entries of all partitions, in the order in which they were applied.
    log: Vec<(PartitionId, Logged)>,
    /// For each partition created by a split, its parent and its initial content hash.
    births: BTreeMap<PartitionId, (PartitionId, u64)>,
}

impl Node {
    pub(crate) fn new(first: &[Descriptor]) -> Self {
        let engine: Arc<dyn Engine> = MemoryEngine::new();
        let create = |it: &Descriptor| {
            (it.id, Machine::create(engine.clone(), it.clone(), ReplicaId(1)).expect("creates"))
        };
        let machines = first.iter().map(create).collect();
        Self { engine, first: first.to_vec(), machines, log: Vec::new(), births: BTreeMap::new() }
    }

    pub(crate) fn map(&self) -> PartitionMap {
        PartitionMap::new(
            self.machines
                .values()
                .map(|machine| Descriptor::clone(&machine.descriptor()))
                .collect(),
            vec![],
        )
    }

    pub(crate) fn holder(&self, key: &[u8]) -> &Machine {
        self.machines
            .values()
            .find(|machine| machine.descriptor().range.contains(key))
            .expect("every key has a holder")
    }

    pub(crate) fn apply(&mut self, partition: PartitionId, command: Command<Bytes>) -> Reply {
        let reply = self.apply_chunk(partition, [&command]).remove(0);
        self.log.push((partition, (command, reply.clone())));
        reply
    }

    fn apply_chunk<'c>(
        &mut self,
        partition: PartitionId,
        commands: impl IntoIterator<Item = &'c Command<Bytes>>,
    ) -> Vec<Reply> {
        let machine = self.machines.get_mut(&partition).expect("the partition is here");
        let encoded: Vec<_> = commands.into_iter().map(encoding::encode).collect();
        let indexed = (machine.applied_index() + 1..).zip(&encoded);
        let entries: Vec<_> = indexed
            .map(|(index, command)| Entry {
                index,
                position: b"p",
                membership: None,
                command: Some(command),
            })
            .collect();
        let applied = machine.apply(&entries).expect("applies");
        for effect in applied.effects {
            match effect {
                Effect::Born(child) => {
                    self.reopen(child.id);
                    self.births.insert(child.id, (partition, self.hash(child.id)));
                }
                Effect::Absorbed(right, _) => drop(self.machines.remove(&right)),
                Effect::MapChanged
                | Effect::DescriptorChanged(_)
                | Effect::CheckBegun
                | Effect::CheckEnded => {}
            }
        }
        applied.replies
    }

    /// Splits the partition that contains `at`, with `at` as the split key. Rejected if `at` is the
    /// partition's start, or if the partition is sealed (frozen for a merge).
    pub(crate) fn split(&mut self, at: Bytes, child_is_left: bool) -> Reply {
        let parent = self.holder(&at).descriptor();
        let child = PartitionId(100 + self.log.len() as u64);
        let split = Split { epoch: parent.epoch, at, child_is_left, child, first: NodeId(1) };
        self.reshape(
            parent.id,
            Reshape::Split { split, position: "p".into(), membership: "m".into() },
        )
    }

    /// Seals (freezes) `right` for a merge into `left`. Returns `None` if that is rejected.
    pub(crate) fn seal(&mut self, left: &Descriptor, right: &Descriptor) -> Option<Seal> {
        match self.reshape(right.id, Reshape::Seal { epoch: right.epoch, into: left.route() }) {
            Reply::Sealed(seal) => Some(seal),
            _ => None,
        }
    }

    /// Abandons a merge. Increments the left partition's range epoch so that it can no longer
    /// absorb the right one, and then unseals the right one. Does nothing if the left partition is
    /// itself sealed for a merge.
    pub(crate) fn give_up(&mut self, right: PartitionId) {
        let Some(seal) = self.machines[&right].reader().seal() else { return };
        let left = self.machines.get(&seal.into.partition).map(Machine::descriptor);
        if let Some(left) = left.filter(|left| left.epoch == seal.into.epoch) {
            let mut descriptor = Descriptor::clone(&left);
            descriptor.epoch.bounds += 1;
            if matches!(
                self.apply(left.id, Command::SetDescriptor { descriptor }),
                Reply::Rejected(_)
            ) {
                return;
            }
        }
        self.reshape(right, Reshape::Unseal { seal });
    }

    pub(crate) fn reshape(&mut self, partition: PartitionId, reshape: Reshape) -> Reply {
        self.apply(partition, Command::Reshape(Box::new(reshape)))
    }

    /// Reads a replica from the engine, as after a restart.
    pub(crate) fn reopen(&mut self, partition: PartitionId) {
        self.machines.insert(
            partition,
            Machine::open(self.engine.clone(), partition).expect("opens").expect("is there"),
        );
    }

    /// Moves all replicas to another engine by snapshots.
    pub(crate) fn move_by_snapshots(&mut self) {
        let mut new = Self::new(&self.map().partitions);
        for (partition, machine) in &mut new.machines {
            let export = self.export(*partition);
            if export.header().position.is_some() {
                let mut import =
                    Import::begin(&*new.engine, export.header().clone()).expect("begins");
                while let Some(from) = import.next() {
                    import
                        .add(&export.chunk(from, 200).expect("reads").expect("a chunk"))
                        .expect("adds");
                }
                machine.install(import).expect("installs");
            }
        }
        self.engine = new.engine;
        self.machines = new.machines;
    }

    /// One record of the engine.
    pub(crate) fn record(&self, key: &[u8]) -> Option<Bytes> {
        self.engine.get(key).expect("reads")
    }

    fn export(&self, partition: PartitionId) -> Export {
        Machine::export(self.engine.view(), partition).expect("reads").expect("is there")
    }

    fn hash(&self, partition: PartitionId) -> u64 {
        self.export(partition).content_hash().expect("reads")
    }

    /// Checks a follower that applies each log as late as possible, and so in the largest batches.
    /// The follower must return the same replies, create the same children and end in the same
    /// state.
    pub(crate) fn check_follower(&self) {
        let mut follower = Self::new(&self.first);
        let mut waiting = BTreeMap::<_, Vec<_>>::new();
        for (partition, logged) in &self.log {
            if let (Command::Reshape(reshape), Reply::Descriptor(_)) = logged
                && let Reshape::Absorb { right, .. } = **reshape
            {
                self.catch_up(&mut follower, &mut waiting, right);
            }
            waiting.entry(*partition).or_default().push(logged);
        }
        self.machines
            .keys()
            .for_each(|partition| self.catch_up(&mut follower, &mut waiting, *partition));
        assert_eq!(follower.births, self.births, "the children differ at their entry 0");
        assert_eq!(
            Machine::list(&*follower.engine).expect("lists"),
            self.machines.keys().copied().collect::<Vec<_>>()
        );
        self.machines.keys().for_each(|partition| {
            assert_eq!(follower.hash(*partition), self.hash(*partition), "{partition}")
        });
    }

    fn catch_up(
        &self,
        follower: &mut Self,
        waiting: &mut BTreeMap<PartitionId, Vec<&Logged>>,
        partition: PartitionId,
    ) {
        if !follower.machines.contains_key(&partition) {
            self.catch_up(follower, waiting, self.births[&partition].0);
        }
        if let Some(chunk) = waiting.remove(&partition) {
            let replies = follower.apply_chunk(partition, chunk.iter().map(|(command, _)| command));
            assert!(
                replies.iter().eq(chunk.iter().map(|(_, reply)| reply)),
                "{partition} answers otherwise in one chunk"
            );
        }
    }
}

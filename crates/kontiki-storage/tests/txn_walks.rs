//! Random walks of the two-phase commit through real state machines: messages come late, twice or never, coordinators double
//! and die, keepers interfere, sessions forget, clocks are in any order, replicas restart and are replaced by snapshots.
//!
//! The judge is a store without partitions, in which a transaction happens whole at the instant of its `Commit`. After each
//! event, every read that does not wait must agree with it. `PROPTEST_CASES=100000` walks for longer.
#![allow(clippy::unwrap_used, reason = "a test: proptest reports the panic with its walk")]

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_storage::engine::{Engine, MemoryEngine};
use kontiki_storage::machine::{Entry, Import, Machine};
use kontiki_types::read::ReadData;
use kontiki_types::txn::{Branch, Commit, Outcome, Step, StepReply, Txn, TxnId, TxnStep, Vote};
use kontiki_types::{
    Command, Condition, Descriptor, Epoch, KeyRange, NamespaceId, NodeId, Op, OpResult, PartitionId, PartitionMap, Read, Reject,
    ReplicaId, Reply, RequestId, SessionId, Version, Write, WriteReply, encoding, key,
};
use proptest::prelude::*;

const PARTITIONS: usize = 3;
const KEYS: usize = 2 * PARTITIONS;

fn key_at(number: usize) -> Bytes {
    key::internal(NamespaceId::DEFAULT, &[b'a' + number as u8])
}

fn keys_in(range: KeyRange) -> impl Iterator<Item = usize> {
    (0..KEYS).filter(move |number| range.contains(&key_at(*number)))
}

/// The store without partitions.
#[derive(Default)]
struct Judge {
    rows: [BTreeMap<Version, Option<Bytes>>; KEYS],
    /// The highest version at which each key was read or written: no row may appear at or below it.
    fixed: [Version; KEYS],
}

impl Judge {
    fn row(&self, key: usize, at: Version) -> Option<(Version, Bytes)> {
        let (version, value) = self.rows[key].range(..=at).next_back()?;
        Some((*version, value.clone()?))
    }

    fn version(&self, key: usize) -> Version {
        self.row(key, Version::MAX).map_or(Version::ZERO, |(version, _)| version)
    }

    fn holds(&self, condition: &Condition<Bytes>) -> bool {
        keys_in(condition.span()).all(|key| match condition {
            Condition::VersionIs { version, .. } => self.version(key) == *version,
            Condition::Unchanged { since, .. } => self.rows[key].keys().all(|version| version <= since),
            _ => unreachable!("never drawn"),
        })
    }

    fn apply(&mut self, txn: &Txn, branch: Branch, reply: &WriteReply) {
        let conditions = &txn.write.conditions;
        assert_eq!(conditions.iter().all(|condition| self.holds(condition)), branch == Branch::Then, "{txn:?}");
        let ops = if branch == Branch::Then { &txn.write.ops } else { txn.otherwise.as_ref().expect("an else branch") };
        let mut results = Vec::new();
        for op in ops {
            let value = if let Op::Put { value, .. } = op { Some(value.clone()) } else { None };
            let written: Vec<_> =
                keys_in(op.span()).filter(|key| value.is_some() || self.version(*key) > Version::ZERO).collect();
            for key in &written {
                assert!(reply.version > self.fixed[*key], "a commit changes what was read: {txn:?}");
                self.rows[*key].insert(reply.version, value.clone());
            }
            results.push(match op {
                Op::Put { .. } => OpResult::Put,
                Op::Delete { .. } => OpResult::Deleted { existed: !written.is_empty() },
                Op::DeleteRange { .. } => OpResult::DeletedRange { count: written.len() as u64, resume: None },
            });
        }
        assert_eq!(reply.results, results, "{txn:?}");
        for key in conditions.iter().map(Condition::span).chain(ops.iter().map(Op::span)).flat_map(keys_in) {
            self.fixed[key] = self.fixed[key].max(reply.version);
        }
    }
}

struct Replica {
    engine: Arc<dyn Engine>,
    machine: Machine,
    log: Vec<(Vec<u8>, Reply)>,
}

fn entry(index: usize, command: &[u8]) -> Entry<'_> {
    Entry { index: index as u64, position: b"p", membership: None, command: Some(command) }
}

impl Replica {
    fn new(descriptor: &Descriptor) -> Self {
        let engine: Arc<dyn Engine> = MemoryEngine::new();
        Self { machine: Machine::create(engine.clone(), descriptor.clone(), ReplicaId(1)).unwrap(), engine, log: vec![] }
    }

    fn apply(&mut self, command: &Command<Bytes>) -> Reply {
        let command = encoding::encode(command);
        let reply = self.machine.apply(&[entry(self.log.len(), &command)]).unwrap().replies.remove(0);
        self.log.push((command, reply.clone()));
        reply
    }

    fn export(&self) -> kontiki_storage::machine::Export {
        Machine::export(self.engine.view(), self.machine.partition()).unwrap().unwrap()
    }

    fn move_by_snapshot(&mut self) {
        let (export, mut new) = (self.export(), Self::new(&self.machine.descriptor()));
        let mut import = Import::begin(&*new.engine, export.header().clone()).unwrap();
        while let Some(from) = import.next() {
            import.add(&export.chunk(from, 200).unwrap().unwrap()).unwrap();
        }
        new.machine.install(import).unwrap();
        (self.engine, self.machine) = (new.engine, new.machine);
    }

    /// A follower that applies the whole log at once has the same replies and the same state.
    fn check_follower(&self) {
        let mut follower = Self::new(&self.machine.descriptor());
        let entries: Vec<_> = self.log.iter().enumerate().map(|(index, (command, _))| entry(index, command)).collect();
        assert!(follower.machine.apply(&entries).unwrap().replies.iter().eq(self.log.iter().map(|(_, reply)| reply)));
        assert_eq!(follower.export().content_hash().unwrap(), self.export().content_hash().unwrap());
    }
}

struct Walk {
    dice: std::vec::IntoIter<u8>,
    map: PartitionMap,
    replicas: Vec<Replica>,
    sessions: Vec<SessionId>,
    judge: Judge,
    /// By sequence number less one, each with its first answer.
    requests: Vec<(Txn, Option<Outcome>)>,
    /// The votes that the coordinators of each attempt have.
    votes: BTreeMap<TxnId, BTreeMap<usize, Vote>>,
    flying: Vec<(usize, TxnStep)>,
    /// Any of these may come again.
    sent: Vec<(usize, TxnStep)>,
}

impl Walk {
    fn new(dice: Vec<u8>) -> Self {
        let descriptor =
            |at| Descriptor::new(PartitionId(2 + at as u64), KeyRange::new(key_at(2 * at), key_at(2 * at + 2)), &[NodeId(1)]);
        let map = PartitionMap::new((0..PARTITIONS).map(descriptor).collect(), vec![]);
        let mut replicas: Vec<_> = map.partitions.iter().map(Replica::new).collect();
        let open = |replica: &mut Replica| match replica.apply(&Command::OpenSession { stamp_ms: 0 }) {
            Reply::SessionOpened(session) => session,
            other => panic!("{other:?}"),
        };
        let sessions = replicas.iter_mut().map(open).collect();
        let (judge, requests, votes, flying, sent) = Default::default();
        Self { dice: dice.into_iter(), map, replicas, sessions, judge, requests, votes, flying, sent }
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::from(self.dice.next().unwrap_or(0)) % bound
    }

    fn range(&mut self) -> (Bytes, Bytes) {
        let start = self.below(KEYS);
        (key_at(start), key_at(KEYS.min(start + self.below(4))))
    }

    fn ops(&mut self) -> Vec<Op<Bytes>> {
        let value = Bytes::from(self.dice.len().to_string());
        let ops = (0..=self.below(2)).map(|_| match (self.below(6), self.range()) {
            (0, (start, end)) => Op::DeleteRange { start, end },
            (1, (key, _)) => Op::Delete { key },
            (_, (key, _)) => Op::Put { key, value: value.clone() },
        });
        ops.collect()
    }

    fn draw(&mut self) -> Txn {
        let conditions = (0..self.below(3)).map(|_| match (self.below(3), self.below(KEYS), self.range()) {
            (0, key, (start, end)) => Condition::Unchanged { start, end, since: self.judge.fixed[key] },
            (_, key, _) => Condition::VersionIs { key: key_at(key), version: self.judge.version(key) },
        });
        let write = Write { conditions: conditions.collect(), epoch: self.epoch(), request: None, ops: self.ops() };
        Txn { otherwise: (self.below(3) == 0).then(|| self.ops()), ..write.into() }
    }

    fn epoch(&self) -> Epoch {
        self.map.partitions[0].epoch
    }

    fn apply(&mut self, at: usize, step: Step<Bytes>) -> StepReply {
        let stamp_ms = if self.below(3) == 0 { self.judge.fixed.iter().max().unwrap().ms() + 1 } else { 0 };
        match self.replicas[at].apply(&Command::Steps { stamp_ms, after: Version::ZERO, steps: vec![step] }) {
            Reply::Steps(mut replies) => replies.remove(0),
            other => panic!("{other:?}"),
        }
    }

    fn request(&self, txn: TxnId) -> (Txn, usize) {
        let request = self.requests[txn.sequence as usize - 1].0.clone();
        let home = self.map.index_of(request.anchor()).unwrap();
        (request, home)
    }

    /// Sends the next steps of an attempt's coordinator: all prepares at its start, and the commit with the last vote.
    fn coordinate(&mut self, txn: TxnId, starts: bool) {
        let (request, home) = self.request(txn);
        let (anchor, mut parts) = (Bytes::copy_from_slice(request.anchor()), request.cut(&self.map).unwrap());
        let (part, votes) = (parts.remove(&home).unwrap(), self.votes.entry(txn).or_default());
        if votes.len() == parts.len() {
            let mut vote = Vote::default();
            votes.values().for_each(|one| vote.merge(one.clone()));
            let others = parts.keys().map(|at| self.map.partitions[*at].range.clone()).collect();
            self.flying.push((home, TxnStep::Commit(Commit { txn, acknowledged_below: 0, anchor, part, others, vote })));
        } else if starts {
            self.flying.extend(parts.into_iter().map(|(at, part)| (at, TxnStep::Prepare { txn, anchor: anchor.clone(), part })));
        }
    }

    fn deliver(&mut self, (at, step): (usize, TxnStep)) {
        self.sent.push((at, step.clone()));
        match (self.apply(at, Step::Txn(self.epoch(), Box::new(step.clone()))), step) {
            (StepReply::Voted(vote), TxnStep::Prepare { txn, .. }) => {
                self.votes.entry(txn).or_default().insert(at, vote);
                self.coordinate(txn, false);
            }
            (StepReply::Locked(_), TxnStep::Prepare { txn, .. }) => {
                self.flying.push((self.request(txn).1, TxnStep::Abort { txn }))
            }
            (StepReply::Decided { decision, outcome }, TxnStep::Abort { txn } | TxnStep::Commit(Commit { txn, .. })) => {
                let others = self.request(txn).0.cut(&self.map).unwrap().into_keys().filter(|other| *other != at);
                self.flying.extend(others.map(|other| (other, TxnStep::Resolve { txn, decision })));
                self.answer(txn, outcome);
            }
            (reply, _) => assert_eq!(reply, StepReply::Done),
        }
    }

    fn answer(&mut self, txn: TxnId, outcome: Outcome) {
        let (request, first) = &mut self.requests[txn.sequence as usize - 1];
        match (&outcome, &first) {
            (Outcome::Rejected(Reject::SessionExpired { .. }), _) => return,
            (_, Some(first)) => assert_eq!(outcome, *first, "a repeat gets the first answer"),
            (Outcome::Aborted(attempt), None) if *attempt < 2 => {
                return self.coordinate(TxnId { attempt: attempt + 1, ..txn }, true);
            }
            (Outcome::Aborted(_), None) => return,
            (Outcome::Applied(reply), None) => self.judge.apply(request, Branch::Then, reply),
            (Outcome::Otherwise(reply), None) => self.judge.apply(request, Branch::Else, reply),
            (Outcome::Rejected(reject), None) => assert!(matches!(reject, Reject::ConditionFailed { .. }), "{reject}"),
        }
        *first = Some(outcome);
    }

    fn hand_in(&mut self) {
        let mut request = self.draw();
        let home = self.map.index_of(request.anchor()).unwrap();
        self.requests.push((request.clone(), None));
        let (session, sequence) = (self.sessions[home], self.requests.len() as u64);
        if request.otherwise.is_some() || !request.lies_in(&self.map.partitions[home].range) {
            return self.coordinate(TxnId { session, sequence, fingerprint: 0, attempt: 0 }, true);
        }
        request.write.request = (self.below(3) == 0).then_some(RequestId { session, sequence, acknowledged_below: sequence });
        match self.apply(home, Step::Write(request.write.clone())) {
            StepReply::Written(reply) => self.judge.apply(&request, Branch::Then, &reply),
            StepReply::Locked(_) => {}
            refused => assert!(!request.write.conditions.iter().all(|condition| self.judge.holds(condition)), "{refused:?}"),
        }
    }

    fn keep(&mut self, at: usize) {
        let reader = self.replicas[at].machine.reader();
        for (txn, held) in reader.locks().iter() {
            self.flying.push((self.map.index_of(&held.anchor).unwrap(), TxnStep::Abort { txn }));
        }
        for (txn, decided) in reader.decisions().all() {
            for range in &decided.others {
                self.deliver((
                    self.map.index_of(&range.start).unwrap(),
                    TxnStep::Resolve { txn, decision: Some(decided.decision) },
                ));
            }
            self.flying.push((at, TxnStep::Forget { txns: vec![txn] }));
        }
    }

    /// Reads each key at the newest, and at each version that it has had.
    fn read_all(&mut self) {
        for key in 0..KEYS {
            let (reader, get) = (self.replicas[key / 2].machine.reader(), Read::Get { keys: vec![key_at(key)] });
            let older: Vec<_> = self.judge.rows[key].range(..=reader.clock()).map(|(version, _)| Some(*version)).collect();
            for at in older.into_iter().chain([None]) {
                let Ok(reply) = reader.try_read(&get, at).unwrap() else { continue };
                let ReadData::Values(mut rows) = reply.data else { panic!("rows") };
                assert_eq!(
                    rows.remove(0).map(|row| (row.version, row.value)),
                    self.judge.row(key, at.unwrap_or(Version::MAX)),
                    "key {key} at {at:?}"
                );
                self.judge.fixed[key] = self.judge.fixed[key].max(at.unwrap_or(reply.clock));
            }
        }
    }

    fn run(mut self) {
        while self.dice.len() > 0 {
            let (at, pick) = (self.below(PARTITIONS), self.below(256));
            match self.below(32) {
                0 => self.replicas[at].move_by_snapshot(),
                1 | 2 => self.keep(at),
                3..6 if !self.sent.is_empty() => {
                    self.deliver(self.sent[self.sent.len() - 1 - pick % self.sent.len().min(30)].clone())
                }
                6 => drop(self.flying.pop()),
                10.. if !self.flying.is_empty() => {
                    let message = self.flying.swap_remove(pick % self.flying.len());
                    self.deliver(message);
                }
                _ => self.hand_in(),
            }
            self.read_all();
        }
        for round in 0..4 * PARTITIONS {
            self.keep(round % PARTITIONS);
            while let Some(message) = self.flying.pop() {
                self.deliver(message);
            }
        }
        self.read_all();
        for replica in &self.replicas {
            assert!(replica.machine.reader().locks().is_empty() && replica.machine.reader().decisions().all().is_empty());
            replica.check_follower();
        }
    }
}

proptest! {
    #[test]
    fn a_transaction_happens_whole_at_its_commit(dice in proptest::collection::vec(any::<u8>(), 0..3000)) {
        Walk::new(dice).run();
    }

    #[test]
    fn a_damaged_step_is_refused_or_applied_without_a_fault(dice in proptest::collection::vec(any::<u8>(), 400)) {
        let mut walk = Walk::new(dice);
        while walk.dice.len() > 0 {
            let Some((at, step)) = walk.flying.pop() else {
                walk.hand_in();
                continue;
            };
            let mut bytes = encoding::encode(&step);
            let place = walk.below(bytes.len());
            bytes[place] ^= 1 << walk.below(8);
            if let Ok(damaged) = encoding::decode(&bytes) {
                let (mut replica, steps) = (Replica::new(&walk.map.partitions[at]), vec![Step::Txn(walk.epoch(), damaged)]);
                replica.apply(&Command::OpenSession { stamp_ms: 0 });
                replica.apply(&Command::Steps { stamp_ms: 0, after: Version::ZERO, steps });
                replica.move_by_snapshot();
            }
            walk.deliver((at, step));
        }
    }
}

//! Random walks of the two-phase commit on real state machines. Messages are delayed, duplicated or
//! lost. Coordinators are duplicated, die and use stale maps, and transaction resolvers interfere.
//! Sessions forget replies and are evicted, and clocks are arbitrarily skewed. Replicas restart and
//! are replaced by snapshots. Partitions split and merge, and merges are abandoned.
//!
//! The checker (`Judge`) is a store without partitions, in which a transaction takes effect
//! atomically at its `Commit`. After each event, every read that is not blocked must agree with it.
//! `PROPTEST_CASES=100000` runs more walks.
#![allow(clippy::unwrap_used, reason = "a test: proptest reports the panic with its walk")]

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_storage::sessions::fingerprint_txn;
use kontiki_types::command::Route;
use kontiki_types::limits::SESSION_AGE_MS_MAX;
use kontiki_types::read::ReadData;
use kontiki_types::reshape::{Reshape, Seal};
use kontiki_types::txn::{
    Branch, Commit, Decision, Outcome, Step, StepReply, Txn, TxnId, TxnStep, Vote,
};
use kontiki_types::{
    Command, Condition, Descriptor, Epoch, KeyRange, NamespaceId, NodeId, Op, OpResult,
    PartitionId, PartitionMap, Read, Reject, Reply, RequestId, SessionId, Version, Write,
    WriteReply, encoding, key,
};
use proptest::prelude::*;

use crate::common::node::Node;

/// The initial number of partitions.
const PARTITIONS: usize = 3;
const KEYS: usize = 2 * PARTITIONS;

fn key_at(number: usize) -> Bytes {
    key::internal(NamespaceId::DEFAULT, &[b'a' + number as u8])
}

fn keys_in(range: KeyRange) -> impl Iterator<Item = usize> {
    (0..KEYS).filter(move |number| range.contains(&key_at(*number)))
}

/// The reference model: a store without partitions.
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
            Condition::Unchanged { since, .. } => {
                self.rows[key].keys().all(|version| version <= since)
            }
            _ => unreachable!("never drawn"),
        })
    }

    fn apply(&mut self, txn: &Txn, branch: Branch, reply: &WriteReply) {
        let conditions = &txn.write.conditions;
        assert_eq!(
            conditions.iter().all(|condition| self.holds(condition)),
            branch == Branch::Then,
            "{txn:?}"
        );

        let ops = if branch == Branch::Then {
            &txn.write.ops
        } else {
            txn.otherwise.as_ref().expect("an else branch")
        };
        let mut results = Vec::new();
        for op in ops {
            let value = if let Op::Put { value, .. } = op { Some(value.clone()) } else { None };
            let written: Vec<_> = keys_in(op.span())
                .filter(|key| value.is_some() || self.version(*key) > Version::ZERO)
                .collect();
            for key in &written {
                assert!(
                    reply.version > self.fixed[*key],
                    "a commit changes what was read: {txn:?}"
                );
                self.rows[*key].insert(reply.version, value.clone());
            }

            results.push(match op {
                Op::Put { .. } => OpResult::Put,
                Op::Delete { .. } => OpResult::Deleted { existed: !written.is_empty() },
                Op::DeleteRange { .. } => {
                    OpResult::DeletedRange { count: written.len() as u64, resume: None }
                }
                Op::PutFor { .. }
                | Op::Append { .. }
                | Op::Grant { .. }
                | Op::End { .. }
                | Op::Touch { .. }
                | Op::Add { .. }
                | Op::PutKeepingTtl { .. } => unreachable!("never drawn"),
            });
        }
        assert_eq!(reply.results, results, "{txn:?}");

        for key in
            conditions.iter().map(Condition::span).chain(ops.iter().map(Op::span)).flat_map(keys_in)
        {
            self.fixed[key] = self.fixed[key].max(reply.version);
        }
    }
}

/// A transaction step in flight.
#[derive(Clone)]
struct Message {
    to: Route,
    step: TxnStep,
    /// The coordinator that waits for the answer, if any does.
    from: Option<usize>,
}

/// Coordinates one attempt, using the partition map that it started with.
struct Coordinator {
    txn: TxnId,
    map: PartitionMap,
    votes: BTreeMap<PartitionId, Vote>,
}

struct Request {
    txn: Txn,
    session: SessionId,
    first_answer: Option<Outcome>,
}

struct Walk {
    dice: std::vec::IntoIter<u8>,
    node: Node,
    /// Every partition map so far.
    maps: Vec<PartitionMap>,
    /// The client's session with each partition.
    sessions: BTreeMap<PartitionId, SessionId>,
    judge: Judge,
    /// The requests, indexed by sequence number minus one.
    requests: Vec<Request>,
    /// `None` for a coordinator that has died or finished.
    coordinators: Vec<Option<Coordinator>>,
    flying: Vec<Message>,
    /// The delivered messages, any of which may be delivered again.
    sent: Vec<Message>,
    /// All seals so far, each of which froze a partition for a merge. The merge may be attempted
    /// with any of them at any time, even after it was abandoned.
    seals: Vec<(PartitionId, Seal)>,
}

impl Walk {
    fn new(dice: Vec<u8>) -> Self {
        let descriptor = |at| {
            Descriptor::new(
                PartitionId(2 + at as u64),
                KeyRange::new(key_at(2 * at), key_at(2 * at + 2)),
                &[NodeId(1)],
            )
        };
        let node = Node::new(&(0..PARTITIONS).map(descriptor).collect::<Vec<_>>());
        Self {
            dice: dice.into_iter(),
            maps: vec![node.map()],
            node,
            sessions: Default::default(),
            judge: Default::default(),
            requests: Default::default(),
            coordinators: Default::default(),
            flying: Default::default(),
            sent: Default::default(),
            seals: Default::default(),
        }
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
        let conditions =
            (0..self.below(3)).map(|_| match (self.below(3), self.below(KEYS), self.range()) {
                (0, key, (start, end)) => {
                    Condition::Unchanged { start, end, since: self.judge.fixed[key] }
                }
                (_, key, _) => {
                    Condition::VersionIs { key: key_at(key), version: self.judge.version(key) }
                }
            });
        let write = Write {
            conditions: conditions.collect(),
            epoch: Epoch::default(),
            request: None,
            ops: self.ops(),
        };
        Txn { otherwise: (self.below(3) == 0).then(|| self.ops()), ..write.into() }
    }

    fn map(&self) -> &PartitionMap {
        self.maps.last().unwrap()
    }

    /// Usually returns the current partition map, and otherwise one of the two before it.
    fn some_map(&mut self) -> PartitionMap {
        let back = self.below(8).saturating_sub(5);
        self.maps[self.maps.len().saturating_sub(1 + back)].clone()
    }

    /// Applies a step. Returns `None` if the partition has a different range, is sealed (frozen for
    /// a merge) or is gone.
    fn apply(&mut self, partition: PartitionId, step: Step<Bytes>) -> Option<StepReply> {
        let stamp_ms =
            if self.below(3) == 0 { self.judge.fixed.iter().max().unwrap().ms() + 1 } else { 0 };
        self.node.machines.get(&partition)?;
        match self
            .node
            .apply(partition, Command::Steps { stamp_ms, after: Version::ZERO, steps: vec![step] })
        {
            Reply::Steps(mut replies) => replies
                .pop()
                .filter(|reply| !matches!(reply, StepReply::Rejected(Reject::StaleEpoch { .. }))),
            Reply::Rejected(Reject::StaleEpoch { .. }) => None,
            other => panic!("{other:?}"),
        }
    }

    fn request(&self, txn: TxnId) -> &Txn {
        &self.requests[txn.sequence as usize - 1].txn
    }

    /// Starts a coordinator, which sends all prepares.
    fn coordinate(&mut self, txn: TxnId) {
        let map = self.some_map();
        let from = self.coordinators.len();
        let anchor = Bytes::copy_from_slice(self.request(txn).anchor());
        for (at, part) in self
            .request(txn)
            .cut(&map)
            .unwrap()
            .into_iter()
            .filter(|(at, _)| map.index_of(&anchor) != Some(*at))
        {
            let step = TxnStep::Prepare { txn, anchor: anchor.clone(), part };
            self.flying.push(Message { to: map.partitions[at].route(), step, from: Some(from) });
        }
        self.coordinators.push(Some(Coordinator { txn, map, votes: BTreeMap::new() }));
        self.commit_if_voted(from);
    }

    fn commit_if_voted(&mut self, from: usize) {
        let Some(Coordinator { txn, map, votes }) = &self.coordinators[from] else { return };
        let anchor = Bytes::copy_from_slice(self.request(*txn).anchor());
        let mut parts = self.request(*txn).cut(map).unwrap();
        let home = map.index_of(&anchor).unwrap();
        let part = parts.remove(&home).unwrap();
        if votes.len() == parts.len() {
            let mut vote = Vote::default();
            votes.values().for_each(|one| vote.merge(one.clone()));
            let others = parts.keys().map(|at| map.partitions[*at].range.clone()).collect();
            let step = TxnStep::Commit(Commit {
                txn: *txn,
                acknowledged_below: 0,
                anchor,
                part,
                others,
                vote,
            });
            self.flying.push(Message { to: map.partitions[home].route(), step, from: Some(from) });
        }
    }

    fn abort(&mut self, txn: TxnId, from: Option<usize>) {
        let to = self.map().lookup(self.request(txn).anchor()).unwrap().route();
        self.flying.push(Message { to, step: TxnStep::Abort { txn }, from });
    }

    fn resolves(&self, txn: TxnId, decision: Option<Decision>, range: &KeyRange) -> Vec<Message> {
        let message = |holder: &Descriptor| Message {
            to: holder.route(),
            step: TxnStep::Resolve { txn, decision },
            from: None,
        };
        self.map().overlapping(range).map(message).collect()
    }

    /// Delivers a message, and returns whether the partition accepted the step.
    fn deliver(&mut self, message: Message) -> bool {
        self.sent.push(message.clone());
        let Message { to, step, from } = message;
        let reply = self.apply(to.partition, Step::Txn(to.epoch, Box::new(step.clone())));
        let is_taken = reply.is_some();
        let from = from.filter(|from| self.coordinators[*from].is_some());
        match (reply, step, from) {
            (Some(StepReply::Voted(vote)), _, Some(from)) => {
                if self.coordinators[from]
                    .as_mut()
                    .unwrap()
                    .votes
                    .insert(to.partition, vote)
                    .is_none()
                {
                    self.commit_if_voted(from);
                }
            }
            (
                None | Some(StepReply::Locked(_)),
                TxnStep::Prepare { txn, .. } | TxnStep::Commit(Commit { txn, .. }),
                Some(_),
            ) => {
                self.abort(txn, from);
            }
            (
                Some(StepReply::Decided { decision, outcome }),
                TxnStep::Abort { txn } | TxnStep::Commit(Commit { txn, .. }),
                _,
            ) => {
                // The coordinator notifies the participants, and each resolver that asked for the
                // outcome notifies its own partition.
                let parts = self.request(txn).cut(self.map()).unwrap();
                let is_told = |(at, it): &(usize, &Descriptor)| {
                    parts.contains_key(at)
                        || self.node.machines[&it.id]
                            .reader()
                            .locks()
                            .iter()
                            .any(|(held, _)| held == txn)
                };
                let told = self.map().partitions.iter().enumerate().filter(is_told);
                let resolves: Vec<_> =
                    told.flat_map(|(_, it)| self.resolves(txn, decision, &it.range)).collect();
                self.flying.extend(resolves);

                let is_led = from.and_then(|from| self.coordinators[from].take()).is_some();
                match outcome {
                    Outcome::Aborted(attempt) if is_led && attempt < 2 => {
                        self.coordinate(TxnId { attempt: attempt + 1, ..txn })
                    }
                    _ => {}
                }
                self.answer(txn.sequence, outcome);
            }
            (None | Some(StepReply::Done | StepReply::Voted(_) | StepReply::Locked(_)), ..) => {}
            (other, ..) => panic!("{other:?}"),
        }
        is_taken
    }

    fn answer(&mut self, sequence: u64, outcome: Outcome) {
        let Request { txn, session, first_answer } = &mut self.requests[sequence as usize - 1];
        match (&outcome, &first_answer) {
            (Outcome::Rejected(Reject::SessionExpired { .. }), _) => {
                return self.sessions.retain(|_, known| known != session);
            }
            (_, Some(first)) => assert_eq!(outcome, *first, "a repeat gets the first answer"),
            (Outcome::Aborted(_), None) => return,
            (Outcome::Pinned(_), None) => unreachable!("no partition of a walk is pinned"),
            (Outcome::Applied(reply), None) => self.judge.apply(txn, Branch::Then, reply),
            (Outcome::Otherwise(reply), None) => self.judge.apply(txn, Branch::Else, reply),
            (Outcome::Rejected(reject), None) => {
                assert!(matches!(reject, Reject::ConditionFailed { .. }), "{reject}")
            }
        }
        *first_answer = Some(outcome);
    }

    fn open_session(&mut self, partition: PartitionId, stamp_ms: u64) {
        if let Reply::SessionOpened(session) =
            self.node.apply(partition, Command::OpenSession { stamp_ms })
        {
            self.sessions.insert(partition, session);
        }
    }

    fn hand_in(&mut self) {
        let txn = self.draw();
        // With a stale partition map, the client may pick a session that the deciding partition has
        // inherited in a split or merge, or one that it does not know.
        let known = self
            .some_map()
            .lookup(txn.anchor())
            .and_then(|home| self.sessions.get(&home.id).copied());
        let home = self.node.holder(txn.anchor()).partition();
        if known.is_none() {
            self.open_session(home, 0);
        }
        let Some(session) = known.or(self.sessions.get(&home).copied()) else { return };
        self.requests.push(Request { txn, session, first_answer: None });
        self.send(self.requests.len() as u64);
    }

    /// Sends or resends a request. It is sent as a plain write if it now falls within one
    /// partition.
    fn send(&mut self, sequence: u64) {
        let Request { txn, session, first_answer } = &self.requests[sequence as usize - 1];
        let txn = txn.clone();
        let session = *session;
        let is_new = first_answer.is_none();
        let home = self.map().lookup(txn.anchor()).unwrap().clone();
        if txn.otherwise.is_some() || !txn.lies_in(&home.range) {
            return self.coordinate(TxnId {
                session,
                sequence,
                fingerprint: fingerprint_txn(&txn),
                attempt: 0,
            });
        }
        let acknowledged_below = if self.below(3) == 0 { sequence } else { 0 };
        let write = Write {
            epoch: home.epoch,
            request: Some(RequestId { session, sequence, acknowledged_below }),
            ..txn.write.clone()
        };
        match self.apply(home.id, Step::Write(write)) {
            Some(StepReply::Written(reply)) => self.answer(sequence, Outcome::Applied(reply)),
            Some(StepReply::Rejected(reject)) => {
                if is_new && matches!(reject, Reject::ConditionFailed { .. }) {
                    assert!(
                        !txn.write.conditions.iter().all(|condition| self.judge.holds(condition)),
                        "{reject}"
                    );
                }
                self.answer(sequence, Outcome::Rejected(reject));
            }
            None | Some(StepReply::Locked(_)) => {}
            Some(other) => panic!("{other:?}"),
        }
    }

    fn keep(&mut self, home: &Descriptor) {
        let reader = self.node.machines[&home.id].reader();
        reader.locks().iter().for_each(|(txn, _)| self.abort(txn, None));
        for (txn, decided) in reader.decisions().all() {
            let resolves: Vec<_> = decided
                .others
                .iter()
                .flat_map(|range| self.resolves(txn, Some(decided.decision), range))
                .collect();
            if resolves.into_iter().all(|resolve| self.deliver(resolve)) {
                self.flying.push(Message {
                    to: home.route(),
                    step: TxnStep::Forget { txns: vec![txn] },
                    from: None,
                });
            }
        }
    }

    /// Kills one of the newest coordinators. The messages that it has sent may or may not arrive.
    fn kill(&mut self, back: usize) {
        let Some(dead) = self.coordinators.len().checked_sub(1 + back % 3) else { return };
        self.coordinators[dead] = None;
        if self.below(2) == 0 {
            self.flying.retain(|message| message.from != Some(dead));
        }
    }

    fn reshape(&mut self, pick: usize) {
        let partitions = self.map().partitions.clone();
        let at = pick % partitions.len();
        let sealed = self.seals.len().checked_sub(1 + pick % 2).map(|at| self.seals[at]);
        match (self.below(8), sealed) {
            (0..3, _) => drop(self.node.split(key_at(pick % KEYS), pick >= 128)),
            (3..6, _) if at > 0 => {
                let seal = self.node.seal(&partitions[at - 1], &partitions[at]);
                self.seals.extend(seal.map(|seal| (partitions[at].id, seal)));
                if let Some(seal) = seal.filter(|_| pick >= 64) {
                    self.absorb(partitions[at].id, seal);
                }
            }
            (6, Some((right, seal))) => self.absorb(right, seal),
            _ => partitions.iter().for_each(|right| self.node.give_up(right.id)),
        }
        if self.node.map() != *self.map() {
            self.maps.push(self.node.map());
        }
    }

    fn absorb(&mut self, right: PartitionId, seal: Seal) {
        if self.node.machines.contains_key(&seal.into.partition) {
            self.node.reshape(seal.into.partition, Reshape::Absorb { right, seal });
        }
    }

    /// Reads each key at the newest version, and at each version that the key has had.
    fn read_all(&mut self) {
        for key in 0..KEYS {
            let reader = self.node.holder(&key_at(key)).reader();
            let get = Read::Get { keys: vec![key_at(key)] };
            let older: Vec<_> = self.judge.rows[key]
                .range(..=reader.clock())
                .map(|(version, _)| Some(*version))
                .collect();
            for at in older.into_iter().chain([None]).filter(|_| reader.seal().is_none()) {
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

    fn event(&mut self) {
        let key = self.below(KEYS);
        let pick = self.below(256);
        let home = self.node.holder(&key_at(key)).descriptor();
        let recent = |count: usize, among: usize| count - 1 - pick % count.min(among);

        match self.below(64) {
            0 if pick < 64 => self.node.move_by_snapshots(),
            0 => self.node.reopen(home.id),
            // Make the partition evict all its sessions.
            1 if pick < 128 => self.open_session(
                home.id,
                self.node.machines[&home.id].reader().clock().ms() + SESSION_AGE_MS_MAX + 1,
            ),
            2..5 => self.keep(&home),
            5..10 if !self.sent.is_empty() => {
                self.deliver(self.sent[recent(self.sent.len(), 30)].clone());
            }
            10 => drop(self.flying.pop()),
            11 => self.kill(pick),
            12..16 if !self.requests.is_empty() => {
                self.send(recent(self.requests.len(), 6) as u64 + 1)
            }
            16..20 => self.reshape(pick),
            25.. if !self.flying.is_empty() => {
                let message = self.flying.swap_remove(pick % self.flying.len());
                self.deliver(message);
            }
            _ => self.hand_in(),
        }
    }

    fn run(mut self) {
        while self.dice.len() > 0 {
            self.event();
            self.read_all();
        }
        // Abandon merges from left to right. Abandoning a merge increments the left partition's
        // epoch, which fails while that partition is itself sealed for a merge.
        self.node.map().partitions.iter().for_each(|right| self.node.give_up(right.id));
        self.maps.push(self.node.map());
        for _ in 0..4 {
            for home in self.map().partitions.clone() {
                self.keep(&home);
                while let Some(message) = self.flying.pop() {
                    self.deliver(message);
                }
            }
        }
        self.read_all();
        for reader in self.node.machines.values().map(|machine| machine.reader()) {
            assert!(
                reader.locks().is_empty()
                    && reader.decisions().all().is_empty()
                    && reader.seal().is_none()
            );
        }
        self.node.check_follower();
    }
}

proptest! {
    #[test]
    fn a_transaction_happens_whole_at_its_commit(
        dice in proptest::collection::vec(any::<u8>(), 0..3000)
    ) {
        Walk::new(dice).run();
    }

    #[test]
    fn a_damaged_step_is_refused_or_applied_without_a_fault(
        dice in proptest::collection::vec(any::<u8>(), 400)
    ) {
        let mut walk = Walk::new(dice);
        while walk.dice.len() > 0 {
            let Some(message) = walk.flying.pop() else {
                walk.hand_in();
                continue;
            };
            let mut bytes = encoding::encode(&message.step);
            let place = walk.below(bytes.len());
            bytes[place] ^= 1 << walk.below(8);
            if let Ok(damaged) = encoding::decode(&bytes) {
                let mut node = Node::new(&walk.map().partitions);
                let Route { partition, epoch } = message.to;
                node.apply(partition, Command::OpenSession { stamp_ms: 0 });
                node.apply(
                    partition,
                    Command::Steps {
                        stamp_ms: 0,
                        after: Version::ZERO,
                        steps: vec![Step::Txn(epoch, damaged)],
                    },
                );
                node.split(key_at(2 * (partition.0 as usize - 2) + 1), false);
                node.move_by_snapshots();
            }
            walk.deliver(message);
        }
    }
}

//! Seeded random walks that exercise keys with a TTL, leases and watchers on real state machines.
//! They include plain writes, commits, prepared writes that are resolved late, lease clocks that
//! differ between partitions, splits, merges, restarts, snapshots, and event buffers of any size.
//! After each event, every replica must agree with `model`. At the end, a follower that applies the
//! same entries in different batches must have the same content.

mod kept;
mod model;
mod uses;
mod watcher;

use std::collections::BTreeSet;

use bytes::Bytes;
use kontiki_storage::machine::MachineReader;
use kontiki_types::lease::{EndStep, LeaseId, Life, append_slot};
use kontiki_types::reshape::Reshape;
use kontiki_types::txn::{
    Branch, Commit, Decision, Outcome, Part, Step, StepReply, TxnId, TxnStep, Vote,
};
use kontiki_types::watch::{Filters, Frontier};
use kontiki_types::{
    Command, Descriptor, KeyRange, NamespaceId, Op, Reject, Reply, SessionId, Version, Write, key,
};

use self::model::{Model, Refusal};
use self::watcher::{Page, Watcher};
use crate::common::model::descriptor;
use crate::common::node::Node;

const SEEDS: u64 = 200;
const EVENTS: usize = 250;
/// The split keys. The `n`th is also the home key of lease `n`.
const KEYS: [&[u8]; 6] = [b"c", b"c\x00", b"d", b"e", b"m", b"x"];
/// The size of a large value. Three such values fill a page of events.
const LARGE_BYTES: usize = 350_000;

fn key_at(number: usize) -> Bytes {
    key::internal(NamespaceId::DEFAULT, KEYS[number])
}

fn all_leases() -> impl Iterator<Item = LeaseId> {
    (0..KEYS.len() as u64).map(LeaseId)
}

struct Walk {
    seed: u64,
    drawn: u64,
    node: Node,
    model: Model,
    session: SessionId,
    watchers: Vec<Watcher>,
    /// The rare cases that have occurred.
    seen: BTreeSet<&'static str>,
}

/// Random choices.
impl Walk {
    /// Returns a pseudorandom number below `bound`, using SplitMix64.
    fn below(&mut self, bound: usize) -> usize {
        self.drawn += 1;
        let z = (self.seed << 32 | self.drawn).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) as usize % bound
    }

    fn chance(&mut self, one_in: usize) -> bool {
        self.below(one_in) == 0
    }

    fn ms(&mut self) -> u64 {
        500 * (1 + self.below(4) as u64)
    }

    fn op(&mut self, own: &KeyRange) -> Op<Bytes> {
        let here: Vec<_> =
            (0..KEYS.len()).filter(|number| own.contains(&key_at(*number))).collect();
        let Some(number) = here.get(self.below(here.len().max(1))).copied() else {
            return Op::Put { key: own.start.clone(), value: Bytes::new() };
        };

        let key = key_at(number);
        let lease = LeaseId(number as u64);
        let any = self.below(KEYS.len());
        let bytes = if self.seed.is_multiple_of(16) && self.chance(3) {
            LARGE_BYTES
        } else {
            self.below(12)
        };
        let value = Bytes::from(vec![self.drawn as u8; bytes]);
        let life = Box::new(if self.chance(2) {
            Life::Ms(self.ms())
        } else {
            Life::Lease { lease: LeaseId(any as u64), at: key_at(any) }
        });

        match self.below(16) {
            0..2 => Op::Put { key, value },
            2 => Op::Delete { key },
            3 if self.chance(2) => Op::DeleteRange { start: key, end: own.end.clone() },
            3..9 => Op::PutFor { key, value, life },
            9..11 if KEYS[number] != b"c" => Op::Append {
                slot: append_slot(&[&key[..], b"/"].concat()),
                value,
                life: (!self.chance(4)).then_some(life),
            },
            11 => Op::End { lease, at: key },
            _ => Op::Grant { lease, at: key, ttl_ms: self.ms() },
        }
    }

    /// Creates a random watcher that starts at each partition's closed version, at or below which
    /// no new row can appear.
    fn watcher(&mut self) -> Watcher {
        let one = self.below(KEYS.len());
        let other = self.below(KEYS.len());
        let bits = self.below(64);
        let range = if self.chance(2) {
            descriptor().range
        } else {
            KeyRange::new(key_at(one.min(other)), key::successor(&key_at(one.max(other))))
        };
        let filters = Filters {
            keys_only: bits.is_multiple_of(8),
            with_previous: bits.is_multiple_of(3),
            without_puts: bits % 16 == 1,
            without_deletes: bits % 16 == 2,
            newest_only: bits % 16 == 3,
        };
        let began = Frontier::of(
            self.node
                .map()
                .partitions
                .iter()
                .map(|it| (it.range.clone(), self.reader(it).closed())),
        );
        Watcher::new(range, filters, began)
    }
}

impl Walk {
    fn new(seed: u64) -> Self {
        let mut node = Node::new(&[descriptor()]);
        let Reply::SessionOpened(session) =
            node.apply(descriptor().id, Command::OpenSession { stamp_ms: 0 })
        else {
            panic!("a session")
        };
        let mut walk = Self {
            seed,
            drawn: 0,
            node,
            model: Model::default(),
            session,
            watchers: Vec::new(),
            seen: BTreeSet::new(),
        };
        walk.watchers = (0..3).map(|_| walk.watcher()).collect();
        walk
    }

    fn reader(&self, of: &Descriptor) -> MachineReader {
        self.node.machines[&of.id].reader()
    }

    fn note(&mut self, what: &'static str, has_happened: bool) {
        self.seen.extend(has_happened.then_some(what));
    }

    /// Applies a step, with a lease clock timestamp if it needs one, as a leader does. Some
    /// timestamps are stale, like those of a deposed leader.
    fn apply(&mut self, home: &Descriptor, step: Step<Bytes>) -> StepReply {
        let stamp_ms = self.below(40) as u64;
        let after = Version::ZERO;
        let now = self.reader(home).ends().lock().led_ms();
        let command = if step.needs_time() {
            let led_ms = [now.saturating_sub(700), now, now + 1, now + 499, now + 500, now + 1000]
                [self.below(6)];
            self.model.pass(&home.range, led_ms.saturating_sub(now));
            Command::Led { led_ms, stamp_ms, after, steps: vec![step] }
        } else {
            Command::Steps { stamp_ms, after, steps: vec![step] }
        };
        let Reply::Steps(mut replies) = self.node.apply(home.id, command) else {
            panic!("replies")
        };
        replies.remove(0)
    }

    fn txn(&self, sequence: u64) -> TxnId {
        TxnId { session: self.session, sequence, fingerprint: 0, attempt: 0 }
    }

    /// Applies random operations in one of three ways: as a plain write, as the commit in a
    /// transaction's deciding partition, or as a participant's prepare.
    fn write(&mut self, home: &Descriptor) {
        let ops: Vec<_> = (0..=self.below(4)).map(|_| self.op(&home.range)).collect();
        let part = Part {
            conditions: vec![],
            ops: [(0..).zip(ops.clone()).collect(), vec![]],
            has_else: false,
        };
        let txn = self.txn(self.drawn);
        let anchor = home.range.start.clone();
        let step = match self.below(6) {
            0 => Step::Txn(home.epoch, Box::new(TxnStep::Prepare { txn, anchor, part })),
            1 => {
                let vote =
                    Vote { version: Version::from_ms(self.below(50) as u64), ..Vote::default() };
                let commit = Commit {
                    txn,
                    acknowledged_below: txn.sequence,
                    anchor,
                    part,
                    others: vec![],
                    vote,
                };
                Step::Txn(home.epoch, Box::new(TxnStep::Commit(commit)))
            }
            _ => Step::Write(Write {
                epoch: home.epoch,
                request: None,
                conditions: vec![],
                ops: ops.clone(),
            }),
        };

        let reply = self.apply(home, step);
        match (reply, self.model.plan(&ops, &home.range)) {
            (
                StepReply::Written(reply)
                | StepReply::Decided { outcome: Outcome::Applied(reply), .. },
                Ok(plan),
            ) => {
                assert_eq!(reply.results, plan.results);
                self.model.carry_out(&plan, &home.range, reply.version);
            }
            (StepReply::Voted(vote), Ok(plan)) => {
                assert!(
                    vote.results[0].iter().map(|(_, result)| result).eq(&plan.results),
                    "{vote:?}"
                );
                self.model.prepared.insert(txn.sequence, (vote.version, plan));
            }
            (
                StepReply::Locked(_) | StepReply::Decided { outcome: Outcome::Aborted(_), .. },
                Err(Refusal::Locked),
            ) => {}
            (
                StepReply::Rejected(reject)
                | StepReply::Decided { outcome: Outcome::Rejected(reject), .. },
                Err(Refusal::LeaseEnded),
            ) => {
                assert!(
                    ops.iter()
                        .filter_map(|op| op.life()?.at())
                        .any(|at| reject == Reject::lease_ended(at.clone())),
                    "{reject}"
                );
                self.note("a put under a lease that has ended", true);
            }
            (reply, plan) => panic!("{reply:?}, where the model says {:?}", plan.err()),
        }
    }

    /// Resolves a prepared transaction. Its commit version may be far below the clock, and may
    /// equal that of another write.
    fn resolve(&mut self) {
        let pick = self.below(self.model.prepared.len().max(1));
        let Some(sequence) = self.model.prepared.keys().nth(pick).copied() else { return };
        let (voted, plan) = self.model.prepared.remove(&sequence).expect("it is there");
        let version = Version(voted.0 + 1 + self.below(4) as u64);
        let decision = (!self.chance(4)).then_some(Decision { version, branch: Branch::Then });
        for home in self.node.map().partitions {
            let step = TxnStep::Resolve { txn: self.txn(sequence), decision };
            assert_eq!(self.apply(&home, Step::Txn(home.epoch, Box::new(step))), StepReply::Done);
            decision.inspect(|_| self.model.carry_out(&plan, &home.range, version));
        }
    }

    /// Applies an expiry step with random leases and keys, including those of other partitions, so
    /// that the state machine must check each one itself.
    fn end_step(&mut self, home: &Descriptor) {
        let own = &home.range;
        let clock = self.reader(home).clock();
        let leases: Vec<_> = all_leases().filter(|_| self.chance(2)).collect();
        let step = match self.below(6) {
            0 => EndStep::Time,
            1 => EndStep::Renew { leases },
            2 => EndStep::Gone {
                leases,
                asked_at: Version(clock.0.saturating_sub(self.below(4) as u64)),
            },
            _ => EndStep::Expire { leases, keys: self.model.rows.keys().cloned().collect() },
        };

        let reply = self.apply(home, Step::Ends(home.epoch, Box::new(step.clone())));
        let model = &mut self.model;
        let version = self.node.machines[&home.id].reader().clock();
        let expected = match &step {
            EndStep::Time => StepReply::Done,
            EndStep::Purge { .. }
            | EndStep::TrackGrants
            | EndStep::Superseded { .. }
            | EndStep::Standstill { .. } => {
                unreachable!("the walk has no such step")
            }
            EndStep::Renew { leases } => {
                StepReply::Renewed(leases.iter().map(|id| model.renew(*id, own)).collect())
            }
            EndStep::Gone { leases, asked_at } => StepReply::Ended {
                leases: leases
                    .iter()
                    .map(|id| u64::from(model.gone(*id, own, *asked_at, version)))
                    .sum(),
                keys: 0,
            },
            EndStep::Expire { leases, keys } => StepReply::Ended {
                leases: leases
                    .iter()
                    .map(|id| u64::from(model.expire_lease(*id, own, version)))
                    .sum(),
                keys: keys.iter().map(|key| u64::from(model.expire_key(key, own, version))).sum(),
            },
        };
        assert_eq!(reply, expected, "{step:?}");

        if let StepReply::Ended { leases, keys } = reply {
            self.note(
                if matches!(step, EndStep::Gone { .. }) {
                    "a guest is gone"
                } else {
                    "a lease expires"
                },
                leases > 0,
            );
            self.note("a timed key expires", keys > 0);
        }
    }

    fn merge(&mut self, right: &Descriptor) {
        let map = self.node.map();
        let Some(left) = map.partitions.iter().find(|left| left.range.end == right.range.start)
        else {
            return;
        };
        let Some(seal) = self.node.seal(left, right) else { return };
        let [ours, theirs] = [left, right].map(|side| self.reader(side).ends().lock().led_ms());
        let has_timed = self
            .model
            .timed
            .iter()
            .any(|(key, (_, left_ms))| right.range.contains(key) && *left_ms > 0);
        self.note(
            if ours < theirs { "deadlines move back" } else { "deadlines move forward" },
            has_timed && ours != theirs,
        );
        assert!(matches!(
            self.node.reshape(left.id, Reshape::Absorb { right: right.id, seal }),
            Reply::Descriptor(_)
        ));
    }

    /// Advances the GC horizon. The horizon must not pass the version from which a fully caught-up
    /// watcher continues.
    fn advance_horizon(&mut self, home: &Descriptor) {
        let reader = self.reader(home);
        let before = reader.horizon();
        let to = Version(reader.clock().0.saturating_sub(self.below(8) as u64));
        self.node.apply(home.id, Command::AdvanceHorizon { to });
        assert!(
            reader.horizon() <= reader.closed().max(before),
            "the horizon has passed the closed version"
        );
    }

    fn page(&mut self, at: usize, home: &Descriptor) -> Page {
        let reader = self.reader(home);
        let page = self.watchers[at].page(&reader);
        self.watchers[at].check(&self.model);
        self.note(
            if reader.tail_bytes() > 0 {
                "a page is cut beside a tail"
            } else {
                "a page of history is cut"
            },
            page == Page::Cut,
        );
        self.note("a mark is refused", page == Page::Refused);
        if page == Page::Refused {
            self.watchers[at] = self.watcher();
        }
        page
    }

    fn event(&mut self) {
        let key = key_at(self.below(KEYS.len()));
        let home = Descriptor::clone(&self.node.holder(&key).descriptor());
        match self.below(64) {
            0 if self.chance(2) => self.node.move_by_snapshots(),
            0 => self.advance_horizon(&home),
            1 => self.node.reopen(home.id),
            2..5 => {
                let child_is_left = self.chance(2);
                self.node.split(key, child_is_left);
            }
            5..9 => self.merge(&home),
            9..14 => self.reader(&home).keep_tail([0, 1000, usize::MAX, usize::MAX][self.below(4)]),
            14..19 => self.resolve(),
            19..31 => self.end_step(&home),
            31..41 => {
                // The first watcher is polled most often, and so reads from the event buffer.
                let at = self.below(8).saturating_sub(5);
                self.page(at, &home);
            }
            _ => self.write(&home),
        }
    }

    /// Checks that a replica agrees with the model in everything that a leader and a client can
    /// see.
    fn compare(&self, home: &Descriptor) {
        let reader = self.reader(home);
        let own = &home.range;
        let model = &self.model;
        let ending = model.live(own).filter_map(|(key, _, row)| {
            Some((key.slice(key::NAMESPACE_PREFIX_BYTES..), row.lifetime?))
        });
        let (found, resume) = reader.lifetimes(own, reader.clock(), 0).expect("reads");
        let found: Vec<_> = found.into_iter().map(|row| (row.key, row.lifetime)).collect();
        assert_eq!((found, resume), (ending.collect(), None));

        let ends = reader.ends();
        let now = reader.ends().lock().led_ms();
        if ends.lock().needs_walk(now) {
            ends.lock().keep_soon(now + 1000);
            assert_eq!(reader.walk_timed(&own.start).expect("reads"), None);
        }

        let table = ends.lock();
        let timed = || model.timed.iter().filter(|(key, _)| own.contains(key));
        let over: BTreeSet<_> = table.timed_over(now).map(|(_, key)| key).collect();
        assert_eq!(
            over,
            timed().filter(|(_, (_, left_ms))| *left_ms == 0).map(|(key, _)| key).collect(),
            "timed keys that are over"
        );
        assert!(
            table.has_deadlines() || timed().all(|(_, (_, left_ms))| *left_ms == 0),
            "the led time would stand still"
        );

        for id in all_leases() {
            let lease = model.lease_in(id, own);
            let keys = model.keys_of(id, own);
            assert!(table.keys_of(id).eq(keys.iter().map(|(key, _)| key)), "the keys of {id}");
            let times =
                lease.map(|it| (it.ttl_ms, it.left_ms)).or((!keys.is_empty()).then_some((0, 0)));
            assert_eq!(
                table
                    .statuses(id, now)
                    .next()
                    .filter(|it| it.id == id)
                    .map(|it| (it.ttl_ms, it.left_ms)),
                times,
                "{id}"
            );
            assert_eq!(
                table.over(now).any(|(_, over)| over == id),
                lease.is_some_and(|it| it.left_ms == 0),
                "{id} is over"
            );
            assert_eq!(
                table.guests().any(|guest| guest.id == id),
                lease.is_none() && !keys.is_empty(),
                "{id} is a guest"
            );
        }
    }

    fn run(&mut self) {
        for _ in 0..EVENTS {
            self.event();
            self.node.map().partitions.iter().for_each(|home| self.compare(home));
        }
        while !self.model.prepared.is_empty() {
            self.resolve();
        }
        for home in self.node.map().partitions {
            assert_eq!(self.reader(&home).closed(), self.reader(&home).clock());
            (0..self.watchers.len()).for_each(|at| while self.page(at, &home) != Page::None {});
        }
        self.node.check_follower();
    }
}

#[test]
fn what_ends_ends_in_time_and_watchers_get_every_version_once() {
    let mut seen = BTreeSet::new();
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut walk = Walk::new(seed);
        walk.run();
        seen.append(&mut walk.seen);
    }
    assert_eq!(seen.len(), 9, "the walks have met only {seen:#?}");
}

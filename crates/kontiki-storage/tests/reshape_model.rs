//! Splits and merges change no result. Partitions that are split and merged at random must answer
//! writes, retries and reads at every version exactly like a single partition that is never split.
//! `ends` runs similar random walks with expiring keys and watchers, and `adoption` runs them with
//! sessions that write to many partitions.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_storage::machine::Machine;
use kontiki_types::read::{ReadData, Scan};
use kontiki_types::reshape::Reshape;
use kontiki_types::txn::Txn;
use kontiki_types::{
    Command, Condition, Epoch, NamespaceId, Op, PartitionId, Read, Reply, RequestId, Row,
    SessionId, Version, Write, key,
};
use proptest::prelude::*;

use crate::common::model::descriptor;
use crate::common::node::Node;

const SESSIONS: usize = 3;
/// Some keys differ only by a trailing zero byte, or are prefixes of others.
const KEYS: [&[u8]; 7] = [b"c", b"c\x00", b"cc", b"d", b"d\xff", b"m", b"x"];

#[derive(Clone, Debug)]
enum Event {
    Write {
        stamp_ms: u64,
        session: Option<usize>,
        conditions: Vec<Condition<Bytes>>,
        ops: Vec<Op<Bytes>>,
    },
    Retry(usize),
    Split {
        at: Bytes,
        child_is_left: bool,
    },
    Merge {
        bound: usize,
        gives_up: bool,
    },
    Horizon {
        to_ms: u64,
    },
    Reopen(Bytes),
    Snapshots,
}

fn any_key() -> impl Strategy<Value = Bytes> {
    prop::sample::select(&KEYS[..]).prop_map(|user| key::internal(NamespaceId::DEFAULT, user))
}

fn any_event() -> impl Strategy<Value = Event> {
    let op = prop_oneof![
        6 => (any_key(), any::<u8>()).prop_map(
            |(key, value)| Op::Put { key, value: vec![value].into() }
        ),
        2 => any_key().prop_map(|key| Op::Delete { key }),
        1 => (any_key(), any_key()).prop_map(
            |(a, b)| Op::DeleteRange { start: a.clone().min(b.clone()), end: a.max(b) }
        ),
    ];
    let condition = prop_oneof![
        any_key().prop_map(|key| Condition::Exists { key }),
        any_key().prop_map(|key| Condition::Absent { key })
    ];
    let write = (
        0..60u64,
        prop::option::weighted(0.8, 0..SESSIONS),
        prop::option::weighted(0.3, condition),
        prop::collection::vec(op, 1..3),
    );
    prop_oneof![
        16 => write.prop_map(
            |(stamp_ms, session, condition, ops)| Event::Write {
                stamp_ms,
                session,
                conditions: condition.into_iter().collect(),
                ops,
            }
        ),
        6 => any::<usize>().prop_map(Event::Retry),
        3 => (any_key(), any::<bool>()).prop_map(
            |(at, child_is_left)| Event::Split { at, child_is_left }
        ),
        3 => (any::<usize>(), prop::bool::weighted(0.2)).prop_map(
            |(bound, gives_up)| Event::Merge { bound, gives_up }
        ),
        1 => (0..60u64).prop_map(|to_ms| Event::Horizon { to_ms }),
        1 => any_key().prop_map(Event::Reopen),
        1 => Just(Event::Snapshots),
    ]
}

struct Pair {
    whole: Node,
    parts: Node,
    sessions: Vec<SessionId>,
    sent: Vec<Write<Bytes>>,
    /// The expected clock of each partition. Before a command, the partition's clock is advanced to
    /// that of the unsplit partition, as a client's read token would advance it.
    clocks: BTreeMap<PartitionId, Version>,
    versions: Vec<Version>,
}

impl Pair {
    fn new() -> Self {
        let [mut whole, mut parts] = [(); 2].map(|()| Node::new(&[descriptor()]));
        let open = |node: &mut Node| match node
            .apply(descriptor().id, Command::OpenSession { stamp_ms: 0 })
        {
            Reply::SessionOpened(session) => session,
            other => panic!("{other:?}"),
        };
        let sessions = (0..SESSIONS).map(|_| open(&mut whole).max(open(&mut parts))).collect();
        let mut pair = Self {
            whole,
            parts,
            sessions,
            sent: Vec::new(),
            clocks: BTreeMap::new(),
            versions: Vec::new(),
        };
        pair.clocks.insert(descriptor().id, pair.clock());
        pair
    }

    fn clock(&self) -> Version {
        self.whole.machines[&descriptor().id].reader().clock()
    }

    fn advance(&mut self, partition: PartitionId) {
        let to = self.clock();
        if self.clocks.insert(partition, to) < Some(to) {
            self.parts.apply(partition, Command::AdvanceClock { to });
        }
    }

    /// Applies a write, unless it spans partitions, because that would need a transaction.
    fn write(&mut self, stamp_ms: u64, write: Write<Bytes>) {
        let txn = Txn::from(write.clone());
        let home = self.parts.holder(txn.anchor()).descriptor();
        if !txn.lies_in(&home.range) {
            return;
        }
        self.advance(home.id);
        let command = |epoch: Epoch| Command::Writes {
            stamp_ms,
            writes: vec![Write { epoch, ..write.clone() }],
        };
        assert_eq!(
            self.parts.apply(home.id, command(home.epoch)),
            self.whole.apply(descriptor().id, command(descriptor().epoch))
        );
        self.clocks.insert(home.id, self.clock());
        self.versions.push(self.clock());
        self.sent.extend(write.request.is_some().then_some(write));
    }

    fn merge(&mut self, bound: usize, gives_up: bool) {
        let map = self.parts.map();
        let Some([left, right]) =
            map.partitions.windows(2).nth(bound % (map.partitions.len() - 1).max(1))
        else {
            return;
        };
        let seal = self.parts.seal(left, right).expect("nothing is in the way");
        if gives_up {
            self.parts.give_up(right.id);
        }
        let absorbed = self.parts.reshape(left.id, Reshape::Absorb { right: right.id, seal });
        assert_eq!(matches!(absorbed, Reply::Rejected(_)), gives_up, "{absorbed:?}");
        if !gives_up {
            let clock = self.clocks.remove(&right.id).max(self.clocks.remove(&left.id));
            self.clocks.extend(clock.map(|clock| (left.id, clock)));
        }
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Write { stamp_ms, session, conditions, ops } => {
                let sequence = self.sent.len() as u64 + 1;
                let request = session.map(|at| RequestId {
                    session: self.sessions[at],
                    sequence,
                    acknowledged_below: 1,
                });
                self.write(stamp_ms, Write { epoch: Epoch::default(), request, conditions, ops });
            }
            Event::Retry(number) if !self.sent.is_empty() => {
                self.write(0, self.sent[number % self.sent.len()].clone())
            }
            Event::Retry(_) => {}
            Event::Split { at, child_is_left } => {
                let is_bound = self.parts.holder(&at).descriptor().range.start == at;
                match self.parts.split(at, child_is_left) {
                    Reply::Split(halves) => {
                        self.clocks.insert(halves[1].id, self.clocks[&halves[0].id]);
                    }
                    refused => assert!(is_bound, "{refused:?}"),
                }
            }
            Event::Merge { bound, gives_up } => self.merge(bound, gives_up),
            Event::Horizon { to_ms } => {
                let command = Command::AdvanceHorizon { to: Version::from_ms(to_ms) };
                let expected = self.whole.apply(descriptor().id, command.clone());
                for part in self.parts.map().partitions {
                    self.advance(part.id);
                    assert_eq!(self.parts.apply(part.id, command.clone()), expected);
                }
            }
            Event::Reopen(key) => self.parts.reopen(self.parts.holder(&key).partition()),
            Event::Snapshots => self.parts.move_by_snapshots(),
        }
    }

    /// Compares the rows at a version. A partition has no row above its own clock, so it is read at
    /// its clock if the version is higher.
    fn compare(&self, at: Version) {
        let whole = &self.whole.machines[&descriptor().id];
        let mut all = Vec::new();
        for part in self.parts.map().partitions.iter().map(|part| &self.parts.machines[&part.id]) {
            assert_eq!(
                (part.reader().clock(), part.reader().horizon()),
                (self.clocks[&part.partition()], whole.reader().horizon())
            );
            all.push(rows(part, at.min(part.reader().clock())));
        }
        assert_eq!(
            all.into_iter().collect::<Option<Vec<_>>>().map(|parts| parts.concat()),
            rows(whole, at),
            "at {at:?}"
        );
    }
}

/// Returns all rows at a version, or `None` if the version is below the horizon.
fn rows(machine: &Machine, at: Version) -> Option<Vec<Row>> {
    let range = machine.descriptor().range.clone();
    let scan = Scan { range, reverse: false, keys_only: false, rows_max: 100, bytes_max: 10_000 };
    match machine.reader().read(&Read::Scan(scan), Some(at)).ok()?.data {
        ReadData::Page { rows, resume: None } => Some(rows),
        other => panic!("{other:?}"),
    }
}

proptest! {
    #[test]
    fn partitions_that_split_and_merge_say_what_one_partition_says(
        events in prop::collection::vec(any_event(), 1..80)
    ) {
        let mut pair = Pair::new();
        for event in events {
            pair.happen(event);
            pair.compare(pair.clock());
        }
        pair.versions.iter().for_each(|at| pair.compare(*at));
        pair.parts.check_follower();
    }
}

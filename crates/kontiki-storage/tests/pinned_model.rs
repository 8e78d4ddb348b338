//! Checks a pinned (etcd-compatible) partition against a list of its events, across restarts and
//! snapshots.
#![allow(clippy::unwrap_used, reason = "a test: proptest reports the panic with its case")]

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_storage::schema::Key;
use kontiki_types::pinned::{
    Answer, Body, Change, Delete, Event, History, Import, Op, Pair, PinnedStep, Put, Query, Range,
    Refusal, Revision,
};
use kontiki_types::txn::{Branch, Decision, Step, StepReply, TxnId, TxnStep};
use kontiki_types::{
    CallError, ClockKind, Command, Descriptor, KeyRange, NamespaceId, NodeId, PartitionId, Reject,
    Reply, RequestId, SessionId, Version, encoding, key,
};
use proptest::prelude::*;

use crate::common::node::Node;

const PARTITION: PartitionId = PartitionId(2);
const LEASE: i64 = 7;

struct Store(Node);

impl Store {
    fn new() -> Self {
        let plain = Descriptor::new(PARTITION, KeyRange::namespace(NamespaceId(2)), &[NodeId(1)]);
        Self(Node::new(&[Descriptor { clock: ClockKind::Counter, ..plain }]))
    }

    fn apply(
        &mut self,
        request: Option<RequestId>,
        changes: impl IntoIterator<Item = Change>,
    ) -> Vec<StepReply> {
        let steps = changes
            .into_iter()
            .map(|change| Step::Pinned(Box::new(PinnedStep { request, change })))
            .collect();
        match self
            .0
            .apply(PARTITION, Command::Led { led_ms: 1, stamp_ms: 0, after: Version::ZERO, steps })
        {
            Reply::Steps(replies) => replies,
            other => panic!("{other:?}"),
        }
    }

    fn ask(&self, query: Query) -> Answer {
        self.0.machines[&PARTITION].reader().query(&query, None).unwrap()
    }

    /// Returns the total size, after a new count if the replica needs one.
    fn total_bytes(&self) -> u64 {
        let reader = self.0.machines[&PARTITION].reader();
        let mut begun = None;
        while reader.needs_recount() {
            begun = reader.recount(begun).unwrap();
        }
        reader.total_bytes().unwrap()
    }

    /// Returns all events of a range from a revision on, and the number of pages needed.
    fn history(
        &self,
        range: &KeyRange,
        mut from: Revision,
        with_previous: bool,
    ) -> (Vec<Event>, usize) {
        let mut all = Vec::new();
        let mut pages = 0;
        let upto = self.ask(Query::Members).revision;
        while from <= upto {
            let page = self.ask(Query::History(History {
                range: range.clone(),
                from,
                upto,
                with_previous,
                is_live: false,
            }));
            let Ok(Body::Events(events, reached)) = page.body else { panic!("{page:?}") };
            all.extend(events);
            from = reached + 1;
            pages += 1;
        }
        (all, pages)
    }
}

fn key_at(number: u8) -> Bytes {
    vec![b'a' + number].into()
}

fn put(key: Bytes, value: Bytes, lease: i64) -> Change {
    Change::Txn(
        Op::Put(Put { key, value: Some(value), lease: Some(lease), with_previous: false }).into(),
    )
}

fn delete(range: KeyRange) -> Change {
    Change::Txn(Op::Delete(Delete { range, with_previous: false }).into())
}

const GRANT: Change = Change::Grant { lease: LEASE, ttl_ms: 1000 };

fn record_bytes(pair: &Pair) -> u64 {
    let key =
        Key::Data { key: key::internal(NamespaceId(2), &pair.key), version: Version(1) }.encode();
    (key.len() + if pair.is_deleted() { 3 } else { 27 + pair.value.len() }) as u64
}

#[derive(Default)]
struct Model {
    pairs: BTreeMap<Bytes, Pair>,
    events: Vec<Event>,
    compacted: Revision,
}

impl Model {
    fn revision(&self) -> Revision {
        self.events.last().map_or(1, |event| event.pair.modified)
    }

    fn put(&mut self, key: Bytes, lease: i64) -> Change {
        let modified = self.revision() + 1;
        let (created, version) =
            self.pairs.get(&key).map_or((modified, 1), |pair| (pair.created, pair.version + 1));
        let pair = Pair {
            key: key.clone(),
            value: modified.to_string().into(),
            created,
            modified,
            version,
            lease,
        };
        self.events.push(Event {
            previous: self.pairs.insert(key.clone(), pair.clone()),
            pair: pair.clone(),
        });
        put(key, pair.value, lease)
    }

    fn delete(&mut self, is_meant: impl Fn(&Pair) -> bool) {
        let modified = self.revision() + 1;
        let gone: BTreeMap<_, _>;
        (gone, self.pairs) =
            std::mem::take(&mut self.pairs).into_iter().partition(|(_, pair)| is_meant(pair));
        self.events.extend(
            gone.into_iter().map(|(key, pair)| Event {
                pair: Pair::deleted(key, modified),
                previous: Some(pair),
            }),
        );
    }

    /// Returns the size of the records of all events after the compacted revision, and of the pairs
    /// at that revision.
    fn total_bytes(&self) -> u64 {
        let (old, new): (Vec<&Pair>, Vec<&Pair>) = self
            .events
            .iter()
            .map(|event| &event.pair)
            .partition(|pair| pair.modified <= self.compacted);
        let base: BTreeMap<_, _> = old.into_iter().map(|pair| (&pair.key, pair)).collect();
        base.into_values().filter(|pair| !pair.is_deleted()).chain(new).map(record_bytes).sum()
    }

    fn history(&self, range: &KeyRange, from: Revision) -> Vec<Event> {
        let meant = self
            .events
            .iter()
            .filter(|event| event.pair.modified >= from && range.contains(&event.pair.key));
        let told =
            |event: &Event| event.previous.clone().filter(|_| event.pair.modified > self.compacted);
        meant.map(|event| Event { pair: event.pair.clone(), previous: told(event) }).collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn history_and_pages_agree_with_the_events(
        moves in prop::collection::vec((0..12_u8, 0..6_u8, 0..7_u8, any::<u16>()), 1..30)
    ) {
        let mut store = Store::new();
        let mut model = Model::default();
        store.apply(None, [GRANT]);
        for (kind, at, to, dice) in moves {
            let range = KeyRange::new(key_at(at), key_at(at + to + 1));
            let kept = model.compacted.max(1);
            let revision = kept + Revision::from(dice) % (model.revision() - kept + 1);
            let changes = match kind {
                0..5 => vec![model.put(key_at(at), if to < 3 { LEASE } else { 0 })],
                5 => (0..dice % 2500).map(|_| model.put(key_at(5), 0)).collect(),
                6 => {
                    model.delete(|pair| range.contains(&pair.key));
                    vec![delete(range.clone())]
                }
                7 => {
                    model.delete(|pair| pair.lease == LEASE);
                    vec![Change::Revoke(LEASE), GRANT]
                }
                8 => {
                    model.compacted = revision;
                    vec![Change::Compact(revision), Change::Trim]
                }
                9 => {
                    store.0.reopen(PARTITION);
                    continue;
                }
                10 => {
                    store.0.move_by_snapshots();
                    continue;
                }
                _ => vec![Change::Trim],
            };
            store.apply(None, changes);
            prop_assert_eq!(
                store.history(&range, revision, true).0,
                model.history(&range, revision)
            );
            prop_assert_eq!(store.total_bytes(), model.total_bytes());
        }
        let mut asked = Range {
            range: KeyRange::all(),
            revision: model.revision(),
            limit: 1,
            ..Range::default()
        };
        for (at, pair) in model.pairs.values().enumerate() {
            let page = store.ask(Query::Read(Op::Range(asked.clone()).into())).into_page().unwrap();
            prop_assert_eq!(
                (page.pairs, page.count),
                (vec![pair.clone()], (model.pairs.len() - at) as u64)
            );
            asked.range.start = key::successor(&pair.key);
        }
        store.0.check_follower();
    }
}

#[test]
fn a_count_in_steps_misses_no_write_and_no_compaction() {
    let mut store = Store::new();
    let value = Bytes::from(vec![7; 1 << 20]);
    let overwrite =
        |count: usize| (0..count).map(|_| put(key_at(0), value.clone(), 0)).collect::<Vec<_>>();
    let one =
        record_bytes(&Pair { key: key_at(0), value: value.clone(), version: 1, ..Pair::default() });
    store.apply(None, overwrite(10));
    let reader = store.0.machines[&PARTITION].reader();
    let begun = reader.recount(None).unwrap();
    assert!(begun.is_some() && reader.total_bytes().is_none());
    store.apply(None, [put(key_at(1), value.clone(), 0), Change::Compact(12)]);
    assert!(reader.recount(begun).unwrap().is_none());
    assert_eq!((reader.total_bytes(), reader.needs_recount()), (Some(11 * one), true));
    assert_eq!(store.total_bytes(), 2 * one);
    store.apply(None, overwrite(1));
    assert_eq!((reader.total_bytes(), reader.needs_recount()), (Some(3 * one), false));
}

proptest! {
    /// Any request that a caller can encode gets a reply, and leaves a state that can be reopened.
    #[test]
    fn damaged_calls_are_answered(
        flips in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4)
    ) {
        let pair = |at, modified| Pair {
            key: key_at(at),
            value: "v".into(),
            created: 2,
            modified,
            version: 1,
            lease: LEASE,
        };
        let all = KeyRange::all();
        let page =
            Op::Range(Range { range: KeyRange::all(), revision: 10, limit: 1, ..Range::default() });
        let import = [
            Import::Begin { source: 1, revision: 9 },
            Import::Copy { revision: 9, range: all.clone(), pairs: vec![pair(0, 2), pair(1, 3)] },
            Import::Follow { changes: vec![pair(2, 10)] },
            Import::Leases(vec![(LEASE, 1000)]),
            Import::Finish,
        ];
        let later = [
            put(key_at(3), "v".into(), LEASE),
            Change::Compact(10),
            Change::Trim,
            Change::Revoke(LEASE),
            GRANT,
            delete(all.clone()),
        ];
        let history =
            History { range: all, from: 10, upto: 12, with_previous: true, is_live: false };
        let queries = vec![Query::History(history), Query::Read(page.into()), Query::Hash(10)];
        let mut bytes = encoding::encode(&(
            import.map(Change::Import).into_iter().chain(later).collect::<Vec<_>>(),
            queries,
        ));
        for (place, byte) in flips {
            *place.get_mut(&mut bytes) = byte;
        }
        if let Ok((changes, queries)) = encoding::decode::<(Vec<Change>, Vec<Query>)>(&bytes) {
            let mut store = Store::new();
            store.apply(None, changes);
            store.0.move_by_snapshots();
            store.0.check_follower();
            for query in queries {
                let answer = store.0.machines[&PARTITION].reader().query(&query, None);
                prop_assert!(matches!(answer, Ok(_) | Err(CallError::Reject(_))), "{answer:?}");
            }
        }
    }
}

#[test]
fn a_quiet_key_is_caught_up_without_the_revisions_of_others() {
    let mut store = Store::new();
    let keys = (0..200_000).map(|at| key_at(u8::from(at != 100_000)));
    store.apply(None, keys.map(|key| put(key, Bytes::new(), 0)));
    let (events, pages) = store.history(&KeyRange::of_key(b"a"), 2, true);
    assert_eq!((events.len(), events[0].pair.modified, pages), (1, 100_002, 2));
}

#[test]
fn a_revision_above_the_memory_for_watchers_is_read_only_as_far_as_asked() {
    for end in [Change::Revoke(LEASE), delete(KeyRange::all())] {
        let mut store = Store::new();
        let large = Bytes::from(vec![0; 1 << 20]);
        for change in [GRANT]
            .into_iter()
            .chain((0..20).map(|at| put(key_at(at), large.clone(), LEASE)))
            .chain([end])
        {
            store.apply(None, [change]);
        }
        let live = History {
            range: KeyRange::all(),
            from: 22,
            upto: 22,
            with_previous: true,
            is_live: true,
        };
        assert_eq!(store.ask(Query::History(live)).body, Err(Refusal::AnswerTooLarge));
        for with_previous in [false, true] {
            let events = store.history(&KeyRange::all(), 22, with_previous).0;
            let has_previous =
                |event: &Event| event.previous.as_ref().is_some_and(|pair| pair.value == large);
            assert_eq!(events.iter().map(has_previous).collect::<Vec<_>>(), [with_previous; 20]);
        }
    }
}

#[test]
fn only_the_same_change_passes_for_a_retry() {
    let mut store = Store::new();
    let Reply::SessionOpened(session) =
        store.0.apply(PARTITION, Command::OpenSession { stamp_ms: 0 })
    else {
        panic!("refused")
    };
    let request = Some(RequestId { session, sequence: 1, acknowledged_below: 1 });
    let replies = store.apply(request, [0, 0, 1].map(|at| put(key_at(at), Bytes::new(), 0)));
    assert_eq!(
        replies[1..],
        [replies[0].clone(), StepReply::Rejected(Reject::SessionConflict { session, sequence: 1 })]
    );
    assert_eq!(store.ask(Query::Members).revision, 2);
}

#[test]
fn a_commit_from_before_the_pin_is_resolved_without_a_revision() {
    let mut store = Store::new();
    let txn = TxnId {
        session: SessionId { partition: PartitionId(3), opened: Version(1) },
        sequence: 1,
        fingerprint: 0,
        attempt: 0,
    };
    let resolve = TxnStep::Resolve {
        txn,
        decision: Some(Decision { version: Version::from_ms(1), branch: Branch::Then }),
    };
    let steps = vec![Step::Txn(store.0.machines[&PARTITION].descriptor().epoch, Box::new(resolve))];
    let reply =
        store.0.apply(PARTITION, Command::Steps { stamp_ms: 1, after: Version::ZERO, steps });
    assert_eq!(
        (reply, store.ask(Query::Members).revision),
        (Reply::Steps(vec![StepReply::Done]), 1)
    );
}

//! One session writes to many partitions, and no retry is applied twice. This must hold across
//! evictions, splits, merges, restarts, snapshots and the upgrade to cluster level 10, with an
//! independent clock in each partition.

use bytes::Bytes;
use kontiki_types::limits::SESSION_AGE_MS_MAX;
use kontiki_types::reshape::Reshape;
use kontiki_types::{
    Command, Descriptor, KeyRange, NamespaceId, NodeId, Op, PartitionId, Reject, Reply, RequestId,
    SessionId, Version, Write, key,
};
use proptest::prelude::*;

use crate::common::node::Node;

fn key_of(letter: u8) -> Bytes {
    key::internal(NamespaceId::DEFAULT, &[letter])
}

#[derive(Clone, Debug)]
enum Event {
    Open { key: u8, stamp_ms: u64 },
    Write { key: u8, session: usize },
    Retry(usize),
    Evict(u8),
    Split { at: u8, child_is_left: bool },
    Merge(usize),
    Upgrade,
    Reopen(u8),
    Snapshots,
}

fn any_event() -> impl Strategy<Value = Event> {
    let key = || b'a'..b'g';
    prop_oneof![
        4 => (key(), 0..60_u64).prop_map(|(key, stamp_ms)| Event::Open { key, stamp_ms }),
        12 => (key(), any::<usize>()).prop_map(|(key, session)| Event::Write { key, session }),
        6 => any::<usize>().prop_map(Event::Retry),
        2 => key().prop_map(Event::Evict),
        3 => (key(), any::<bool>()).prop_map(
            |(at, child_is_left)| Event::Split { at, child_is_left }
        ),
        3 => any::<usize>().prop_map(Event::Merge),
        1 => Just(Event::Upgrade),
        1 => key().prop_map(Event::Reopen),
        1 => Just(Event::Snapshots),
    ]
}

/// Acts as the partitions' leaders, and records the replies that clients received.
struct Cluster {
    node: Node,
    is_upgraded: bool,
    sessions: Vec<SessionId>,
    /// Each request with its key, and the version at which it was applied.
    sent: Vec<(RequestId, u8, Option<Version>)>,
    refusals: usize,
}

impl Cluster {
    fn new(is_upgraded: bool) -> Self {
        let partition = |id, start, end| {
            Descriptor::new(
                PartitionId(id),
                KeyRange::new(key_of(start), key_of(end)),
                &[NodeId(1)],
            )
        };
        let node = Node::new(&[
            partition(2, b'a', b'c'),
            partition(3, b'c', b'e'),
            partition(4, b'e', b'g'),
        ]);
        Self { node, is_upgraded, sessions: Vec::new(), sent: Vec::new(), refusals: 0 }
    }

    fn home(&self, key: u8) -> PartitionId {
        self.node.holder(&key_of(key)).partition()
    }

    fn open(&mut self, key: u8, stamp_ms: u64) -> SessionId {
        let reply = self.node.apply(self.home(key), Command::OpenSession { stamp_ms });
        let Reply::SessionOpened(session) = reply else { panic!("{reply:?}") };
        self.sessions.push(session);
        session
    }

    fn adopt(&mut self, key: u8, session: SessionId) -> bool {
        let reply = self.node.apply(self.home(key), Command::AdoptSession { stamp_ms: 0, session });
        let is_known = self.node.holder(&key_of(key)).reader().knows_session(session);
        assert_eq!(reply == Reply::SessionOpened(session), is_known, "{reply:?}");
        is_known
    }

    /// Sends a new request, and returns whether it was applied.
    fn write(&mut self, key: u8, session: SessionId) -> bool {
        self.sent.push((
            RequestId { session, sequence: self.sent.len() as u64 + 1, acknowledged_below: 0 },
            key,
            None,
        ));
        self.send(self.sent.len() - 1)
    }

    /// Sends a request for the first time or again, and returns whether it was answered with a
    /// version.
    fn send(&mut self, number: usize) -> bool {
        let (request, key, first) = self.sent[number];
        if self.is_upgraded {
            self.adopt(key, request.session);
        }

        let epoch = self.node.holder(&key_of(key)).descriptor().epoch;
        let put = Op::Put { key: key_of(key), value: Bytes::new() };
        let writes =
            vec![Write { epoch, request: Some(request), conditions: vec![], ops: vec![put] }];
        let Reply::Writes(mut replies) =
            self.node.apply(self.home(key), Command::Writes { stamp_ms: 0, writes })
        else {
            panic!("a write is answered as one")
        };

        match replies.remove(0) {
            Ok(reply) => {
                assert_eq!(
                    first.unwrap_or(reply.version),
                    reply.version,
                    "{request} was applied twice"
                );
                assert!(
                    reply.version > request.session.opened,
                    "{request} has written below its session's version"
                );
                self.sent[number].2 = Some(reply.version);
                true
            }
            Err(refusal) => {
                assert!(matches!(refusal, Reject::SessionExpired { .. }), "{refusal}");
                self.refusals += 1;
                false
            }
        }
    }

    fn track(&mut self, partition: PartitionId, floor: Version) {
        if self.is_upgraded {
            assert_eq!(self.node.apply(partition, Command::TrackEvictions { floor }), Reply::None);
        }
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Open { key, stamp_ms } => {
                let session = self.open(key, stamp_ms);
                assert!(
                    self.write(key, session),
                    "a new session always works for the key that it was opened with"
                );
            }
            Event::Write { key, session } if !self.sessions.is_empty() => {
                self.write(key, self.sessions[session % self.sessions.len()]);
            }
            Event::Retry(number) if !self.sent.is_empty() => {
                self.send(number % self.sent.len());
            }
            Event::Write { .. } | Event::Retry(_) => {}
            Event::Evict(key) => {
                self.open(
                    key,
                    self.node.holder(&key_of(key)).reader().clock().ms() + SESSION_AGE_MS_MAX + 1,
                );
            }
            Event::Split { at, child_is_left } => {
                self.track(self.home(at), Version::ZERO);
                self.node.split(key_of(at), child_is_left);
            }
            Event::Merge(bound) => {
                let map = self.node.map();
                let Some([left, right]) =
                    map.partitions.windows(2).nth(bound % (map.partitions.len() - 1).max(1))
                else {
                    return;
                };
                // Only the right partition is told to track session evictions. The left one may
                // start to do so in the merge itself.
                self.track(right.id, Version::ZERO);
                let seal = self.node.seal(left, right).expect("nothing is in the way");
                let merged = self.node.reshape(left.id, Reshape::Absorb { right: right.id, seal });
                assert!(matches!(merged, Reply::Descriptor(_)), "{merged:?}");
            }
            Event::Upgrade => self.is_upgraded = true,
            Event::Reopen(key) => self.node.reopen(self.home(key)),
            Event::Snapshots => self.node.move_by_snapshots(),
        }
    }

    fn walk(mut self, events: impl IntoIterator<Item = Event>) -> Self {
        events.into_iter().for_each(|event| self.happen(event));
        self.is_upgraded = true;
        for number in 0..self.sent.len() {
            self.send(number);
        }
        self.node.check_follower();
        self
    }
}

proptest! {
    #[test]
    fn no_retry_is_applied_twice(
        is_upgraded: bool,
        events in prop::collection::vec(any_event(), 1..80)
    ) {
        Cluster::new(is_upgraded).walk(events);
    }

    #[test]
    fn without_evictions_no_session_is_refused(
        events in prop::collection::vec(any_event(), 1..80)
    ) {
        let cluster = Cluster::new(true)
            .walk(events.into_iter().filter(|event| !matches!(event, Event::Evict(_))));
        prop_assert_eq!(cluster.refusals, 0);
    }
}

#[test]
fn an_eviction_from_before_the_upgrade_is_respected_by_later_children() {
    for splits_before_the_upgrade in [true, false] {
        let mut cluster = Cluster::new(false);
        let session = cluster.open(b'a', 5);
        assert!(cluster.write(b'b', session));
        cluster.happen(Event::Evict(b'a'));
        cluster.is_upgraded = !splits_before_the_upgrade;
        cluster.happen(Event::Split { at: b'b', child_is_left: false });
        cluster.happen(Event::Upgrade);
        assert!(!cluster.send(0), "the child has the row, but not the reply");
        assert!(
            cluster.write(b'e', session),
            "a partition that has never known the session may adopt it"
        );
    }
}

#[test]
fn a_merge_after_the_upgrade_keeps_a_session_that_is_older_than_the_neighbours_last_split() {
    let mut cluster = Cluster::new(false);
    let session = cluster.open(b'a', 5);
    assert!(cluster.write(b'a', session));
    cluster.open(b'c', 50);
    let mut cluster = cluster.walk([
        Event::Split { at: b'd', child_is_left: false },
        Event::Upgrade,
        Event::Merge(0),
    ]);
    assert!(cluster.send(0));
}

#[test]
fn a_merge_drops_an_adopted_session_that_its_opener_has_evicted() {
    let mut cluster = Cluster::new(false);
    let session = cluster.open(b'a', 5);
    assert!(cluster.write(b'a', session));
    cluster.happen(Event::Evict(b'a'));
    cluster.happen(Event::Upgrade);
    assert!(cluster.write(b'c', session));
    cluster.happen(Event::Merge(0));
    assert!(!cluster.send(0));
}

#[test]
fn evictions_do_not_affect_the_sessions_of_other_openers() {
    let mut cluster = Cluster::new(true);
    let session = cluster.open(b'a', 5);
    cluster.track(cluster.home(b'e'), Version::ZERO);
    for _ in 0..3 {
        cluster.happen(Event::Evict(b'e'));
    }
    assert!(
        cluster.write(b'e', session),
        "the partition's clock is hours ahead, and it has evicted newer sessions"
    );
}

#[test]
fn the_floor_of_a_restore_passes_through_splits_and_merges() {
    let mut cluster = Cluster::new(true);
    cluster.track(cluster.home(b'c'), Version(100));
    let cluster = &mut cluster.walk([
        Event::Split { at: b'd', child_is_left: false },
        Event::Merge(0),
        Event::Snapshots,
    ]);
    let opened_at = |version| SessionId { partition: PartitionId(9), opened: Version(version) };
    for key in *b"cd" {
        assert_eq!(
            [cluster.adopt(key, opened_at(100)), cluster.adopt(key, opened_at(101))],
            [false, true]
        );
    }
}

#[test]
fn ids_that_no_partition_can_have_given_are_refused() {
    let mut cluster = Cluster::new(true);
    for (partition, opened) in [(0, 7), (u64::MAX, 7), (2, 7), (3, 0), (3, u64::MAX)] {
        assert!(
            !cluster.adopt(
                b'a',
                SessionId { partition: PartitionId(partition), opened: Version(opened) }
            )
        );
    }
    cluster.happen(Event::Reopen(b'a'));
    assert_eq!(cluster.node.holder(&key_of(b'a')).reader().clock(), Version::ZERO);
}

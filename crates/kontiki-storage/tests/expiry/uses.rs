//! Tests of transactions that lock a lease while they attach keys to it in other partitions, of
//! purging a namespace, and of reused lease ids.

use bytes::Bytes;
use kontiki_storage::schema::Key;
use kontiki_types::lease::{EndStep, LeaseId, LeaseRef, Life};
use kontiki_types::reshape::{Reshape, ReshapeStep};
use kontiki_types::txn::{Commit, Part, Step, StepReply, TxnId, TxnStep, Vote};
use kontiki_types::{
    Command, Epoch, KeyRange, Level, NamespaceId, Op, PartitionId, Reject, Reply, SessionId,
    Version, Write, encoding, key,
};

use crate::common::model::descriptor;
use crate::common::node::Node;

pub(super) const LEASE: LeaseId = LeaseId(7);

pub(super) fn internal(user: &str) -> Bytes {
    key::internal(NamespaceId::DEFAULT, user.as_bytes())
}

pub(super) fn txn(sequence: u64) -> TxnId {
    TxnId {
        session: SessionId { partition: PartitionId(2), opened: Version(3) },
        sequence,
        fingerprint: 0,
        attempt: 0,
    }
}

/// Applies a step at a lease clock timestamp, in the lease's home partition.
pub(super) fn apply(
    node: &mut Node,
    led_ms: u64,
    step: impl FnOnce(Epoch) -> Step<Bytes>,
) -> StepReply {
    let home = node.holder(&internal("x")).descriptor();
    let command =
        Command::Led { led_ms, stamp_ms: 0, after: Version::ZERO, steps: vec![step(home.epoch)] };
    let Reply::Steps(mut replies) = node.apply(home.id, command) else { panic!("replies") };
    replies.remove(0)
}

pub(super) fn write(ops: Vec<Op<Bytes>>) -> impl FnOnce(Epoch) -> Step<Bytes> {
    |epoch| Step::Write(Write { epoch, request: None, conditions: vec![], ops })
}

fn take(sequence: u64) -> impl FnOnce(Epoch) -> Step<Bytes> {
    let leases = [[(LEASE, internal("x"))].into(), [].into()];
    let step = TxnStep::PrepareBranches {
        txn: txn(sequence),
        anchor: internal("c"),
        part: Part::default(),
        leases,
    };
    |epoch| Step::Txn(epoch, Box::new(step))
}

fn release(sequence: u64) -> impl FnOnce(Epoch) -> Step<Bytes> {
    move |epoch| Step::Txn(epoch, Box::new(TxnStep::Resolve { txn: txn(sequence), decision: None }))
}

pub(super) fn ends(step: EndStep) -> impl FnOnce(Epoch) -> Step<Bytes> {
    |epoch| Step::Ends(epoch, Box::new(step))
}

pub(super) fn with_a_lease() -> Node {
    let mut node = Node::new(&[descriptor()]);
    apply(&mut node, 0, write(vec![Op::Grant { lease: LEASE, at: internal("x"), ttl_ms: 1000 }]));
    node
}

#[test]
fn a_transaction_keeps_its_lease_through_a_split_and_a_restart_but_none_takes_one_that_is_over() {
    let mut node = with_a_lease();
    assert!(matches!(apply(&mut node, 10, take(1)), StepReply::Voted(_)));
    node.split(internal("m"), false);
    node.reopen(node.holder(&internal("x")).descriptor().id);
    assert!(node.holder(&internal("c")).reader().locks().is_empty());

    assert_eq!(
        apply(&mut node, 20, write(vec![Op::End { lease: LEASE, at: internal("x") }])),
        StepReply::Locked(txn(1))
    );
    let expire = ends(EndStep::Expire { leases: vec![LEASE], keys: vec![] });
    assert_eq!(apply(&mut node, 1000, expire), StepReply::Ended { leases: 0, keys: 0 });
    assert_eq!(apply(&mut node, 1000, take(2)), StepReply::Locked(txn(1)));
    apply(&mut node, 1000, release(1));

    let StepReply::VotedInPart(voted) = apply(&mut node, 1000, take(2)) else {
        panic!("the lease is over")
    };
    assert_eq!(voted.1, [Some(Reject::lease_ended(internal("x"))), None]);
    assert_eq!(node.holder(&internal("x")).reader().ends().lock().lease_count(), 0);
    // The stored vote lacks the rejection, so the partition cannot return that vote when a second
    // coordinator repeats the prepare.
    assert_eq!(apply(&mut node, 1000, take(2)), StepReply::Locked(txn(2)));
    node.check_follower();
}

#[test]
fn a_purge_drops_only_what_lies_in_its_range() {
    let mut node = with_a_lease();
    let timed = |user| Op::PutFor {
        key: internal(user),
        value: Bytes::new(),
        life: Box::new(Life::Ms(5000)),
    };
    apply(
        &mut node,
        0,
        write(vec![
            timed("b"),
            timed("w"),
            Op::Grant { lease: LeaseId(8), at: internal("b"), ttl_ms: 1000 },
        ]),
    );
    let range = KeyRange::new(internal("m"), internal("z"));
    let keys = vec![internal("b"), internal("w")];
    let purge = ends(EndStep::Purge { range, leases: vec![LEASE, LeaseId(8)], keys });
    assert_eq!(apply(&mut node, 0, purge), StepReply::Ended { leases: 1, keys: 1 });
    node.reopen(descriptor().id);
    let reader = node.holder(&internal("x")).reader();
    let all = descriptor().range;
    assert_eq!(reader.timed_keys(&all).expect("reads"), [internal("b")]);
    assert_eq!(reader.ends().lock().leases_in(&all).collect::<Vec<_>>(), [LeaseId(8)]);
    node.check_follower();
}

#[test]
fn the_steps_of_level_10_keep_their_bytes() {
    let anchor = Bytes::from("a");
    let leases = [[(LEASE, Bytes::from("h"))].into(), [].into()];
    let prepare = TxnStep::PrepareBranches {
        txn: txn(1),
        anchor: anchor.clone(),
        part: Part::default(),
        leases,
    };
    let commit = Commit {
        txn: txn(1),
        acknowledged_below: 0,
        anchor,
        part: Part::default(),
        others: vec![],
        vote: Vote::default(),
    };
    let commit =
        TxnStep::CommitBranches { commit, leases: Default::default(), refusals: Box::default() };
    let purge = EndStep::Purge {
        range: KeyRange::all(),
        leases: vec![LEASE],
        keys: vec![Bytes::from("k")],
    };
    let golden = [
        (encoding::encode(&prepare), "01 05 0203010000 0161 00000000 01070168 00"),
        (encoding::encode(&commit), "01 06 0203010000 00 0161 00000000 00 00000000 0000 0000"),
        (encoding::encode(&purge), "01 04 0000 0107 01016b"),
        (
            encoding::encode(&ReshapeStep::CompareTime { applied_index: 4, led_ms: 9 }),
            "01 05 04 09",
        ),
    ];
    for (bytes, expected) in golden {
        assert_eq!(hex::encode(bytes), expected.replace(' ', ""));
    }
    let in_txn = |step| Step::<Bytes>::Txn(Epoch::default(), Box::new(step));
    let steps = [in_txn(prepare), in_txn(commit), ends(purge)(Epoch::default())];
    assert_eq!(steps.map(|step| step.level()), [Level::OLDEST; 3]);
}

fn written_at(reply: StepReply) -> Version {
    let StepReply::Written(reply) = reply else { panic!("{reply:?}") };
    reply.version
}

#[test]
fn a_lease_knows_the_keys_of_its_predecessor_after_a_merge_a_restart_and_a_snapshot() {
    let mut node = with_a_lease();
    let lease = LeaseRef { id: LEASE, at: internal("x") };
    let grant = Op::Grant { lease: LEASE, at: internal("x"), ttl_ms: 1000 };
    let life = Box::new(Life::Lease { lease: LEASE, at: internal("x") });
    let put = |user| Op::PutFor { key: internal(user), value: Bytes::new(), life: life.clone() };
    let table = |node: &Node| node.holder(&internal("x")).reader().ends();
    apply(&mut node, 0, ends(EndStep::TrackGrants));
    let old = written_at(apply(&mut node, 0, write(vec![grant.clone(), put("c")])));
    assert_eq!(table(&node).lock().granted_at(&lease), Version::ZERO, "a renewal is no new lease");

    node.split(internal("m"), false);
    apply(&mut node, 0, write(vec![Op::End { lease: LEASE, at: internal("x") }]));
    let new = written_at(apply(&mut node, 0, write(vec![grant.clone(), put("w")])));
    apply(&mut node, 0, write(vec![grant]));
    assert_eq!(table(&node).lock().leases_with_older_keys(), []);

    let [left, right] = ["c", "x"].map(|user| node.holder(&internal(user)).descriptor());
    let seal = node.seal(&left, &right).expect("sealed");
    node.reshape(left.id, Reshape::Absorb { right: right.id, seal });
    let changes: [&dyn Fn(&mut Node); 3] =
        [&|_| {}, &|node| node.reopen(left.id), &|node| node.move_by_snapshots()];
    for change in changes {
        change(&mut node);
        let ends = table(&node);
        let mut table = ends.lock();
        assert_eq!((table.granted_at(&lease), table.tracks_grants()), (new, true));
        assert_eq!(table.leases_with_older_keys(), std::slice::from_ref(&lease));
    }
    let superseded = ends(EndStep::Superseded { leases: vec![(LEASE, old)] });
    assert_eq!(apply(&mut node, 0, superseded), StepReply::Ended { leases: 1, keys: 0 });
    assert_eq!(table(&node).lock().keys_of(LEASE).cloned().collect::<Vec<_>>(), [internal("w")]);
    assert_eq!(table(&node).lock().leases_with_older_keys(), []);
    node.check_follower();
}

#[test]
fn the_steps_and_records_of_level_11_keep_their_bytes() {
    let mut node = Node::new(&[descriptor()]);
    let partition = descriptor().id;
    let grant = |lease| write(vec![Op::Grant { lease, at: internal("x"), ttl_ms: 200 }]);
    let record =
        |node: &Node, key: Key<&[u8]>| node.record(&key.encode()).expect("is stored").to_vec();
    apply(&mut node, 5, grant(LEASE));
    let untracked = record(&node, Key::Led { partition });
    apply(&mut node, 5, ends(EndStep::TrackGrants));
    assert_eq!(written_at(apply(&mut node, 5, grant(LeaseId(8)))), Version(2));

    let anchor = Bytes::from("a");
    let prepare =
        TxnStep::PreparePage { txn: txn(1), anchor: anchor.clone(), part: Part::default() };
    let commit = Commit {
        txn: txn(1),
        acknowledged_below: 0,
        anchor,
        part: Part::default(),
        others: vec![],
        vote: Vote::default(),
    };
    let commit = TxnStep::CommitPage(commit);
    let superseded = EndStep::Superseded { leases: vec![(LEASE, Version(4))] };
    let golden = [
        (untracked, "01 05 00"),
        (record(&node, Key::Led { partition }), "01 05 00 01"),
        (record(&node, Key::Lease { partition, lease: LEASE }), "01 050000000178 c8 cd"),
        (record(&node, Key::Lease { partition, lease: LeaseId(8) }), "01 050000000178 c8 cd 02"),
        (encoding::encode(&prepare), "01 07 0203010000 0161 00000000"),
        (encoding::encode(&commit), "01 08 0203010000 00 0161 00000000 00 00000000"),
        (encoding::encode(&EndStep::TrackGrants), "01 05"),
        (encoding::encode(&superseded), "01 06 010704"),
        (
            encoding::encode(&ReshapeStep::GrantVersions {
                leases: vec![(LEASE, Bytes::from("h"))],
            }),
            "01 06 01070168",
        ),
        (encoding::encode(&StepReply::GrantVersions(vec![Version(4)])), "01 0a 0104"),
    ];
    for (bytes, expected) in golden {
        assert_eq!(hex::encode(bytes), expected.replace(' ', ""));
    }
    let in_txn = |step| Step::<Bytes>::Txn(Epoch::default(), Box::new(step));
    let steps = [
        in_txn(prepare),
        in_txn(commit),
        ends(EndStep::TrackGrants)(Epoch::default()),
        ends(superseded)(Epoch::default()),
    ];
    assert_eq!(steps.map(|step| step.level()), [Level::OLDEST; 4]);
}

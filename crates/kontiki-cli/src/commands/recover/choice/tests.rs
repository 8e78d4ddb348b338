//! Tests which replica `recover` chooses when the replicas stopped at different stages of a split
//! or merge.

use kontiki::admin::{Epoch, Role, key};
use kontiki_client::rpc::Route;

use super::*;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Builds the descriptor of a partition on three nodes. `keys` has the form `start..end`, where an
/// empty bound means unbounded.
fn partition(id: u64, keys: &str, bounds: u64) -> Descriptor {
    let (start, end) = keys.split_once("..").expect("two ends");
    let internal = |user: &str| key::internal(NamespaceId::DEFAULT, user.as_bytes());
    let range =
        KeyRange::new(internal(start), if end.is_empty() { Bytes::new() } else { internal(end) });
    Descriptor {
        epoch: Epoch { conf: 1, bounds },
        ..Descriptor::new(PartitionId(id), range, &NODES)
    }
}

/// A replica that has applied its whole log, and knows it to be committed. Its replica id equals
/// its node id.
fn on(node: u64, descriptor: Descriptor, term: u64, index: u64) -> SurvivingReplica {
    let last = LogEnd { term, leader: ReplicaId(0), index };
    let replica = ReplicaId(node);
    let clock = Version::ZERO;
    let found = FoundReplica {
        descriptor: descriptor.clone(),
        replica,
        applied: last,
        committed: last,
        last,
        voters: vec![],
        clock,
        finding: None,
    };
    SurvivingReplica {
        committed: Some(descriptor),
        applied_index: (term > 0).then_some(index),
        ..SurvivingReplica::new(NodeId(node), found)
    }
}

fn empty(node: u64, descriptor: Descriptor) -> SurvivingReplica {
    on(node, descriptor, 0, 0)
}

/// Describes the choice for each range of user keys, one line per range.
fn chosen(held: &[SurvivingReplica], map: &[Descriptor]) -> Vec<String> {
    let line = |piece: &Piece| {
        let user = |bound: &Bytes| {
            String::from_utf8_lossy(bound.get(4..).unwrap_or_default()).into_owned()
        };
        let id = piece.partition.as_ref().map_or("?".to_owned(), |known| known.id.to_string());
        let source = piece
            .source
            .as_ref()
            .map_or("nothing".to_owned(), |source| format!("{} on {}", source.now.id, source.node));
        let whole = if piece.has_quorum() { ", whole" } else { "" };
        format!("{id} {}..{} from {source}{whole}", user(&piece.keys.start), user(&piece.keys.end))
    };
    pieces(held, map).iter().filter(|piece| !piece.is_system()).map(line).collect()
}

#[test]
fn a_lagging_parent_gives_only_the_keys_that_nothing_newer_holds() {
    let wide = partition(2, "..", 1);
    let narrow = partition(2, "..m", 2);
    let child = partition(3, "m..", 2);
    let lagging = on(1, wide.clone(), 1, 10);
    let ahead = on(2, narrow, 1, 30);
    let born = [lagging.clone(), ahead.clone(), on(2, child.clone(), 2, 5)];
    assert_eq!(chosen(&born, &[]), ["p2 ..m from p2 on n2, whole", "p3 m.. from p3 on n2, whole"]);
    let waiting = [lagging.clone(), ahead.clone(), empty(2, child.clone())];
    assert_eq!(chosen(&waiting, &[]), ["p2 ..m from p2 on n2, whole", "p3 m.. from p2 on n1"]);
    assert_eq!(chosen(&waiting[1..], &[]), ["p2 ..m from p2 on n2", "p3 m.. from nothing"]);
    let unknown = [lagging, ahead];
    assert_eq!(chosen(&unknown, &[]), ["p2 ..m from p2 on n2, whole", "p2 m.. from p2 on n1"]);
    assert_eq!(chosen(&unknown[1..], &[wide]), ["p2 ..m from p2 on n2", "p2 m.. from nothing"]);
    assert_eq!(chosen(&unknown[1..], &[]), ["p2 ..m from p2 on n2", "? m.. from nothing"]);
    assert_eq!(
        chosen(&[empty(1, child.clone()), on(3, child, 1, 0)], &[])[1],
        "p3 m.. from p3 on n3, whole"
    );
}

#[test]
fn a_split_that_was_never_committed_loses_to_one_that_was() {
    let stale = |descriptor, committed| SurvivingReplica {
        committed,
        clock: Version(9),
        ..on(1, descriptor, 1, 11)
    };
    let parent = stale(partition(2, "..m", 2), Some(partition(2, "..", 1)));
    let held = [parent, stale(partition(3, "m..", 2), None), on(2, partition(4, "g..", 2), 2, 3)];
    assert_eq!(chosen(&held, &[]), ["p2 ..g from p2 on n1", "p4 g.. from p4 on n2"]);
    let older = [on(1, partition(2, "..", 1), 1, 11), on(2, partition(2, "..", 1), 2, 11)];
    assert_eq!(
        to_replay(&older).map(SurvivingReplica::name).collect::<Vec<_>>(),
        [(NodeId(2), PartitionId(2))]
    );
}

#[test]
fn a_merge_counts_unless_the_right_partition_has_gone_on() {
    let left = partition(2, "..m", 2);
    let right = partition(3, "m..", 2);
    let joint = partition(2, "..", 3);
    let seal = Seal { into: Route { partition: left.id, epoch: left.epoch }, index: 7 };
    let behind =
        [on(1, left, 1, 20), SurvivingReplica { seal: Some(seal), ..on(1, right.clone(), 2, 7) }];
    let with = |other: SurvivingReplica| [behind[0].clone(), behind[1].clone(), other];
    assert_eq!(
        chosen(&behind, std::slice::from_ref(&joint)),
        ["p2 ..m from p2 on n1", "p2 m.. from p3 on n1"]
    );
    assert_eq!(chosen(&with(on(2, joint.clone(), 1, 25)), &[]), ["p2 .. from p2 on n2, whole"]);
    for (other, expected, why) in [
        (on(2, joint, 1, 25), false, "it is merged there"),
        (on(2, right.clone(), 2, 6), false, "that one has not come to the seal"),
        (on(2, partition(4, "t..", 4), 2, 1), false, "a child of the joint partition"),
        (on(2, right.clone(), 2, 8), true, "unsealed"),
        (on(2, partition(4, "t..", 3), 2, 1), true, "a child of the right one"),
    ] {
        assert_eq!(is_given_up(&with(other), NodeId(1), right.id, seal), expected, "{why}");
    }
    assert!(
        is_given_up(&[on(1, right.clone(), 2, 8)], NodeId(1), right.id, seal),
        "unsealed on the same node"
    );
}

#[test]
fn an_empty_replica_is_a_source_only_in_a_partition_that_has_never_changed() {
    let mut first = partition(2, "..", 1);
    assert_eq!(chosen(&[empty(1, first.clone())], &[]), ["p2 .. from p2 on n1"]);
    first.epoch.conf = 2;
    assert_eq!(chosen(&[empty(1, first)], &[]), ["p2 .. from nothing"]);
}

/// Builds the recovery choice for a partition with voters 1, 2 and 3 that is replacing 2 and 3 with
/// 4 and 5. `sets` are the voter sets in the log, and `seen` are the surviving nodes.
fn changing(sets: &[&[u64]], seen: &[u64]) -> Piece {
    let mut descriptor =
        Descriptor::new(PartitionId(2), partition(2, "..", 1).range, &[1, 2, 3, 4, 5].map(NodeId));
    for replica in &mut descriptor.replicas[3..] {
        replica.role = Role::Joining;
    }
    let set = |ids: &&[u64]| ids.iter().map(|id| (ReplicaId(*id), NodeId(*id))).collect();
    let mut held: Vec<SurvivingReplica> =
        seen.iter().map(|node| on(*node, descriptor.clone(), 3, 17)).collect();
    held[0].found.voters = sets.iter().map(set).collect();
    pieces(&held, &[]).remove(1)
}

#[test]
fn a_majority_is_one_of_the_voters_in_the_log_whatever_the_descriptor_says() {
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
    let change: [&[u64]; 2] = [&[1, 2, 3], &[1, 4, 5]];
    let joint = changing(&change, &[1, 2]);
    assert!(!joint.has_quorum(), "4 and 5 may have acknowledged what neither 1 nor 2 knows");
    assert_eq!(joint.not_seen(), nodes(&[3, 4, 5]));
    assert!(changing(&change, &[1, 2, 4]).has_quorum());
    assert!(!changing(&change[1..], &[1, 2, 3]).has_quorum(), "2 and 3 have no vote any more");
    assert!(changing(&change[1..], &[4, 5]).has_quorum());
    let fresh = changing(&[], &[1, 2]);
    assert!(fresh.has_quorum(), "no log says anything: the descriptor speaks");
    assert_eq!(fresh.not_seen(), nodes(&[3]));
}

#[test]
fn an_outvoted_replica_loses_a_tie_and_is_named_if_it_is_the_source() {
    let whole = partition(2, "..", 1);
    let knowing = |node, index| {
        let mut finding = Finding::default();
        finding.replaced = vec![*whole.replica_on(NodeId(1)).expect("a voter")];
        let held = on(node, whole.clone(), 1, index);
        let found = FoundReplica { finding: Some(finding), ..held.found.clone() };
        SurvivingReplica {
            committed: held.committed,
            applied_index: held.applied_index,
            ..SurvivingReplica::new(held.node, found)
        }
    };
    let source = |held: &[SurvivingReplica]| {
        let source = pieces(held, &[]).remove(1).source.expect("a source");
        (source.node.0, source.failed_check().is_some())
    };

    assert_eq!(source(&[knowing(1, 10), knowing(2, 10)]), (2, false));
    assert_eq!(source(&[knowing(1, 10), on(2, whole.clone(), 1, 9)]), (1, true));
}

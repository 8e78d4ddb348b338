//! Tries every combination of answers for up to five members.

use kontiki_types::Version;

use super::*;
use crate::directory::cluster_ids::{cluster_id, unique};

/// The answer of member `at` of `count`, in the cluster with this number.
fn answer(at: u32, count: u32, cluster: u8) -> Answer {
    Answer {
        addr: at.to_string(),
        cluster: unique(cluster_id("kontiki", &[]), StoreId([cluster; 16])),
        cluster_name: "kontiki".to_owned(),
        store: Some(StoreId([at as u8; 16])),
        nonce: at.into(),
        id: NodeId(at.into()),
        stage: Stage::HasMap,
        members: (0..count).map(|member| (member.to_string(), true)).collect(),
        ..Answer::default()
    }
}

#[test]
fn another_cluster_is_a_rival_only_if_it_has_the_same_members() {
    let stranger = Answer {
        cluster: cluster_id("other", &[]),
        cluster_name: "other".to_owned(),
        ..answer(3, 4, 2)
    };
    let others = [answer(1, 4, 1), answer(2, 4, 2), stranger];
    let expected = Decision::Serve { rivals: vec![&others[1]], strangers: vec![&others[2]] };
    assert_eq!(decide(Holding::Data(&answer(0, 4, 1)), &others), expected);
}

#[test]
fn a_lone_founder_gives_way_only_to_a_larger_cluster_that_had_a_member_at_its_address() {
    let stops = |own: &Answer, other: Answer| {
        matches!(decide(Holding::Data(own), &[other]), Decision::StopAsMistaken(_))
    };
    let lone = answer(0, 1, 1);
    let larger = || answer(1, 3, 2);
    assert!(stops(&lone, larger()));
    assert!(!stops(&Answer { is_restored: true, ..lone.clone() }, larger()));
    assert!(!stops(&answer(0, 2, 1), larger()), "it is not alone");

    let mut reserving = larger();
    reserving.members.insert(lone.addr.clone(), false);
    assert!(!stops(&lone, reserving), "that cluster has never had a node here");
}

#[test]
fn of_two_processes_on_one_store_the_one_behind_or_else_the_younger_stops() {
    let younger = answer(0, 3, 1);
    let both = [Answer { nonce: 7, uptime_ms: 1, ..younger.clone() }, younger];
    assert_eq!(decide(Holding::Data(&both[1]), &both), Decision::StopAsCopy(&both[0]));
    assert_eq!(
        decide(Holding::Data(&both[0]), &both),
        Decision::Serve { rivals: vec![], strangers: vec![] }
    );
    let ahead = [Answer { written: Version(1), ..both[1].clone() }];
    assert_eq!(decide(Holding::Data(&both[0]), &ahead), Decision::StopAsCopy(&ahead[0]));
}

fn restored_id() -> ClusterId {
    ClusterId(uuid::Builder::from_random_bytes([1; 16]).into_uuid().into_bytes())
}

/// What runs at a listed address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum There {
    Silent,
    Empty,
    /// A member of the existing cluster that has restarted, and has no map yet.
    Restarted,
    Member,
    Restored,
    Stranger,
}

fn check_applicant(own: &Applicant, there: &[There]) {
    let count = own.members.len();
    let answer_of = |(at, there): (u32, &There)| {
        let member = answer(at, count as u32, 1);
        match there {
            There::Silent => None,
            There::Empty => Some(Answer { cluster: own.cluster, stage: Stage::Waiting, ..member }),
            There::Restarted => Some(Answer { stage: Stage::HadMap, ..member }),
            There::Member => Some(member),
            There::Restored => Some(Answer { cluster: restored_id(), ..member }),
            There::Stranger => Some(Answer {
                cluster: cluster_id("other", &[]),
                cluster_name: "other".to_owned(),
                ..member
            }),
        }
    };

    let answers: Vec<_> = (1..).zip(there).filter_map(answer_of).collect();
    let has = |kind| there.contains(&kind);
    let are_all_empty = there.iter().all(|there| *there == There::Empty);
    let is_right = match decide(Holding::Nothing(own), &answers) {
        decision if has(There::Member) => decision == Decision::Replace,
        decision if has(There::Restored) => {
            matches!(decision, Decision::Join | Decision::JoinRestored(_))
        }
        Decision::Create => are_all_empty,
        Decision::Wait => !are_all_empty,
        _ => false,
    };
    assert!(is_right, "{own:?} beside {there:?}");
}

#[test]
fn an_empty_member_of_up_to_five_joins_what_exists_and_creates_only_with_all_others() {
    let kinds = [
        There::Silent,
        There::Empty,
        There::Restarted,
        There::Member,
        There::Restored,
        There::Stranger,
    ];
    for count in 1..=5_u32 {
        for (voters, is_list_plain) in
            (1..=count).step_by(2).flat_map(|voters| [(voters, false), (voters, true)])
        {
            let own = Applicant {
                id: NodeId(0),
                cluster: cluster_id("kontiki", &[]),
                cluster_name: "kontiki".to_owned(),
                members: (0..count).map(|at| (NodeId(at.into()), at.to_string())).collect(),
                voters: (0..voters.into()).map(NodeId).collect(),
                is_list_plain,
            };
            for case in 0..kinds.len().pow(count - 1) {
                let there: Vec<_> = (0..count - 1)
                    .map(|at| kinds[case / kinds.len().pow(at) % kinds.len()])
                    .collect();
                check_applicant(&own, &there);
            }
        }
    }
}

#[test]
fn another_cluster_keeps_only_a_node_without_peers_from_starting() {
    let Answer { cluster, .. } = answer(0, 3, 1);
    let own =
        Unopened { cluster, store: StoreId([0; 16]), has_peers: true, expects_applicants: false };
    let others = [1, 2].map(|at| answer(at, 3, 2));
    assert!(matches!(decide(Holding::Unopened(&own), &others), Decision::Serve { .. }));
    let alone = Unopened { has_peers: false, ..own };
    assert_eq!(decide(Holding::Unopened(&alone), &others), Decision::StopAsMisdirected(&others[0]));
}

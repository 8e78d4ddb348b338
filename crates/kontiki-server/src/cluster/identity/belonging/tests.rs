//! Tries every combination of answers for up to five members.

use kontiki_types::Version;

use super::*;
use crate::directory::cluster_ids::{cluster_id, unique};

/// The answer of member `at` of `count`, in a cluster that was created from the members in the bit set `founders`.
fn answer(at: u32, count: u32, (cluster, founders, content): (u8, u32, Content)) -> Answer {
    Answer {
        addr: at.to_string(),
        cluster: unique(cluster_id("kontiki", &[]), StoreId([cluster; 16])),
        cluster_name: "kontiki".to_owned(),
        store: Some(StoreId([at as u8; 16])),
        nonce: at.into(),
        id: NodeId(at.into()),
        stage: Stage::HasMap,
        content,
        members: (0..count).map(|member| (member.to_string(), founders >> member & 1 == 1)).collect(),
        ..Answer::default()
    }
}

fn check(count: u32, clusters: [(u8, u32, Content); 2], running: [u32; 2]) {
    let side = |at: u32| running.iter().position(|nodes| nodes >> at & 1 == 1);
    let all: Vec<_> = (0..count).filter_map(|at| Some(answer(at, count, clusters[side(at)?]))).collect();
    let mut yields = [false; 2];
    for own in &all {
        let side = side(own.nonce as u32).expect("it runs");
        let (_, founders, content) = clusters[side];
        let theirs = running[1 - side];
        let is_accident = content == Content::Empty && theirs & !founders != 0 && founders & !(running[0] | running[1]) == 0;

        match decide(Holding::Data(own), &all) {
            Decision::Yield(to) => {
                assert!(is_accident && to.cluster != own.cluster, "{own:?} in {all:?}");
                yields[side] = true;
            }
            Decision::Serve { rivals, strangers } => {
                assert_eq!((rivals.len(), strangers.len()), (theirs.count_ones() as usize, 0), "{own:?} in {all:?}");
                let (_, their_founders, their_content) = clusters[1 - side];
                let is_older = their_content == Content::Written || their_founders.count_ones() == count;
                assert!(!(is_accident && is_older), "{own:?} serves in {all:?}");
            }
            stop => panic!("{stop:?} in {all:?}"),
        }
    }
    assert_ne!(yields, [true; 2], "{all:?}");
}

#[test]
fn of_any_two_clusters_on_up_to_five_members_only_an_empty_accident_yields_and_all_others_report() {
    let subsets = |of: u32| (0..=of).filter(move |set| set & !of == 0);
    for count in 2..=5 {
        let majorities = subsets((1 << count) - 1).filter(|set| set.count_ones() * 2 > count);
        let kinds: Vec<_> = majorities
            .flat_map(|set| [Content::Empty, Content::Unknown, Content::Written].map(|content| (set, content)))
            .collect();
        for (at, one) in kinds.iter().enumerate() {
            for other in &kinds[at..] {
                for first in subsets(one.0) {
                    for second in subsets(other.0 & !first) {
                        check(count, [(1, one.0, one.1), (2, other.0, other.1)], [first, second]);
                    }
                }
            }
        }
    }
}

#[test]
fn neither_a_stranger_nor_a_write_on_a_peer_lets_an_empty_node_yield() {
    let own = answer(0, 3, (1, 0b011, Content::Empty));
    let older = answer(2, 3, (2, 0b111, Content::Written));
    let stranger = [Answer { cluster: cluster_id("other", &[]), cluster_name: "other".to_owned(), ..older.clone() }];
    assert_eq!(decide(Holding::Data(&own), &stranger), Decision::Serve { rivals: vec![], strangers: vec![&stranger[0]] });
    let others = [older, answer(1, 3, (1, 0b011, Content::Written))];
    assert_eq!(decide(Holding::Data(&own), &others), Decision::Serve { rivals: vec![&others[0]], strangers: vec![] });
}

#[test]
fn of_two_processes_on_one_store_the_one_behind_or_else_the_younger_stops() {
    let younger = answer(0, 3, (1, 0b111, Content::Written));
    let both = [Answer { nonce: 7, uptime_ms: 1, ..younger.clone() }, younger];
    assert_eq!(decide(Holding::Data(&both[1]), &both), Decision::StopAsCopy(&both[0]));
    assert_eq!(decide(Holding::Data(&both[0]), &both), Decision::Serve { rivals: vec![], strangers: vec![] });
    let ahead = [Answer { written: Version(1), ..both[1].clone() }];
    assert_eq!(decide(Holding::Data(&both[0]), &ahead), Decision::StopAsCopy(&ahead[0]));
}

#[test]
fn a_restored_node_stops_for_a_written_rival_only_while_it_is_alone() {
    let cluster = restored_id();
    let restored = |members| Answer { cluster, ..answer(2, 3, (1, members, Content::Written)) };
    let rival = [answer(1, 3, (2, 0b011, Content::Written))];
    assert_eq!(decide(Holding::Data(&restored(0b100)), &rival), Decision::StopAsRestored(&rival[0]));
    assert_eq!(decide(Holding::Data(&restored(0b101)), &rival), Decision::Serve { rivals: vec![&rival[0]], strangers: vec![] });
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
        let member = answer(at, count as u32, (1, u32::MAX, Content::Written));
        match there {
            There::Silent => None,
            There::Empty => Some(Answer { cluster: own.cluster, stage: Stage::Waiting, ..member }),
            There::Restarted => Some(Answer { stage: Stage::HadMap, ..member }),
            There::Member => Some(member),
            There::Restored => Some(Answer { cluster: restored_id(), ..member }),
            There::Stranger => Some(Answer { cluster: cluster_id("other", &[]), cluster_name: "other".to_owned(), ..member }),
        }
    };

    let answers: Vec<_> = (1..).zip(there).filter_map(answer_of).collect();
    let empty = |of: &[There]| of.iter().filter(|there| **there == There::Empty).count() + 1;
    let has = |kind| there.contains(&kind);
    let voters = own.voters.len();

    let may_create = !has(There::Restarted)
        && (empty(there) == count || (!own.is_list_plain && !own.has_seen_cluster && empty(there) * 2 > count));
    let voting = empty(&there[..voters - 1]);
    let is_right = match decide(Holding::Nothing(own), &answers) {
        decision if has(There::Member) => decision == Decision::Replace,
        decision if has(There::Restored) => matches!(decision, Decision::Join | Decision::JoinRestored(_)),
        Decision::Create(with) => {
            may_create && with.len() + 1 == empty(there) && voting * 2 > voters && (own.is_late || voting == voters)
        }
        Decision::Wait => !may_create || voting * 2 <= voters || (!own.is_late && voting < voters),
        _ => false,
    };
    assert!(is_right, "{own:?} beside {there:?}");
}

#[test]
fn an_empty_member_of_up_to_five_joins_what_exists_and_creates_only_with_a_majority() {
    let kinds = [There::Silent, There::Empty, There::Restarted, There::Member, There::Restored, There::Stranger];
    for count in 1..=5_u32 {
        for (voters, flags) in (1..=count).step_by(2).flat_map(|voters| (0..8).map(move |flags| (voters, flags))) {
            let own = Applicant {
                id: NodeId(0),
                cluster: cluster_id("kontiki", &[]),
                cluster_name: "kontiki".to_owned(),
                members: (0..count).map(|at| (NodeId(at.into()), at.to_string())).collect(),
                voters: (0..voters.into()).map(NodeId).collect(),
                is_list_plain: flags & 1 != 0,
                has_seen_cluster: flags & 2 != 0,
                is_late: flags & 4 != 0,
            };
            for case in 0..kinds.len().pow(count - 1) {
                let there: Vec<_> = (0..count - 1).map(|at| kinds[case / kinds.len().pow(at) % kinds.len()]).collect();
                check_applicant(&own, &there);
            }
        }
    }
}

#[test]
fn another_cluster_keeps_only_a_node_without_peers_from_starting() {
    let Answer { addr, cluster, .. } = answer(0, 3, (1, 0b111, Content::Written));
    let own = Unopened { addr, cluster, store: StoreId([0; 16]), is_restored: false, has_peers: true, expects_applicants: false };
    let others = [1, 2].map(|at| answer(at, 3, (2, 0b111, Content::Written)));
    assert!(matches!(decide(Holding::Unopened(&own), &others), Decision::Serve { .. }));
    let alone = Unopened { has_peers: false, ..own };
    assert_eq!(decide(Holding::Unopened(&alone), &others), Decision::StopAsMisdirected(&others[0]));
}

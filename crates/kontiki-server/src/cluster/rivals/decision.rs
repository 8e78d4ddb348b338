//! Decides what a node does about the nodes that answer at its members' addresses. It is a pure function of what the node holds
//! and what they answer.
//!
//! ```text
//!   the same data directory, with a newer write, or else older ──────────────> this process stops
//!   another cluster that does not count this node as a member (a stranger) ──> reported
//!   another cluster of the same members (a rival)
//!       this cluster was created without that member, and never written ─────> this node sets its data aside, and joins
//!       this node is restored and alone, and that cluster is new and written > this node stops
//!       otherwise ───────────────────────────────────────────────────────────> reported; the operator chooses
//! ```
//!
//! **Invariant:** a cluster yields only for a member that has never been part of it. A leftover of a replaced cluster therefore
//! cannot stop a cluster that was created with all its members, or one that has been written to.

use std::collections::BTreeMap;

use kontiki_types::{ClusterId, StoreId, Version};

use crate::cluster::restored::began_alone;
use crate::directory::cluster_ids::{have_same_list, may_be_same};

/// Whether a node holds writes of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Empty,
    /// A replica is not open, or has log entries that it has not applied.
    Unknown,
    Written,
}

/// What one node of an existing cluster says about itself. All addresses are canonical.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub addr: String,
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub store: Option<StoreId>,
    /// Identifies the process among those that have run on the store.
    pub nonce: u64,
    pub uptime_ms: u64,
    /// The version of the newest write of a client.
    pub written: Version,
    pub content: Content,
    /// The address of each member, and whether a data directory was ever registered for it. Empty if the node has no map.
    pub members: BTreeMap<String, bool>,
}

impl Answer {
    /// Whether the cluster has a member at `addr` that has never been part of it.
    pub(crate) fn lacks(&self, addr: &str) -> bool {
        self.members.get(addr) == Some(&false)
    }

    /// Whether the cluster counts a node of another cluster among its members. A restore may have changed the name.
    fn claims(&self, other: &Self) -> bool {
        have_same_list(self.cluster, other.cluster)
            || (self.cluster_name == other.cluster_name && self.members.contains_key(&other.addr))
            || ((began_alone(self.cluster) || began_alone(other.cluster)) && self.lacks(&other.addr))
    }
}

/// What a node does.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision<'a> {
    Serve {
        rivals: Vec<&'a Answer>,
        strangers: Vec<&'a Answer>,
    },
    /// Stop, because this is a second process on one store.
    StopAsCopy(&'a Answer),
    /// Stop, because the others have gone on without this restored node.
    StopAsRestored(&'a Answer),
    /// Join the other node's cluster.
    Yield(&'a Answer),
}

/// Decides for the node `own`. Its answer must be from before the others were asked, so that of two copies at least one stops.
pub(crate) fn decide<'a>(own: &Answer, others: &'a [Answer]) -> Decision<'a> {
    let is_copy = |other: &&Answer| {
        other.store == own.store && other.nonce != own.nonce && (other.written, other.uptime_ms) >= (own.written, own.uptime_ms)
    };
    if let Some(original) = others.iter().find(is_copy) {
        return Decision::StopAsCopy(original);
    }
    let (peers, foreign): (Vec<_>, Vec<_>) = others.iter().partition(|other| may_be_same(other.cluster, own.cluster));
    let (rivals, strangers): (Vec<_>, Vec<_>) = foreign.into_iter().partition(|other| other.claims(own));
    let registered = || own.members.iter().filter(|(addr, is_ours)| **is_ours && **addr != own.addr).map(|(addr, _)| addr);
    // A silent member may hold a write.
    let have_all_answered = registered().all(|addr| others.iter().any(|other| other.addr == *addr));
    let is_empty = have_all_answered && own.content == Content::Empty && peers.iter().all(|peer| peer.content == Content::Empty);
    for rival in rivals.iter().filter(|rival| own.lacks(&rival.addr)) {
        let is_written = rival.content == Content::Written;
        if began_alone(own.cluster) {
            if is_written && !began_alone(rival.cluster) && rival.lacks(&own.addr) && registered().next().is_none() {
                return Decision::StopAsRestored(rival);
            }
            continue;
        }
        // Two empty clusters that each lack a member of the other must not both yield.
        let may_yield_too =
            !is_written && !began_alone(rival.cluster) && own.members.iter().any(|(addr, is_ours)| *is_ours && rival.lacks(addr));
        if is_empty && !may_yield_too {
            return Decision::Yield(rival);
        }
    }
    Decision::Serve { rivals, strangers }
}

#[cfg(test)]
mod tests {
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
            uptime_ms: 0,
            written: Version::ZERO,
            content,
            members: (0..count).map(|member| (member.to_string(), founders >> member & 1 == 1)).collect(),
        }
    }

    fn check(count: u32, clusters: [(u8, u32, Content); 2], running: [u32; 2]) {
        let side = |at: u32| running.iter().position(|nodes| nodes >> at & 1 == 1);
        let all: Vec<_> = (0..count).filter_map(|at| Some(answer(at, count, clusters[side(at)?]))).collect();
        let mut yields = [false; 2];
        for own in &all {
            let side = side(own.nonce as u32).expect("it runs");
            let ((_, founders, content), theirs) = (clusters[side], running[1 - side]);
            let is_accident = content == Content::Empty && theirs & !founders != 0 && founders & !(running[0] | running[1]) == 0;
            match decide(own, &all) {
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
        let (own, older) = (answer(0, 3, (1, 0b011, Content::Empty)), answer(2, 3, (2, 0b111, Content::Written)));
        let stranger = [Answer { cluster: cluster_id("other", &[]), cluster_name: "other".to_owned(), ..older.clone() }];
        assert_eq!(decide(&own, &stranger), Decision::Serve { rivals: vec![], strangers: vec![&stranger[0]] });
        let others = [older, answer(1, 3, (1, 0b011, Content::Written))];
        assert_eq!(decide(&own, &others), Decision::Serve { rivals: vec![&others[0]], strangers: vec![] });
    }

    #[test]
    fn of_two_processes_on_one_store_the_one_behind_or_else_the_younger_stops() {
        let younger = answer(0, 3, (1, 0b111, Content::Written));
        let both = [Answer { nonce: 7, uptime_ms: 1, ..younger.clone() }, younger];
        assert_eq!(decide(&both[1], &both), Decision::StopAsCopy(&both[0]));
        assert_eq!(decide(&both[0], &both), Decision::Serve { rivals: vec![], strangers: vec![] });
        let ahead = [Answer { written: Version(1), ..both[1].clone() }];
        assert_eq!(decide(&both[0], &ahead), Decision::StopAsCopy(&ahead[0]));
    }

    #[test]
    fn a_restored_node_stops_for_a_written_rival_only_while_it_is_alone() {
        let cluster = ClusterId(uuid::Builder::from_random_bytes([1; 16]).into_uuid().into_bytes());
        let restored = |members| Answer { cluster, ..answer(2, 3, (1, members, Content::Written)) };
        let rival = [answer(1, 3, (2, 0b011, Content::Written))];
        assert_eq!(decide(&restored(0b100), &rival), Decision::StopAsRestored(&rival[0]));
        assert_eq!(decide(&restored(0b101), &rival), Decision::Serve { rivals: vec![&rival[0]], strangers: vec![] });
    }
}

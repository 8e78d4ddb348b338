//! Decides whether a replica can take part in a write now. `doctor`, `status`, the console, the
//! metric `kontiki_problems` and `can-stop` all rest on [`Quorum::absence`].
//!
//! That a node answers the operator says nothing about its peers, and an idle group's Raft state
//! does not change when a link breaks. So links are judged by the nodes' pings, and a leader counts
//! only if a majority has just confirmed it.

use std::collections::BTreeMap;
use std::fmt;

use kontiki_types::{NodeId, PartitionId};

use super::member::Member;
use crate::endpoint::status::PartitionStatus;

/// A replica is lagging if it has more than this many committed Raft entries left to apply. The
/// nodes answer at slightly different times, so a small difference means nothing.
const LAG_ENTRIES_MAX: u64 = 5000;

/// Why a replica cannot take part in a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Absence {
    Stopping,
    Silent,
    Faulty,
    /// The link with this node is broken.
    CutOff(NodeId),
    /// This node reaches the replica's too slowly to be elected by it reliably.
    TooFar(NodeId),
    /// The replica is not open yet, or does not follow the leader. That is usual for a moment after
    /// a split or an election.
    Detached,
    Behind,
}

impl Absence {
    /// Whether the replica stays absent until something is repaired.
    pub(super) fn is_failure(self) -> bool {
        matches!(self, Self::Silent | Self::Faulty | Self::CutOff(_))
    }
}

impl fmt::Display for Absence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stopping => f.write_str("is to stop"),
            Self::Silent | Self::Faulty => f.write_str("does not answer or has no working replica"),
            Self::CutOff(peer) => write!(f, "has no working link with {peer}"),
            Self::TooFar(peer) => write!(f, "answers {peer} too slowly"),
            Self::Detached | Self::Behind => f.write_str("has not caught up"),
        }
    }
}

/// A planned stop. A problem is listed only with evidence of a failure, but a stop needs evidence
/// that the other replicas work.
#[derive(Clone, Copy)]
pub(super) struct Stop<'a> {
    pub nodes: &'a [NodeId],
    /// The log entry that a replica must have applied.
    pub index: u64,
    /// A link must have carried a ping within this time.
    pub within_ms: u64,
}

/// The replicas of one partition, as the members describe them.
pub(super) struct Quorum<'a> {
    members: &'a [Member],
    partition: PartitionId,
    /// The leader that a majority has just confirmed.
    pub leader: Option<(NodeId, &'a PartitionStatus)>,
    stop: Option<Stop<'a>>,
}

impl<'a> Quorum<'a> {
    pub(super) fn of(partition: PartitionId, members: &'a [Member]) -> Self {
        let working = members.iter().filter(|member| member.working().is_some());
        let replicas =
            working.filter_map(|member| Some((member.info.id, member.replica(partition)?)));
        // Only a confirmed leader reports its voters.
        let leaders = replicas.filter(|(node, own)| {
            own.leader == Some(*node) && own.fault.is_none() && !own.voters.is_empty()
        });
        Self { members, partition, leader: leaders.max_by_key(|(_, own)| own.term), stop: None }
    }

    /// Returns the quorum that a stop would leave.
    pub(super) fn after(self, stop: Stop<'a>) -> Self {
        Self { stop: Some(stop), ..self }
    }

    pub(super) fn member(&self, node: NodeId) -> Option<&'a Member> {
        self.members.iter().find(|member| member.info.id == node)
    }

    /// Returns why the replica on `node` cannot take part in a write that `leader` sends, or `None`
    /// if it can.
    pub(super) fn absence(&self, node: NodeId, leader: NodeId) -> Option<Absence> {
        if self.stop.is_some_and(|stop| stop.nodes.contains(&node)) {
            return Some(Absence::Stopping);
        }
        let Some(member) = self.member(node).filter(|member| member.status.is_ok()) else {
            return Some(Absence::Silent);
        };
        let replica = member.replica(self.partition);
        if member.working().is_none() || replica.is_some_and(|own| own.fault.is_some()) {
            return Some(Absence::Faulty);
        }

        if let Some(sender) = self.member(leader).filter(|_| leader != node) {
            let link = sender.link_to(member);
            let is_unproven = self
                .stop
                .is_some_and(|stop| link.answered_ago_ms.is_none_or(|ms| ms > stop.within_ms));
            if link.is_broken || is_unproven {
                return Some(Absence::CutOff(leader));
            }
            if self.stop.is_some() && link.slower_than_ms.is_some() {
                return Some(Absence::TooFar(leader));
            }
        }

        let Some(replica) = replica else { return Some(Absence::Detached) };
        let (_, leading) = self.leader?;
        let needed = self
            .stop
            .map_or(leading.committed_index.saturating_sub(LAG_ENTRIES_MAX), |stop| stop.index);
        if replica.applied_index < needed {
            return Some(Absence::Behind);
        }
        (replica.term != leading.term || replica.leader != leading.leader)
            .then_some(Absence::Detached)
    }

    /// Returns the voters that cannot take part in a write.
    pub(super) fn absent(&self, voters: &[NodeId]) -> BTreeMap<NodeId, Absence> {
        let leader = self.leader.map(|(node, _)| node).filter(|_| self.stop.is_none());
        let judged = voters
            .iter()
            .filter_map(|node| Some((*node, self.absence(*node, leader.unwrap_or(*node))?)));
        let mut absent: BTreeMap<_, _> = judged.collect();
        if leader.is_some() {
            return absent;
        }

        // The next leader is unknown, because the logs decide who can be elected. So only voters
        // that all reach each other count. Leave out the worst connected one until that holds.
        loop {
            let left = || voters.iter().copied().filter(|node| !absent.contains_key(node));
            let is_apart = |a, b| self.absence(a, b).or(self.absence(b, a)).is_some();
            let Some(worst) =
                left().max_by_key(|node| left().filter(|peer| is_apart(*node, *peer)).count())
            else {
                break;
            };
            let unreached = left().find_map(|peer| self.absence(worst, peer));
            let unreaching = || left().find(|peer| is_apart(worst, *peer)).map(Absence::CutOff);
            let Some(why) = unreached.or_else(unreaching) else { break };
            absent.insert(worst, why);
        }
        absent
    }
}

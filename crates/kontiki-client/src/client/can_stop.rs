//! Checks whether every partition would keep a quorum of caught-up replicas if some nodes stopped.
//!
//! A follower has caught up if it has applied what its leader had committed when the check began.
//! Counting the log entries that a follower lacks is not enough, since a few entries may hold many
//! megabytes. Likewise, a link counts only if it has carried a ping since the check began.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_types::{
    Descriptor, Error, ErrorKind, NodeId, NodeInfo, PartitionId, PartitionMap, Replica, Role,
};
use tokio::time::{Instant, sleep};

use super::Client;
use super::health::{Health, Member};
use super::quorum::{Quorum, Stop};

/// The pause between two queries of all members.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// How long followers have to catch up, and to ping each other, before the check fails.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of [`Client::can_stop`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the check succeeds even if the nodes cannot be stopped"]
pub struct StopCheck {
    obstacle: Option<String>,
}

impl StopCheck {
    /// Returns whether the nodes can be stopped.
    pub fn is_safe(&self) -> bool {
        self.obstacle.is_none()
    }

    /// Returns why the nodes cannot be stopped: a partition, and the nodes that are missing, cut
    /// off or behind.
    pub fn obstacle(&self) -> Option<&str> {
        self.obstacle.as_deref()
    }
}

/// Rolling restarts.
impl Client {
    /// Checks whether every partition would keep a quorum of caught-up replicas if these nodes
    /// stopped together, like `kontiki node can-stop`. Waits two seconds for that before it reports
    /// an obstacle. Requires the permission `observe`.
    ///
    /// The check takes no lock, so only one caller at a time may act on it. Fails with
    /// `ErrorKind::Invalid` if a node is unknown, or if another member has replaced it at its
    /// address.
    pub async fn can_stop(&self, nodes: &[NodeId]) -> Result<StopCheck, Error> {
        let began = Instant::now();
        let mut committed = BTreeMap::new();
        loop {
            let asked = Instant::now();
            let within_ms = (asked - began).as_millis() as u64;
            let health = Health::survey_once(self, false).await?;

            let map = self.map();
            // Check in every iteration, because a node may rejoin under a new id with a new disk
            // during the wait.
            nodes.iter().try_for_each(|node| check_id(&map, *node))?;
            let obstacle = match &obstacles(&map, &health.nodes, &mut committed, nodes, within_ms)[..]
            {
                [] => None,
                [only] => Some(only.clone()),
                [first, others @ ..] => {
                    Some(format!("{first} (other partitions affected: {})", others.len()))
                }
            };
            if obstacle.is_none() || asked - began >= CATCH_UP_TIMEOUT {
                return Ok(StopCheck { obstacle });
            }
            sleep(POLL_EVERY).await;
        }
    }
}

/// Refuses an id whose result could be mistaken for permission to stop a running server that has
/// another id.
fn check_id(map: &PartitionMap, node: NodeId) -> Result<(), Error> {
    let invalid = |message| Error::new(ErrorKind::Invalid, message);
    let NodeInfo { state, addr, .. } = map.node(node).ok_or_else(|| {
        invalid(format!("there is no node {node}; `kontiki node list` shows the nodes"))
    })?;
    match map
        .nodes
        .iter()
        .find(|new| !state.is_member() && new.state.is_member() && new.addr == *addr)
    {
        Some(NodeInfo { id, .. }) => Err(invalid(format!(
            "{node} is {state}, and the server at its address {addr} is now {id}; give that id if \
             you mean this server"
        ))),
        None => Ok(()),
    }
}

/// Returns one message for each partition that would lose its quorum. `committed` remembers each
/// partition's commit index from the first time that its leader was seen. `within_ms` is the age of
/// the check.
fn obstacles(
    map: &PartitionMap,
    members: &[Member],
    committed: &mut BTreeMap<PartitionId, u64>,
    stopping: &[NodeId],
    within_ms: u64,
) -> Vec<String> {
    // A partition that was just created by a split may have a leader before it appears in the
    // partition map.
    let replicas = members.iter().filter_map(Member::working).flat_map(|status| &status.partitions);
    let led = replicas.filter(|replica| !replica.voters.is_empty()).map(|replica| replica.id);
    let partitions: BTreeSet<_> =
        map.partitions.iter().map(|descriptor| descriptor.id).chain(led).collect();

    let obstacle = |partition: PartitionId| {
        let quorum = Quorum::of(partition, members);
        let Some((_, leader)) = quorum.leader else {
            return Some(format!("{partition} has no leader"));
        };
        let index = *committed.entry(partition).or_insert(leader.committed_index);
        let quorum = quorum.after(Stop { nodes: stopping, index, within_ms });

        let sets = voter_sets(&leader.voters, leader.descriptor.as_ref());
        sets.iter()
            .find_map(|voters| shortfall(&quorum, voters))
            .map(|why| format!("{partition} {why}"))
    };
    partitions.into_iter().filter_map(obstacle).collect()
}

/// Says which voters would be missing, unless a majority remains.
fn shortfall(quorum: &Quorum<'_>, voters: &[NodeId]) -> Option<String> {
    let all = voters.len();
    let mut lacking: BTreeMap<_, _> = quorum
        .absent(voters)
        .into_iter()
        .map(|(node, why)| (node, format!("{node} {why}")))
        .collect();

    // Adding data needs a majority with room. If that is lost already, the remedy is a rolling
    // restart, which must stay possible.
    let full: Vec<_> =
        voters.iter().filter(|node| quorum.member(**node).is_some_and(Member::is_full)).collect();
    if full.len() * 2 < all {
        for node in full {
            lacking.entry(*node).or_insert_with(|| format!("{node} has a full disk"));
        }
    }

    let left = all - lacking.len();
    (left * 2 <= all).then(|| {
        format!(
            "would keep {left} of its {all} voters: {}",
            Vec::from_iter(lacking.into_values()).join(", ")
        )
    })
}

/// Returns the voter sets that each need a majority. In a joint configuration, `voters` is the
/// union of the old and the new set.
fn voter_sets(voters: &[NodeId], descriptor: Option<&Descriptor>) -> Vec<Vec<NodeId>> {
    let role = |node: NodeId| Some(descriptor?.replica_on(node)?.role);
    let without = |left_out| {
        voters.iter().copied().filter(|node| role(*node) != Some(left_out)).collect::<Vec<_>>()
    };
    let old = without(Role::Joining);
    let new = without(Role::Leaving);
    // The new set cannot take over while a joining replica is still a learner.
    let is_learner =
        |replica: &Replica| replica.role == Role::Joining && !voters.contains(&replica.node);
    let may_switch = |descriptor: &&Descriptor| {
        old.len() < voters.len() || !descriptor.replicas.iter().any(is_learner)
    };
    let Some(descriptor) = descriptor.filter(may_switch).filter(|_| old != new) else {
        return vec![old];
    };
    // Once the leaving replicas have stopped being voters, the old voter set does not need a
    // majority.
    let has_left = descriptor
        .replicas
        .iter()
        .any(|replica| replica.role == Role::Leaving && !voters.contains(&replica.node));
    if has_left { vec![new] } else { vec![old, new] }
}

#[cfg(test)]
mod tests {
    use kontiki_types::problem::{NodeProblems, PeerLink, Problem, Severity, code};
    use kontiki_types::{ClusterId, KeyRange, Level, ReplicaId, Version};

    use super::*;
    use crate::endpoint::status::{NodeStatus, PartitionStatus};

    const PARTITION: PartitionId = PartitionId(2);

    /// Returns why the nodes in `stopping` cannot be stopped, for a partition that n1 leads with
    /// commit index 100. `applied` has the applied index of each responding node.
    fn obstacle(
        roles: &[Role],
        voters: &[u64],
        applied: &[(u64, u64)],
        stopping: &[u64],
    ) -> Option<String> {
        obstacle_among(&members(roles, voters, applied), stopping)
    }

    fn obstacle_among(members: &[Member], stopping: &[u64]) -> Option<String> {
        let partitions = vec![Descriptor::new(PARTITION, KeyRange::new("a", "b"), &[NodeId(1)])];
        let map = PartitionMap { partitions, ..PartitionMap::default() };
        let stopping: Vec<_> = stopping.iter().copied().map(NodeId).collect();
        obstacles(&map, members, &mut BTreeMap::new(), &stopping, 1000).pop()
    }

    /// Returns a member that reaches all others.
    fn member(replica: PartitionStatus) -> Member {
        let info = NodeInfo { id: NodeId(replica.replica.0), ..NodeInfo::default() };
        let status = NodeStatus {
            node: info.clone(),
            cluster: ClusterId([7; 16]),
            cluster_name: String::new(),
            version: String::new(),
            uptime_ms: 60_000,
            ready: true,
            partitions: vec![replica],
            log_bytes: 0,
            data_bytes: 0,
            fault: None,
            fsync_us: 0,
            round_trips_us: BTreeMap::new(),
            known_level: Level::NEWEST,
            cluster_level: Level::NEWEST,
            earlier_starts: Vec::new(),
            replicas: 3,
            is_new: false,
            is_stopping: false,
            access: Default::default(),
        };
        let mut own = NodeProblems::default();
        for peer in 1..=5 {
            own.links.entry(NodeId(peer)).or_default().answered_ago_ms = Some(0);
        }
        Member { info, status: Ok(status), own: Some(own), clock_ms: None }
    }

    fn healthy(count: u64) -> Vec<Member> {
        let voters: Vec<_> = (1..=count).collect();
        let applied: Vec<_> = voters.iter().map(|node| (*node, 100)).collect();
        members(&vec![Role::Voter; voters.len()], &voters, &applied)
    }

    fn members(roles: &[Role], voters: &[u64], applied: &[(u64, u64)]) -> Vec<Member> {
        let replica = |(node, role): (u64, &Role)| Replica {
            id: ReplicaId(node),
            node: NodeId(node),
            role: *role,
        };
        let replicas = (1..).zip(roles).map(replica).collect();
        let descriptor = Descriptor {
            replicas,
            ..Descriptor::new(PARTITION, KeyRange::new("a", "b"), &[NodeId(1)])
        };
        let status = |(node, applied_index): &(u64, u64)| PartitionStatus {
            id: PARTITION,
            replica: ReplicaId(*node),
            leader: Some(NodeId(1)),
            term: 3,
            applied_index: *applied_index,
            committed_index: *applied_index,
            last_index: *applied_index,
            clock: Version::ZERO,
            keys_hint: None,
            has_diverged: false,
            fault: None,
            descriptor: Some(descriptor.clone()),
            voters: voters.iter().copied().map(NodeId).collect(),
        };
        applied.iter().map(status).map(member).collect()
    }

    #[test]
    fn the_remaining_voters_must_reach_each_other_in_both_directions() {
        let mut three = healthy(3);
        three[2].own.as_mut().unwrap().links.get_mut(&NodeId(2)).unwrap().is_broken = true;
        assert!(
            obstacle_among(&three, &[1])
                .unwrap()
                .ends_with("n1 is to stop, n3 has no working link with n2")
        );
        assert_eq!(obstacle_among(&three, &[2]), None);

        let mut five = healthy(5);
        five[1].own.as_mut().unwrap().links.values_mut().for_each(|link| link.is_broken = true);
        assert_eq!(obstacle_among(&five, &[1]), None);
        assert!(obstacle_among(&five, &[1, 3]).is_some());
    }

    #[test]
    fn a_link_must_have_carried_a_timely_ping_during_the_check() {
        for (ago_ms, slower_than_ms, is_safe) in
            [(900, None, true), (1100, None, false), (900, Some(400), false)]
        {
            let mut link = PeerLink::default();
            link.answered_ago_ms = Some(ago_ms);
            link.slower_than_ms = slower_than_ms;
            let mut three = healthy(3);
            three[1].own.as_mut().unwrap().links.insert(NodeId(3), link.clone());
            assert_eq!(obstacle_among(&three, &[1]).is_none(), is_safe, "{link:?}");
        }
    }

    #[test]
    fn a_majority_with_room_is_kept_while_there_is_one() {
        let full = Problem::new(code::DISK_FULL, Severity::Warning, "", "");
        let mut three = healthy(3);
        three[2].own.as_mut().unwrap().problems.push(full.clone());
        assert!(obstacle_among(&three, &[1]).unwrap().contains("n3 has a full disk"));
        assert_eq!(obstacle_among(&three, &[3]), None);

        three[1].own.as_mut().unwrap().problems.push(full);
        assert_eq!(obstacle_among(&three, &[1]), None);
    }

    #[test]
    fn the_replica_that_is_to_remain_alone_cannot_stop() {
        let shrinking = members(
            &[Role::Voter, Role::Leaving, Role::Leaving],
            &[1, 2, 3],
            &[(1, 100), (2, 100), (3, 100)],
        );
        assert!(obstacle_among(&shrinking, &[1]).is_some());
        assert_eq!(obstacle_among(&shrinking, &[2]), None);
    }

    #[test]
    fn only_voters_that_answer_and_have_caught_up_count() {
        let of = |applied: &[(u64, u64)], stopping: &[u64]| {
            obstacle(&[Role::Voter; 3], &[1, 2, 3], applied, stopping)
        };
        let current = [(1, 100), (2, 100), (3, 100)];
        let lagging = [(1, 100), (2, 100), (3, 99)];
        assert_eq!(of(&current, &[1]), None);
        assert!(
            of(&current, &[1, 2]).is_some_and(|why| why.contains("would keep 1 of its 3 voters"))
        );
        assert!(of(&lagging, &[2]).is_some_and(|why| why.contains("n3 has not caught up")));
        assert_eq!(of(&lagging, &[3]), None);
        assert!(of(&current[..2], &[2]).is_some_and(|why| why.contains("n3 does not answer")));
        assert_eq!(of(&current[..2], &[3]), None, "it is down already");
        assert!(of(&current[1..], &[1]).is_some_and(|why| why.contains("has no leader")));
    }

    #[test]
    fn a_joint_configuration_needs_both_majorities() {
        // n3 is down, and n4 replaces it.
        let roles = [Role::Voter, Role::Voter, Role::Leaving, Role::Joining];
        let applied = [(1, 100), (2, 100), (4, 100)];
        assert!(obstacle(&roles, &[1, 2, 3], &applied, &[2]).is_some(), "a learner does not count");
        assert!(
            obstacle(&roles, &[1, 2, 3, 4], &applied, &[2]).is_some(),
            "the old set would lose its majority"
        );
        assert_eq!(obstacle(&roles, &[1, 2, 4], &applied, &[2]), None);
    }
}

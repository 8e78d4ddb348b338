//! Checks whether every partition would keep a quorum of caught-up replicas if some nodes stopped.
//!
//! A follower has caught up if it has applied what its leader had committed when the check began. Counting the log entries that a
//! follower lacks is not enough, since a few entries may hold many megabytes.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_types::{Descriptor, Error, ErrorKind, NodeId, NodeInfo, PartitionId, PartitionMap, Role};
use tokio::time::{Instant, sleep};

use super::Client;
use crate::endpoint::status::{NodeStatus, PartitionStatus};

/// The pause between two queries of all members.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// How long followers have to catch up before the check fails.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The working replicas of each partition, by node.
type Replicas<'a> = BTreeMap<PartitionId, BTreeMap<NodeId, &'a PartitionStatus>>;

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

    /// Returns why the nodes cannot be stopped: a partition, and the nodes that are missing or behind.
    pub fn obstacle(&self) -> Option<&str> {
        self.obstacle.as_deref()
    }
}

/// Rolling restarts.
impl Client {
    /// Checks whether every partition would keep a quorum of caught-up replicas if these nodes stopped together, like
    /// `kontiki node can-stop`. Waits two seconds for that before it reports an obstacle. Requires the permission `observe`.
    ///
    /// The check takes no lock, so only one caller at a time may act on it. Fails with `ErrorKind::Invalid` if a node is unknown,
    /// or if another member has replaced it at its address.
    pub async fn can_stop(&self, nodes: &[NodeId]) -> Result<StopCheck, Error> {
        let (mut committed, mut until) = (BTreeMap::new(), None);
        loop {
            let statuses = self.status().await?;
            if statuses.iter().all(|(_, status)| status.is_err()) {
                let mut errors = statuses.iter().filter_map(|(_, status)| status.as_ref().err());
                errors.find(|error| error.kind() == ErrorKind::Denied).cloned().map_or(Ok(()), Err)?;
            }
            let map = self.map();
            // Check in every iteration, because a node may rejoin under a new id with a new disk during the wait.
            nodes.iter().try_for_each(|node| check_id(&map, *node))?;
            let obstacle = match &obstacles(&map, &working(&statuses), &mut committed, nodes)[..] {
                [] => None,
                [only] => Some(only.clone()),
                [first, others @ ..] => Some(format!("{first} (other partitions affected: {})", others.len())),
            };
            if obstacle.is_none() || Instant::now() >= *until.get_or_insert_with(|| Instant::now() + CATCH_UP_TIMEOUT) {
                return Ok(StopCheck { obstacle });
            }
            sleep(POLL_EVERY).await;
        }
    }
}

/// Refuses an id whose result could be mistaken for permission to stop a running server that has another id.
fn check_id(map: &PartitionMap, node: NodeId) -> Result<(), Error> {
    let invalid = |message| Error::new(ErrorKind::Invalid, message);
    let NodeInfo { state, addr, .. } =
        map.node(node).ok_or_else(|| invalid(format!("there is no node {node}; `kontiki node list` shows the nodes")))?;
    match map.nodes.iter().find(|new| !state.is_member() && new.state.is_member() && new.addr == *addr) {
        Some(NodeInfo { id, .. }) => Err(invalid(format!(
            "{node} is {state}, and the server at its address {addr} is now {id}; give that id if you mean this server"
        ))),
        None => Ok(()),
    }
}

/// Collects the working replicas from the nodes' statuses. Ignores a status that came from another node at the member's address,
/// or from the same node with a different data directory.
fn working(statuses: &[(NodeInfo, Result<NodeStatus, Error>)]) -> Replicas<'_> {
    let mut replicas = Replicas::new();
    for (member, status) in statuses {
        let Ok(status) = status else { continue };
        let is_member = status.node.id == member.id && member.store.is_none_or(|store| status.node.store == Some(store));
        for replica in status.partitions.iter().filter(|replica| is_member && status.fault.is_none() && replica.fault.is_none()) {
            replicas.entry(replica.id).or_default().insert(member.id, replica);
        }
    }
    replicas
}

/// Returns one message for each partition that would lose its quorum. `committed` remembers each partition's commit index from
/// the first time that its leader was seen.
fn obstacles(
    map: &PartitionMap,
    all: &Replicas<'_>,
    committed: &mut BTreeMap<PartitionId, u64>,
    stopping: &[NodeId],
) -> Vec<String> {
    // A partition that was just created by a split may have a leader before it appears in the partition map.
    let is_unmapped = |partition: &PartitionId| map.get(*partition).is_none() && leader(&all[partition]).is_some();
    let partitions = map.partitions.iter().map(|descriptor| descriptor.id).chain(all.keys().copied().filter(is_unmapped));
    let obstacle = |partition: PartitionId| {
        let Some((replicas, leader)) = all.get(&partition).and_then(|replicas| Some((replicas, leader(replicas)?))) else {
            return Some(format!("{partition} has no leader"));
        };
        let target = *committed.entry(partition).or_insert(leader.committed_index);
        let lacks = |node: &NodeId| match replicas.get(node) {
            _ if stopping.contains(node) => Some(format!("{node} is to stop")),
            None => Some(format!("{node} does not answer or has no working replica")),
            Some(replica) if replica.leader != leader.leader || replica.term != leader.term || replica.applied_index < target => {
                Some(format!("{node} has not caught up"))
            }
            Some(_) => None,
        };
        voter_sets(&leader.voters, leader.descriptor.as_ref()).into_iter().find_map(|voters| {
            let lacking: Vec<_> = voters.iter().filter_map(lacks).collect();
            let (left, all) = (voters.len() - lacking.len(), voters.len());
            (left * 2 <= all).then(|| format!("{partition} would keep {left} of its {all} voters: {}", lacking.join(", ")))
        })
    };
    partitions.filter_map(obstacle).collect()
}

/// Returns the leader's status. A leader reports its voters only if a quorum has just confirmed its leadership, so stale leaders
/// are ignored.
fn leader<'a>(replicas: &BTreeMap<NodeId, &'a PartitionStatus>) -> Option<&'a PartitionStatus> {
    let leading = replicas.iter().filter(|(node, replica)| replica.leader == Some(**node) && !replica.voters.is_empty());
    leading.map(|(_, replica)| *replica).max_by_key(|replica| replica.term)
}

/// Returns the voter sets that each need a majority. In a joint configuration, `voters` is the union of the old and the new set.
fn voter_sets(voters: &[NodeId], descriptor: Option<&Descriptor>) -> Vec<Vec<NodeId>> {
    let role = |node: NodeId| Some(descriptor?.replica_on(node)?.role);
    let without = |left_out| voters.iter().copied().filter(|node| role(*node) != Some(left_out)).collect::<Vec<_>>();
    let (old, new) = (without(Role::Joining), without(Role::Leaving));
    let Some(descriptor) = descriptor.filter(|_| old.len() < voters.len()) else { return vec![old] };
    // Once the leaving replicas have stopped being voters, the old voter set does not need a majority.
    let has_left = descriptor.replicas.iter().any(|replica| replica.role == Role::Leaving && !voters.contains(&replica.node));
    if has_left { vec![new] } else { vec![old, new] }
}

#[cfg(test)]
mod tests {
    use kontiki_types::{KeyRange, Replica, ReplicaId, Version};

    use super::*;

    const PARTITION: PartitionId = PartitionId(2);

    /// Returns why the nodes in `stopping` cannot be stopped, for a partition that n1 leads with commit index 100. `applied` has
    /// the applied index of each responding node.
    fn obstacle(roles: &[Role], voters: &[u64], applied: &[(u64, u64)], stopping: &[u64]) -> Option<String> {
        let replica = |(node, role): (u64, &Role)| Replica { id: ReplicaId(node), node: NodeId(node), role: *role };
        let replicas = (1..).zip(roles).map(replica).collect();
        let descriptor = Descriptor { replicas, ..Descriptor::new(PARTITION, KeyRange::new("a", "b"), &[NodeId(1)]) };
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
            fault: None,
            descriptor: Some(descriptor.clone()),
            voters: voters.iter().copied().map(NodeId).collect(),
        };
        let statuses: Vec<_> = applied.iter().map(status).collect();
        let all = [(PARTITION, statuses.iter().map(|status| (NodeId(status.replica.0), status)).collect())].into();
        let map = PartitionMap { partitions: vec![descriptor.clone()], ..PartitionMap::default() };
        let stopping: Vec<_> = stopping.iter().copied().map(NodeId).collect();
        obstacles(&map, &all, &mut BTreeMap::new(), &stopping).pop()
    }

    #[test]
    fn only_voters_that_answer_and_have_caught_up_count() {
        let of = |applied: &[(u64, u64)], stopping: &[u64]| obstacle(&[Role::Voter; 3], &[1, 2, 3], applied, stopping);
        let (current, lagging) = ([(1, 100), (2, 100), (3, 100)], [(1, 100), (2, 100), (3, 99)]);
        assert_eq!(of(&current, &[1]), None);
        assert!(of(&current, &[1, 2]).is_some_and(|why| why.contains("would keep 1 of its 3 voters")));
        assert!(of(&lagging, &[2]).is_some_and(|why| why.contains("n3 has not caught up")));
        assert_eq!(of(&lagging, &[3]), None);
        assert!(of(&current[..2], &[2]).is_some_and(|why| why.contains("n3 does not answer")));
        assert_eq!(of(&current[..2], &[3]), None, "it is down already");
        assert!(of(&current[1..], &[1]).is_some_and(|why| why.contains("has no leader")));
    }

    #[test]
    fn a_joint_configuration_needs_both_majorities() {
        // n3 is down, and n4 replaces it.
        let (roles, applied) = ([Role::Voter, Role::Voter, Role::Leaving, Role::Joining], [(1, 100), (2, 100), (4, 100)]);
        assert!(obstacle(&roles, &[1, 2, 3], &applied, &[2]).is_some(), "a learner does not count");
        assert!(obstacle(&roles, &[1, 2, 3, 4], &applied, &[2]).is_some(), "the old set would lose its majority");
        assert_eq!(obstacle(&roles, &[1, 2, 4], &applied, &[2]), None);
    }
}

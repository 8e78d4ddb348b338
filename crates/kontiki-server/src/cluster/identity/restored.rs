//! Rebuilds a lost cluster from one restored data directory: the other members start empty, with
//! their usual options, and join the restored node.
//!
//! ```text
//!   the restored node (always n1) ── reserves an id for each other member: an entry in the map without a store
//!   an empty member ── finds a member in a cluster that began as one node ── joins it, and gets the reserved id
//! ```
//!
//! Members keep the ids from their options, except that the restored node and member 1 swap theirs.

use std::sync::Arc;
use std::time::Duration;

use kontiki_storage::system;
use kontiki_types::{CallError, Condition, NodeId, NodeInfo, NodeState, PartitionId};
use tokio::time::sleep;

use crate::base::env::DataDir;
use crate::cluster::identity::belonging::{Applicant, Decision, Holding, Stage, ask_all, decide};
use crate::cluster::system::audit;
use crate::cluster::system::system_write::{leading, node_is, put_node};
use crate::state::Cause;
use crate::state::this_node::ThisNode;

/// The timeout of a request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between attempts.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The addresses of all members except `own`.
pub(crate) fn others(members: &[(NodeId, String)], own: NodeId) -> Vec<String> {
    members.iter().filter(|(id, _)| *id != own).map(|(_, addr)| addr.clone()).collect()
}

/// The address of one member; empty if it is not listed.
pub(crate) fn addr_of(members: &[(NodeId, String)], member: NodeId) -> &str {
    members.iter().find(|(id, _)| *id == member).map_or("", |(_, addr)| addr.as_str())
}

/// Stops this member, which has not opened a replica yet, and resets its data directory so that it
/// counts as new.
pub(crate) async fn give_way(this: &ThisNode, dir: Arc<dyn DataDir>, why: &str) {
    let identity = this.own.identity().clone();
    let forget = move || identity.forget(dir.as_ref());
    match this.disk.blocking(forget).await {
        Ok(Ok(())) => this.standing.exclude(Cause::StartsAgain, why.to_owned()),
        Ok(Err(error)) => this.standing.exclude(Cause::Lost, error.to_string()),
        Err(fault) => this.standing.exclude(Cause::Lost, fault.to_string()),
    }
}

/// Reserves the ids of the other members, if this is a restored node that is still alone. `own` is
/// its id in `members`.
pub(crate) async fn invite(this: ThisNode, members: Vec<(NodeId, String)>, own: NodeId) {
    if !this.own.identity().is_restored() || members.len() < 2 {
        return;
    }
    while let Err(error) = try_to_invite(&this, &members, own).await {
        tracing::debug!(%error, "the numbers of the other members are not reserved yet");
        sleep(RETRY_AFTER).await;
    }
}

async fn try_to_invite(
    this: &ThisNode,
    members: &[(NodeId, String)],
    own: NodeId,
) -> Result<(), CallError> {
    let map = this.map.current();
    let seen = match &map.nodes[..] {
        [] => return Err(CallError::unavailable("the map is not known yet")),
        [seen] => seen,
        _ => return Ok(()),
    };

    // Check for another restored node again, because nodes that start at the same moment cannot see
    // each other until they serve.
    let cluster = this.own.identity().cluster;
    let cluster_name = this.own.identity().cluster_name.clone();
    let mut answers = ask_all(&this.network.dial, &others(members, own), REQUEST_TIMEOUT).await;
    answers.retain(|other| other.cluster != cluster && other.stage == Stage::HasMap);

    let if_empty = Applicant {
        id: own,
        cluster,
        cluster_name,
        members: members.to_vec(),
        ..Applicant::default()
    };
    if let Decision::JoinRestored(other) = decide(Holding::Nothing(&if_empty), &answers) {
        let addr = &other.addr;
        this.standing.exclude(
            Cause::Lost,
            format!(
                "the member at {addr} has a restored cluster of its own; restore the backup on one \
                 member only, and start the others with empty data directories"
            ),
        );
        return Ok(());
    }

    let system = leading(&this.replicas, PartitionId::SYSTEM)?;
    let reserved = reserved(members, own, this.node);
    let absent = reserved.iter().map(|node| node.id).chain([map.next_node()]);
    let conditions = absent
        .map(|id| Condition::Absent { key: system::node_key(id) })
        .chain([node_is(seen)])
        .collect();

    // The map may still have the address under which the directory was restored.
    let moved = NodeInfo { addr: this.own.info().addr, ..seen.clone() };
    let ops = reserved.iter().chain([&moved]).map(put_node).collect();
    let change =
        format!("reserve node numbers for the members at {}", others(members, own).join(", "));
    audit::write(this, &system, (&this.node.to_string(), &change), conditions, ops).await
}

/// Returns the node entries to reserve for `members`. The restored node's actual id is `restored`,
/// and its id in the options is `own`.
fn reserved(members: &[(NodeId, String)], own: NodeId, restored: NodeId) -> Vec<NodeInfo> {
    let is_exchanged = members.iter().any(|(id, _)| *id == restored);
    let entry = |(id, addr): &(NodeId, String)| {
        let entry = NodeInfo {
            id: if *id == restored { own } else { *id },
            addr: addr.clone(),
            ..NodeInfo::default()
        };
        if *id != own {
            return Some(entry);
        }
        // Keep the unused id in the map as `Gone`, because a node refuses to start if its options
        // list an id that the cluster never had.
        (!is_exchanged).then_some(NodeInfo { state: NodeState::Gone, ..entry })
    };
    members.iter().filter_map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_keep_their_numbers_except_the_restored_one_and_the_first() {
        let reserved = |ids: [u64; 3], own| {
            let entries =
                reserved(&ids.map(|id| (NodeId(id), format!("host{id}"))), NodeId(own), NodeId(1));
            entries
                .iter()
                .map(|node| format!("{} {} {}", node.id, node.addr, node.state))
                .collect::<Vec<_>>()
        };
        assert_eq!(reserved([1, 2, 3], 1), ["n2 host2 active", "n3 host3 active"]);
        assert_eq!(reserved([1, 2, 3], 2), ["n2 host1 active", "n3 host3 active"]);
        assert_eq!(reserved([4, 5, 6], 5), ["n4 host4 active", "n5 host5 gone", "n6 host6 active"]);
    }
}

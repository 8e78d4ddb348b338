//! Decides whether a new cluster is being created. A new directory looks like one whose disk was lost: if the cluster
//! exists already, an empty directory under a registered id has forgotten votes and entries, and could help to elect a
//! leader that lacks acknowledged writes. Only the other members can tell.
//!
//! ```text
//!   all other voters know of no cluster ──> it is being created: this node votes
//!   some do not answer ──> after a while those that answer begin without them
//!   one has the map ──> the cluster exists: this node votes once the map names its disk, and never if it names another
//! ```
//!
//! The question is asked only for a directory that has no replica of the system partition yet.
//!
//! **Invariant:** where the map is known, only the map lets a new directory vote: it names disks that a majority has
//! registered.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_client::{ClientOptions, Endpoint, NodeStatus};
use kontiki_types::{Level, NodeId, NodeInfo, PartitionId};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use crate::base::remote::remote;
use crate::state::this_node::ThisNode;

/// Members that are silent for so long are taken for ones that have not started yet. One that has the data, and starts
/// a little later than those that have lost it, must be heard before they begin anew.
const SILENT_FOR: Duration = Duration::from_secs(10);
/// One answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Between two questions to one member: a cluster that is being created waits for this.
const AGAIN_AFTER: Duration = Duration::from_millis(50);

/// Waits until it is known whether the cluster is still to begin. `others` are the other voters of its system
/// partition; if it is, those that have answered are returned as they are. `None`: it has begun, and this node has
/// heard the map.
pub(crate) async fn is_to_begin(this: &ThisNode, others: &[(NodeId, String)]) -> Option<BTreeMap<NodeId, NodeInfo>> {
    let makes_first_entry = others.iter().all(|(id, _)| this.node() < *id);
    let (tell, mut told) = mpsc::channel(others.len().max(1));
    let mut asking: FuturesUnordered<_> = others.iter().map(|other| ask(this, other, makes_first_entry, &tell)).collect();
    let (mut map, mut know_of_none) = (this.map_copy().subscribe(), BTreeMap::new());
    let until = Instant::now() + SILENT_FOR;
    loop {
        if !map.borrow_and_update().partitions.is_empty() {
            return None;
        }
        let is_late = Instant::now() >= until;
        if enough(know_of_none.len(), others.len(), is_late) {
            for (node, addr) in others.iter().filter(|(id, _)| !know_of_none.contains_key(id)) {
                if *node < this.node() && others.iter().all(|(other, _)| node <= other) {
                    tracing::warn!(%node, addr, "the cluster waits for the member with the lowest id, which creates it; start that node");
                } else {
                    tracing::warn!(%node, addr, "a member has never answered; the cluster can be created without it");
                }
            }
            return Some(know_of_none);
        }
        tokio::select! {
            Some(info) = told.recv() => drop(know_of_none.insert(info.id, info)),
            Some(never) = asking.next() => match never {},
            Ok(()) = map.changed() => {}
            () = sleep_until(until), if !is_late => {}
        }
    }
}

/// Whether enough of the `others` know of no cluster to create one.
fn enough(know_of_none: usize, others: usize, is_late: bool) -> bool {
    let is_majority = (know_of_none + 1) * 2 > others + 1;
    know_of_none == others || is_late && is_majority
}

/// Whether a member has a log of the system partition, though it may not know the map yet. The first voter has written
/// the first entry: if that one is new now, it has lost its disk, and the members that have the log continue without
/// it.
fn has_entries(status: &NodeStatus) -> bool {
    status.partitions.iter().any(|partition| partition.id == PartitionId::SYSTEM && partition.last_index > 0)
}

/// Whether a member holds what only a map can have given it. After a restart it knows none for a while, if its replica
/// of the system partition has moved away.
fn has_had_map(status: &NodeStatus) -> bool {
    status.cluster_level > Level::FIRST || status.partitions.iter().any(|partition| partition.id != PartitionId::SYSTEM)
}

/// Asks one member again and again. What it knows of the map is heard here; that it knows of none is `told`.
async fn ask(
    this: &ThisNode,
    (id, addr): &(NodeId, String),
    makes_first_entry: bool,
    tell: &mpsc::Sender<NodeInfo>,
) -> Infallible {
    // It may start in any moment: no question may wait for a breaker.
    let options = ClientOptions { breaker_failures: u32::MAX, ..ClientOptions::default() };
    let member = remote(this.dial(), addr, Some(this.identity().cluster), &options).ok();
    let mut has_told = false;
    loop {
        if let Some(member) = &member
            && let (Ok(map), Ok(status)) = (member.map(ANSWER_WITHIN).await, member.status(ANSWER_WITHIN).await)
        {
            let has_begun = has_had_map(&status) || makes_first_entry && has_entries(&status);
            if !map.partitions.is_empty() {
                this.map_copy().hear(&map);
            } else if status.node.id == *id && !has_told && !has_begun {
                has_told = tell.send(status.node).await.is_ok();
            }
        }
        sleep(AGAIN_AFTER).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_others_are_asked_and_a_majority_is_enough_only_when_the_rest_stays_silent() {
        assert!(enough(0, 0, false), "it votes alone");
        assert!(enough(2, 2, false) && !enough(1, 2, false) && enough(1, 2, true));
        assert!(!enough(0, 2, true), "one of three could do nothing anyway");
        assert!(!enough(0, 1, true), "of two both are needed");
        assert!(!enough(1, 4, true) && enough(2, 4, true) && !enough(3, 4, false));
    }
}

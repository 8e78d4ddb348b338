//! Decides whether a new cluster is being created. A new directory looks the same as one whose disk was lost. If the
//! cluster already exists, an empty directory under a registered id has forgotten its votes and entries, and could help
//! elect a leader that lacks acknowledged writes. Only the other members can distinguish the two cases.
//!
//! ```text
//!   no other voter knows of a cluster ──> it is being created: this node votes
//!   some do not respond ──> after a timeout a majority starts without them, unless the member list has no ids or they have
//!                           seen a restored cluster
//!   one has the map ──> the cluster exists: this node votes once the map lists its store, and never if it lists another
//! ```
//!
//! The check runs only for a directory that has no replica of the system partition yet.
//!
//! The members also agree on the cluster's id here (`directory::cluster_ids`). Each starts with an id derived from the options.
//! The first voter, which must be present for a cluster to be created, chooses the final id, which is normally unique. Every
//! other member adopts a unique id as soon as any member reports one. It keeps the derived id if the first voter has opened its
//! replica under that id.
//!
//! **Invariant:** a node stores the cluster's final id before it opens a replica or accepts a map.
//!
//! **Invariant:** once the map is known, only the map can allow a new directory to vote, because it lists the data directories
//! (store ids) that a quorum has registered.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use kontiki_client::{ClientOptions, Dial, Endpoint, NodeStatus};
use kontiki_types::{ClusterId, Level, NodeId, NodeInfo, PartitionId, PartitionMap};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use crate::base::env::DataDir;
use crate::base::remote::remote;
use crate::cluster::restored;
use crate::directory::cluster_ids::{is_derived, may_be_same, unique};
use crate::directory::identity::Identity;
use crate::state::this_node::ThisNode;

/// Members that do not respond for this long are assumed not to have started yet. A member that still has the cluster's data may
/// start slightly late. It must get a chance to respond before members that have lost their data create a new cluster.
const SILENT_FOR: Duration = Duration::from_secs(10);
/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between requests to one member. It is short because it delays cluster creation.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// The pause before retrying to store the cluster's id.
const STORE_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The member that was asked, its status, and its map.
type MemberReport = (NodeId, NodeStatus, PartitionMap);

/// Waits until it is known whether the cluster has yet to be created, and what its id is. `voters` are the `members` that
/// hold the system partition. If the cluster is to be created and this node is a voter, returns the voters that have
/// responded. Returns `None` if the cluster exists and this node has received its map.
///
/// A list without ids (`is_list_plain`) may have grown since the cluster was created, so the members that do not respond may make
/// up the whole existing cluster. With such a list, all members must therefore respond.
pub(crate) async fn is_to_begin(
    this: &ThisNode,
    dir: &Arc<dyn DataDir>,
    members: &[(NodeId, String)],
    voters: &[NodeId],
    is_list_plain: bool,
) -> Option<BTreeMap<NodeId, NodeInfo>> {
    let others: Vec<_> = members.iter().filter(|(id, _)| *id != this.node()).collect();
    let needs_all = !others.is_empty() && (is_list_plain || restored::was_seen(this, dir.clone()).await);
    let (report_sender, mut report_receiver) = mpsc::channel(others.len().max(1));
    let mut asking: FuturesUnordered<_> = others.iter().map(|other| ask(this, other, &report_sender)).collect();
    let first_voter = voters.iter().min().copied();
    let mut founding = Founding { this, dir, first_voter, know_of_none: BTreeMap::new(), keeps_derived_id: false };
    let (mut map, until) = (this.map_copy().subscribe(), Instant::now() + SILENT_FOR);
    // Only the timer sets this flag, so that a response that arrives at the same moment cannot suppress the timer's warning.
    let mut is_late = false;
    loop {
        if !map.borrow_and_update().partitions.is_empty() {
            return None;
        }
        let answered_voters = founding.know_of_none.keys().filter(|id| voters.contains(id)).count();
        let have_all_answered = founding.know_of_none.len() == others.len();
        let may_begin = voters.contains(&this.node())
            && enough(answered_voters, voters.len() - 1, is_late)
            // The number of replicas may have been raised since, so the voters of a new cluster can be a minority of an existing one.
            && enough(founding.know_of_none.len(), others.len(), true)
            && (have_all_answered || !needs_all);
        if may_begin && founding.settle_id(is_late || have_all_answered).await {
            let silent = others.iter().filter(|(id, _)| voters.contains(id) && !founding.know_of_none.contains_key(id));
            for (node, addr) in silent {
                tracing::warn!(%node, addr, "a member has never answered; the cluster can be created without it");
            }
            let voting = founding.know_of_none.into_iter().filter(|(id, _)| voters.contains(id));
            return Some(voting.map(|(id, status)| (id, status.node)).collect());
        }
        tokio::select! {
            Some(answer) = report_receiver.recv() => founding.hear(answer).await,
            Some(never) = asking.next() => match never {},
            Ok(()) = map.changed() => {}
            () = sleep_until(until), if !is_late => {
                is_late = true;
                let first = others.iter().find(|(id, _)| Some(*id) == first_voter && !founding.know_of_none.contains_key(id));
                if let Some((node, addr)) = first {
                    tracing::warn!(%node, addr, "the cluster waits for the member with the lowest id, which creates it; start that node");
                } else if is_list_plain && needs_all {
                    tracing::warn!("a cluster is created from members without ids only once all of them answer; start them");
                } else if needs_all {
                    tracing::warn!("another member had a restored cluster, so this node waits for all members; start them");
                } else if !enough(founding.know_of_none.len(), others.len(), true) {
                    tracing::warn!("a cluster is created only by a majority of its members; start the others");
                }
            }
        }
    }
}

/// Returns whether one of the nodes at `addrs` is in an existing cluster that is called `name` but has different founding
/// members. `own` is the cluster id that is derived from this node's member list.
pub(crate) async fn is_in_other_cluster(dial: &Arc<dyn Dial>, name: &str, own: ClusterId, addrs: &[String]) -> bool {
    let asked = addrs.iter().map(|addr| async move {
        let member = remote(dial, addr, None, &ClientOptions::default()).ok()?;
        let status = member.status(REQUEST_TIMEOUT).await.ok()?;
        if status.cluster_name != name || may_be_same(status.cluster, own) {
            return None;
        }
        member.map(REQUEST_TIMEOUT).await.ok()
    });
    join_all(asked).await.into_iter().flatten().any(|map| !map.partitions.is_empty())
}

/// What this node has learned from the other members.
struct Founding<'a> {
    this: &'a ThisNode,
    dir: &'a Arc<dyn DataDir>,
    /// The member that chooses the cluster's id and writes the first log entry.
    first_voter: Option<NodeId>,
    /// The members that know of no cluster.
    know_of_none: BTreeMap<NodeId, NodeStatus>,
    /// Whether the first voter has started the cluster under the id derived from the options, instead of a unique one.
    keeps_derived_id: bool,
}

impl Founding<'_> {
    fn is_first_voter(&self) -> bool {
        self.first_voter == Some(self.this.node())
    }

    async fn hear(&mut self, (asked, status, map): MemberReport) {
        let this = self.this;
        if !is_derived(status.cluster) && this.is_id_provisional() {
            self.adopt(status.cluster).await;
        }
        if !may_be_same(status.cluster, this.identity().cluster) {
            return;
        }
        if !map.partitions.is_empty() {
            if status.cluster == this.identity().cluster {
                this.map_copy().hear(&map);
            }
            return;
        }
        if status.node.id != asked {
            return;
        }
        let has_opened = status.partitions.iter().any(|partition| partition.id == PartitionId::SYSTEM);
        let has_decided = has_entries(&status) || (has_opened && self.first_voter == Some(asked));
        self.keeps_derived_id |= is_derived(status.cluster) && has_decided;
        let has_begun = has_had_map(&status) || (self.is_first_voter() && has_entries(&status));
        if !has_begun {
            self.know_of_none.entry(asked).or_insert(status);
        }
    }

    /// Returns whether this node has the cluster's final id. The first voter chooses the id only after waiting for all members
    /// (`has_waited`), because one of them may run an older program version.
    async fn settle_id(&self, has_waited: bool) -> bool {
        let this = self.this;
        if !this.is_id_provisional() {
            // If a map has been received from another member, it is about to be published, so keep waiting.
            return this.map_copy().heard().borrow().partitions.is_empty();
        }
        if !self.is_first_voter() {
            return self.keeps_derived_id;
        }
        let mut levels = self.know_of_none.values().map(|status| status.known_level).chain([this.level().known()]);
        if levels.any(|known| known < Level::HARDENING) {
            return true;
        }
        if has_waited {
            self.adopt(unique(this.identity().cluster, this.identity().store)).await;
        }
        has_waited
    }

    /// Stores the cluster's unique id, and then starts using it. Retries until the write succeeds.
    async fn adopt(&self, cluster: ClusterId) {
        let identity = Identity { cluster, ..self.this.identity().clone() };
        loop {
            let (dir, kept) = (self.dir.clone(), identity.clone());
            let why = match self.this.blocking(move || kept.keep(dir.as_ref())).await {
                Ok(Ok(())) => break,
                Ok(Err(error)) => error.to_string(),
                Err(fault) => fault.to_string(),
            };
            tracing::warn!(%cluster, why, "the id of the cluster could not be stored; retrying");
            sleep(STORE_RETRY_AFTER).await;
        }
        tracing::info!(node = %identity.node, %cluster, "the cluster has its final id");
        self.this.note_founded(identity);
    }
}

/// Returns whether a new cluster may be created, given how many of the `others` have reported that they know of no cluster.
fn enough(know_of_none: usize, others: usize, is_late: bool) -> bool {
    let is_majority = (know_of_none + 1) * 2 > others + 1;
    know_of_none == others || is_late && is_majority
}

/// Returns whether a member has log entries of the system partition, even if it has no map yet. Only the first voter writes the
/// first entry. So if entries exist while the first voter's directory is new, the first voter has lost its disk, and the members
/// that have the log continue without it.
fn has_entries(status: &NodeStatus) -> bool {
    status.partitions.iter().any(|partition| partition.id == PartitionId::SYSTEM && partition.last_index > 0)
}

/// Returns whether a member's state shows that it once had a map. After a restart, a member has no map for a while if its replica
/// of the system partition has been moved away.
fn has_had_map(status: &NodeStatus) -> bool {
    status.cluster_level > Level::FIRST || status.partitions.iter().any(|partition| partition.id != PartitionId::SYSTEM)
}

/// Polls one member and sends its responses to `report_sender`, unless the member belongs to a cluster with different founding
/// members.
async fn ask(this: &ThisNode, (id, addr): &(NodeId, String), report_sender: &mpsc::Sender<MemberReport>) -> Infallible {
    // The member may start at any moment, so no request may be delayed by the circuit breaker.
    let options = ClientOptions { breaker_failures: u32::MAX, ..ClientOptions::default() };
    let member = remote(this.dial(), addr, None, &options).ok();
    loop {
        if let Some(member) = &member
            && let Ok(status) = member.status(REQUEST_TIMEOUT).await
            && may_be_same(status.cluster, this.identity().cluster)
            && let Ok(map) = member.clone().in_cluster(status.cluster).map(REQUEST_TIMEOUT).await
        {
            // The receiver outlives this future.
            let _ = report_sender.send((*id, status, map)).await;
        }
        sleep(RETRY_AFTER).await;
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

//! Waits until it is known whether a new cluster is being created. A new directory looks the same as one whose disk was lost. If the
//! cluster already exists, an empty directory under a registered id has forgotten its votes and entries, and could help
//! elect a leader that lacks acknowledged writes. Only the other members' answers distinguish the two cases (`belonging`).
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
use futures::stream::FuturesUnordered;
use kontiki_client::{ClientOptions, NodeStatus};
use kontiki_types::{ClusterId, Level, NodeId, NodeInfo, PartitionMap};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use crate::base::env::DataDir;
use crate::base::remote::remote;
use crate::cluster::identity::belonging::{self, Answer, Applicant, Decision, Holding, Stage, decide};
use crate::cluster::identity::restored;
use crate::directory::cluster_ids::{is_derived, may_be_same, unique};
use crate::directory::identity::Identity;
use crate::state::Network;
use crate::state::this_node::ThisNode;

/// Members that do not respond for this long are assumed not to have started yet. A member that still has the cluster's data may
/// start slightly late. It must get a chance to respond before members that have lost their data create a new cluster.
const SILENT_FOR: Duration = Duration::from_secs(10);
/// The timeout of one request.
/// It covers a new connection with TLS over a slow link, whose round trip may not be measured yet.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// The pause between requests to one member. It is short because it delays cluster creation.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// The pause before retrying to store the cluster's id.
const STORE_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The member that was asked, and its response.
type MemberReport = (NodeId, Answer, NodeStatus, PartitionMap);

/// Waits until it is known whether the cluster has yet to be created, and what its id is. `voters` are the `members` that
/// hold the system partition. If the cluster is to be created and this node is a voter, returns the voters that have
/// responded. Returns `None` if the cluster exists and this node has received its map, or must restart to join it.
pub(crate) async fn is_to_begin(
    this: &ThisNode,
    dir: &Arc<dyn DataDir>,
    members: &[(NodeId, String)],
    voters: &[NodeId],
    is_list_plain: bool,
) -> Option<BTreeMap<NodeId, NodeInfo>> {
    let others: Vec<_> = members.iter().filter(|(id, _)| *id != this.node).collect();
    let mut own = Applicant {
        id: this.node,
        cluster_name: this.own.identity().cluster_name.clone(),
        members: members.to_vec(),
        voters: voters.to_vec(),
        is_list_plain,
        has_seen_cluster: !others.is_empty() && restored::was_seen(&this.disk, dir.clone()).await,
        ..Applicant::default()
    };

    let (report_sender, mut report_receiver) = mpsc::channel(others.len().max(1));
    let mut asking: FuturesUnordered<_> = others.iter().map(|other| ask(&this.network, other, &report_sender)).collect();
    let first_voter = voters.iter().min().copied();
    let mut founding = Founding { this, dir, first_voter, answers: Vec::new(), peers: BTreeMap::new(), keeps_derived_id: false };
    let mut map = this.map.subscribe();
    let until = Instant::now() + SILENT_FOR;
    let found = loop {
        if !map.borrow_and_update().partitions.is_empty() {
            return None;
        }

        own.cluster = this.own.identity().cluster;

        // An id that the first voter did not choose was passed on from an earlier cluster. A new one under that id could not be
        // told apart from it.
        let is_inherited = !is_derived(own.cluster) && own.cluster != unique(own.cluster, this.own.identity().store);
        own.has_seen_cluster |= is_inherited && first_voter == Some(own.id);

        match decide(Holding::Nothing(&own), &founding.answers) {
            Decision::Join => break "is in a cluster already",
            Decision::JoinRestored(_) => break "has a restored cluster",
            Decision::Create(with) if founding.settle_id(own.is_late || with.len() == others.len()).await => {
                let is_there = |id: &NodeId| with.iter().any(|peer| peer.id == *id);
                for (node, addr) in others.iter().filter(|(id, _)| voters.contains(id) && !is_there(id)) {
                    tracing::warn!(%node, addr, "a member has never answered; the cluster can be created without it");
                }
                let voting = founding.peers.iter().filter(|(id, _)| voters.contains(id) && is_there(id));
                return Some(voting.map(|(id, status)| (*id, status.node.clone())).collect());
            }
            _ => {}
        }

        tokio::select! {
            Some(answer) = report_receiver.recv() => founding.hear(answer).await,
            Some(never) = asking.next() => match never {},
            Ok(()) = map.changed() => {}
            // Only the timer sets the flag, so that a response that arrives at the same moment cannot suppress the warning.
            () = sleep_until(until), if !own.is_late => {
                own.is_late = true;
                let first = others.iter().find(|(id, _)| Some(*id) == first_voter && !founding.peers.contains_key(id));
                if let Some((node, addr)) = first {
                    tracing::warn!(%node, addr, "the cluster waits for the member with the lowest id, which creates it; start that node");
                } else if is_list_plain {
                    tracing::warn!("a cluster is created from members without ids only once all of them answer; start them");
                } else if own.has_seen_cluster {
                    tracing::warn!("another member had a cluster, so this node waits for all members; start them");
                } else if founding.peers.len() < members.len() / 2 {
                    tracing::warn!("a cluster is created only by a majority of its members; start the others");
                }
            }
        }
    };
    restored::give_way(this, dir.clone(), &format!("another member {found}: start this node again, and it joins that one")).await;
    None
}

/// What this node has learned from the other members.
struct Founding<'a> {
    this: &'a ThisNode,
    dir: &'a Arc<dyn DataDir>,
    /// The member that chooses the cluster's id and writes the first log entry.
    first_voter: Option<NodeId>,
    /// The latest answer from each address.
    answers: Vec<Answer>,
    /// The members that have responded with this node's list.
    peers: BTreeMap<NodeId, NodeStatus>,
    /// Whether the first voter has started the cluster under the id derived from the options, instead of a unique one.
    keeps_derived_id: bool,
}

impl Founding<'_> {
    async fn hear(&mut self, (asked, answer, status, map): MemberReport) {
        let this = self.this;
        let stage = answer.stage;
        self.answers.retain(|earlier| earlier.addr != answer.addr);
        self.answers.push(answer);
        if !may_be_same(status.cluster, this.own.identity().cluster) {
            return;
        }
        if !is_derived(status.cluster) && this.own.is_id_provisional() {
            self.adopt(status.cluster).await;
        }
        if stage == Stage::HasMap {
            if status.cluster == this.own.identity().cluster {
                this.map.hear(&map);
            }
        } else if status.node.id == asked {
            let has_decided = stage == Stage::HasEntries || (stage == Stage::Opened && self.first_voter == Some(asked));
            self.keeps_derived_id |= is_derived(status.cluster) && has_decided;
            self.peers.insert(asked, status);
        }
    }

    /// Returns whether this node has the cluster's final id. The first voter chooses the id only after waiting for all members
    /// (`has_waited`), because one of them may run an older program version.
    async fn settle_id(&self, has_waited: bool) -> bool {
        let this = self.this;
        if !this.own.is_id_provisional() {
            // If a map has been received from another member, it is about to be published, so keep waiting.
            return this.map.heard().borrow().partitions.is_empty();
        }
        if self.first_voter != Some(this.node) {
            return self.keeps_derived_id;
        }
        let mut levels = self.peers.values().map(|status| status.known_level).chain([this.level.known()]);
        if levels.any(|known| known < Level::HARDENING) {
            return true;
        }
        if has_waited {
            self.adopt(unique(this.own.identity().cluster, this.own.identity().store)).await;
        }
        has_waited
    }

    /// Stores the cluster's unique id, and then starts using it. Retries until the write succeeds.
    async fn adopt(&self, cluster: ClusterId) {
        let identity = Identity { cluster, ..self.this.own.identity().clone() };
        loop {
            let dir = self.dir.clone();
            let kept = identity.clone();
            let why = match self.this.disk.blocking(move || kept.keep(dir.as_ref())).await {
                Ok(Ok(())) => break,
                Ok(Err(error)) => error.to_string(),
                Err(fault) => fault.to_string(),
            };
            tracing::warn!(%cluster, why, "the id of the cluster could not be stored; retrying");
            sleep(STORE_RETRY_AFTER).await;
        }
        tracing::info!(node = %identity.node, %cluster, "the cluster has its final id");
        self.this.own.note_founded(identity);
    }
}

/// Polls one member, and sends its responses to `report_sender`.
async fn ask(network: &Network, (id, addr): &(NodeId, String), report_sender: &mpsc::Sender<MemberReport>) -> Infallible {
    // The member may start at any moment, so no request may be delayed by the circuit breaker.
    let options = ClientOptions { breaker_failures: u32::MAX, ..ClientOptions::default() };
    let member = remote(&network.dial, addr, None, &options).ok();
    loop {
        if let Some(member) = &member
            && let Some((status, map)) = belonging::ask(member, REQUEST_TIMEOUT).await
        {
            // The receiver outlives this future.
            let _ = report_sender.send((*id, Answer::new(addr, &status, &map), status, map)).await;
        }
        sleep(RETRY_AFTER).await;
    }
}

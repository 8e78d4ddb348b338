//! Waits until it is known whether a new cluster is being created. A new directory looks the same
//! as one whose disk was lost. If the cluster already exists, an empty directory under a registered
//! id has forgotten its votes and entries, and could help elect a leader that lacks acknowledged
//! writes. Only the other members' answers distinguish the two cases (`belonging`).
//!
//! So all members must answer, and no other cluster may expect a member here (`expected`). The
//! check runs only for a directory that has no replica of the system partition yet.
//!
//! The members also agree on the cluster's id here (`directory::cluster_ids`). Each starts with an
//! id derived from the options. The first voter chooses the final id, which is unique. Every other
//! member adopts a unique id as soon as any member reports one. It keeps the derived id if the
//! first voter has opened its replica under that id, as version 0.1.0 could.
//!
//! **Invariant:** a node stores the cluster's final id before it opens a replica or accepts a map.
//!
//! **Invariant:** once the map is known, only the map can allow a new directory to vote, because it
//! lists the data directories (store ids) that a quorum has registered.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_client::ClientOptions;
use kontiki_client::admin::NodeStatus;
use kontiki_types::{CallError, ClusterId, Level, NodeId, PartitionMap};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use crate::base::env::DataDir;
use crate::base::remote::remote;
use crate::cluster::identity::belonging::{
    self, Answer, Applicant, Decision, Holding, Stage, decide,
};
use crate::cluster::identity::expected::{self, Expected};
use crate::cluster::identity::restored;
use crate::cluster::members::floor;
use crate::directory::cluster_ids::{is_derived, may_be_same, unique};
use crate::directory::identity::Identity;
use crate::state::foreign_pings::ForeignSender;
use crate::state::this_node::ThisNode;
use crate::state::{Event, Network};

/// How long a node waits before it logs what it is waiting for, and how often it repeats that.
const WARN_AFTER: Duration = Duration::from_secs(10);
const WARN_EVERY: Duration = Duration::from_secs(60);
/// The pause before another look at the pings of other clusters.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(250);
/// The timeout of one request.
/// It covers a new connection with TLS over a slow link, whose round trip may not be measured yet.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// The pause between requests to one member. It is short because it delays cluster creation.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// The pause before retrying to store the cluster's id.
const STORE_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The member that was asked, and its response or the reason why there is none.
type MemberReport = (NodeId, Result<(Answer, NodeStatus, PartitionMap), CallError>);

/// What the options say about the circumstances in which a cluster may be created.
pub(crate) struct Terms {
    /// Whether the members were given without ids. If so, the node also joins an existing cluster
    /// that was created from a different member list.
    pub is_list_plain: bool,
    /// Empty if the options give none.
    pub cluster_name: String,
    /// How long the node listens for the pings of an existing cluster before it creates one.
    pub listens_for: Duration,
}

/// Waits until it is known whether the cluster has yet to be created, and what its id is. `voters`
/// are the `members` that hold the system partition. If the cluster is to be created and this node
/// is a voter, returns the other members. Returns `None` if the cluster exists and this node has
/// received its map, or must restart to join it.
pub(crate) async fn is_to_begin(
    this: &ThisNode,
    dir: &Arc<dyn DataDir>,
    members: &[(NodeId, String)],
    voters: &[NodeId],
    terms: &Terms,
) -> Option<BTreeMap<NodeId, NodeStatus>> {
    let others: Vec<_> = members.iter().filter(|(id, _)| *id != this.node).collect();
    let mut own = Applicant {
        id: this.node,
        cluster_name: this.own.identity().cluster_name.clone(),
        members: members.to_vec(),
        voters: voters.to_vec(),
        is_list_plain: terms.is_list_plain,
        ..Applicant::default()
    };

    let (report_sender, mut report_receiver) = mpsc::channel(others.len().max(1));
    let mut asking: FuturesUnordered<_> =
        others.iter().map(|other| ask(&this.network, other, &report_sender)).collect();
    let first_voter = voters.iter().min().copied();
    let mut founding = Founding {
        this,
        dir,
        first_voter,
        answers: Vec::new(),
        peers: BTreeMap::new(),
        denials: BTreeMap::new(),
        keeps_derived_id: false,
    };
    let mut map = this.map.subscribe();
    let listens_until = Instant::now() + terms.listens_for;
    let mut warn_at = Instant::now() + WARN_AFTER;
    let found = loop {
        if !map.borrow_and_update().partitions.is_empty() {
            return None;
        }

        own.cluster = this.own.identity().cluster;
        let mut unknown = None;
        let mut wake_at = warn_at;
        match decide(Holding::Nothing(&own), &founding.answers) {
            Decision::Join => break "is in a cluster already",
            Decision::JoinRestored(_) => break "has a restored cluster",
            Decision::Create => {
                // The other voters may be pinged by the very cluster that is being created.
                let is_first = first_voter == Some(this.node);
                let has_listened = Instant::now() >= listens_until;
                match if is_first {
                    expected::look(this, &terms.cluster_name).await
                } else {
                    Expected::ByNobody
                } {
                    Expected::By(member) => {
                        expected::join(this, dir.clone(), *member).await;
                        return None;
                    }
                    Expected::ByUnknown(sender) => {
                        unknown = Some(sender);
                        wake_at = Instant::now() + LOOK_AGAIN_AFTER;
                    }
                    Expected::ByNobody if !has_listened => {
                        wake_at = listens_until.min(Instant::now() + LOOK_AGAIN_AFTER)
                    }
                    Expected::ByNobody if founding.settle_id().await => {
                        this.standing.note(Event::Founding(None));
                        return Some(founding.peers);
                    }
                    Expected::ByNobody => {}
                }
            }
            _ => {}
        }

        let obstacle = founding.obstacle(&others, unknown);
        if Instant::now() >= warn_at {
            warn_at = Instant::now() + WARN_EVERY;
            obstacle.iter().for_each(|why| tracing::warn!("{why}"));
        }
        this.standing.note(Event::Founding(obstacle));

        tokio::select! {
            Some(answer) = report_receiver.recv() => founding.hear(answer).await,
            Some(never) = asking.next() => match never {},
            Ok(()) = map.changed() => {}
            () = sleep_until(wake_at) => {}
        }
    };
    restored::give_way(
        this,
        dir.clone(),
        &format!("another member {found}: start this node again, and it joins that one"),
    )
    .await;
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
    /// The members that run, but whose credentials do not match this node's, with the reason.
    denials: BTreeMap<NodeId, String>,
    /// Whether the first voter has started the cluster under the id derived from the options,
    /// instead of a unique one.
    keeps_derived_id: bool,
}

impl Founding<'_> {
    async fn hear(&mut self, (asked, response): MemberReport) {
        self.denials.remove(&asked);
        if let Err(CallError::Denied(denied)) = &response {
            self.denials.insert(asked, denied.message.clone());
        }
        let Ok((answer, status, map)) = response else { return };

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
            let has_decided = stage == Stage::HasEntries
                || (stage == Stage::Opened && self.first_voter == Some(asked));
            self.keeps_derived_id |= is_derived(status.cluster) && has_decided;
            self.peers.insert(asked, status);
        }
    }

    /// Says what keeps the cluster from being created. `unknown` is a node of another cluster that
    /// pings this one.
    fn obstacle(
        &self,
        others: &[&(NodeId, String)],
        unknown: Option<ForeignSender>,
    ) -> Option<String> {
        if let Some(ForeignSender { cluster, host, .. }) = unknown {
            return Some(format!(
                "a node on {host} expects a member of the cluster {cluster} at this address, so no \
                 new cluster is created; empty the data directory, and start this node with `join` \
                 and the address of a member, or on another port"
            ));
        }
        if let Some(old) = self.peers.values().find(|status| status.known_level < Level::OLDEST) {
            return Some(format!("no cluster is created: {}", floor::too_old(old)));
        }

        if let Some((addr, why)) =
            others.iter().find_map(|(id, addr)| Some((addr, self.denials.get(id)?)))
        {
            return Some(format!(
                "a cluster is created only once all its members answer; {addr} runs with other \
                 credentials than this node, so give all members the same secret or authority \
                 ({why})"
            ));
        }

        let missing: Vec<_> = others
            .iter()
            .filter(|(id, _)| !self.peers.contains_key(id))
            .map(|(_, addr)| addr.as_str())
            .collect();
        let missing = (!missing.is_empty()).then(|| missing.join(", "))?;
        Some(format!(
            "a cluster is created only once all its members answer; start {missing} with the same \
             members and name"
        ))
    }

    /// Returns whether this node has the cluster's final id. The first voter chooses it.
    async fn settle_id(&self) -> bool {
        let this = self.this;
        if !this.own.is_id_provisional() {
            // If a map has been received from another member, it is about to be published, so keep
            // waiting.
            return this.map.heard().borrow().partitions.is_empty();
        }
        if self.first_voter != Some(this.node) {
            return self.keeps_derived_id;
        }
        self.adopt(unique(this.own.identity().cluster, this.own.identity().store)).await;
        true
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

/// Polls one member, and sends its responses to `report_sender`. Of the failures, it sends only
/// those that begin or end a series of denials.
async fn ask(
    network: &Network,
    (id, addr): &(NodeId, String),
    report_sender: &mpsc::Sender<MemberReport>,
) -> Infallible {
    // The member may start at any moment, so no request may be delayed by the circuit breaker.
    let options = ClientOptions { breaker_failures: u32::MAX, ..ClientOptions::default() };
    let member = remote(&network.dial, addr, None, &options).ok();
    let mut was_denied = false;
    loop {
        if let Some(member) = &member {
            let response = belonging::ask(member, REQUEST_TIMEOUT).await;
            let is_denied = matches!(response, Err(CallError::Denied(_)));
            if response.is_ok() || is_denied != was_denied {
                let response =
                    response.map(|(status, map)| (Answer::new(addr, &status, &map), status, map));
                // The receiver outlives this future.
                let _ = report_sender.send((*id, response)).await;
            }
            was_denied = is_denied;
        }
        sleep(RETRY_AFTER).await;
    }
}

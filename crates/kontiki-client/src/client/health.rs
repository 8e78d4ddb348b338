//! The health of a cluster: the status of all nodes and the reports of their replicas, joined with
//! the partition map.
#![allow(missing_docs, reason = "public only for the console and the command line")]

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use kontiki_types::check::Finding;
use kontiki_types::partitioning::{BoundaryReason, Figures, Hot, ReplicaReport};
use kontiki_types::{Descriptor, Error, ErrorKind, NodeId, PartitionId, Role};
use tokio::time::{Instant, sleep};

use super::Client;
pub use super::member::Member;
use super::quorum::{Absence, Quorum};
use crate::endpoint::status::NodeStatus;

/// The time within which a usual election ends.
const ELECTION: Duration = Duration::from_secs(1);

#[derive(Default)]
#[non_exhaustive]
pub struct Health {
    pub nodes: Vec<Member>,
    /// The partitions in key order. Empty if no node has responded, because then no node has
    /// confirmed that the caller has permission to see them.
    pub partitions: Vec<Partition>,
    /// Each zone or host that holds a majority of some partition's replicas, with the partitions
    /// affected.
    pub zone_risks: BTreeMap<String, Vec<PartitionId>>,
    /// The zone or host that holds all replicas, if one does.
    pub sole_domain: Option<String>,
    /// The node from which the others were queried, if the client is embedded in one.
    pub local: Option<NodeId>,
}

#[non_exhaustive]
pub struct Partition {
    pub descriptor: Descriptor,
    pub replicas: Vec<(NodeId, ReplicaState)>,
    pub leader: Option<NodeId>,
    pub state: PartitionState,
    pub figures: Option<Figures>,
    /// The reason why there is a partition boundary at this partition's start key.
    pub boundary: Option<BoundaryReason>,
    /// When the last complete replica check started, in ms since the Unix epoch.
    pub checked_ms: Option<u64>,
    /// What a replica check has found. If keys are hidden, the finding's `span` is empty and its
    /// `detail` is a placeholder.
    pub finding: Option<Finding>,
    /// The voters that cannot take part in a write.
    pub(super) absent: BTreeMap<NodeId, Absence>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicaState {
    Leader,
    Follower,
    /// It follows the leader, but does not vote.
    Learner,
    Lagging,
    Joining,
    Leaving,
    Stopped,
    Unreachable,
    /// Its node responds, but not to the other replicas.
    CutOff,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PartitionState {
    Healthy,
    Moving,
    UnderReplicated,
    NoLeader,
    NoMajority,
}

impl Health {
    /// Queries all members concurrently. Fails if the caller lacks the `observe` permission.
    pub async fn survey(client: &Client, shows_keys: bool) -> Result<Self, Error> {
        let health = Self::survey_once(client, shows_keys).await?;
        if !health.partitions.iter().any(Partition::may_be_electing) {
            return Ok(health);
        }

        // A healthy cluster holds elections too, at each split and leadership transfer.
        sleep(ELECTION).await;
        Self::survey_once(client, shows_keys).await
    }

    pub(super) async fn survey_once(client: &Client, shows_keys: bool) -> Result<Self, Error> {
        let map = client.map_for_all().await?;
        let began = Instant::now();
        let members = map.nodes.iter().filter(|node| node.state.is_member());
        let asked: Vec<_> = members.map(|node| Member::ask(client, node, began)).collect();
        let (mut nodes, reports): (Vec<_>, Vec<_>) = join_all(asked).await.into_iter().unzip();

        // If keys are hidden, hide the fault messages too: they may quote the key of a corrupt
        // record.
        for status in
            nodes.iter_mut().filter(|_| !shows_keys).filter_map(|node| node.status.as_mut().ok())
        {
            let faults = status
                .partitions
                .iter_mut()
                .map(|replica| &mut replica.fault)
                .chain([&mut status.fault]);
            faults.flatten().for_each(|fault| *fault = "its log says why".to_owned());
        }

        if nodes.iter().all(|node| node.status.is_err()) {
            let mut errors = nodes.iter().filter_map(|node| node.status.as_ref().err());
            return match errors.find(|error| error.kind() == ErrorKind::Denied) {
                Some(denied) => Err(denied.clone()),
                None => Ok(Self { nodes, ..Self::default() }),
            };
        }

        let reports = reports
            .into_iter()
            .flatten()
            .map(|report| ((report.descriptor.id, report.node), report));
        let reports: BTreeMap<_, ReplicaReport> = reports.collect();
        let reasons: BTreeMap<_, _> =
            reports.values().flat_map(|report| &report.boundaries).collect();
        let mut partitions: Vec<_> =
            map.partitions.iter().map(|descriptor| Partition::new(descriptor, &nodes)).collect();
        for partition in &mut partitions {
            let report =
                partition.leader.and_then(|leader| reports.get(&(partition.descriptor.id, leader)));
            let report =
                report.filter(|report| report.descriptor.range == partition.descriptor.range);
            partition.figures = report.and_then(|report| report.figures.clone());
            partition.boundary =
                reasons.get(&partition.descriptor.range.start).map(|reason| **reason);
            // A follower may be behind, so its report counts only if the leader's report is
            // missing.
            let nodes =
                partition.leader.iter().chain(partition.replicas.iter().map(|(node, _)| node));
            let mut known = nodes.filter_map(|node| reports.get(&(partition.descriptor.id, *node)));
            if let Some(report) = known.find(|report| report.has_state) {
                partition.note_checks(report, shows_keys);
            }
        }
        Ok(Self {
            nodes,
            partitions,
            zone_risks: map.zone_risks(),
            sole_domain: map.sole_domain(),
            local: client.router().peers.local(),
        })
    }

    /// Returns the statuses of the nodes that have responded.
    pub fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter_map(|node| node.status.as_ref().ok())
    }
}

impl Partition {
    pub fn new(descriptor: &Descriptor, nodes: &[Member]) -> Self {
        let quorum = Quorum::of(descriptor.id, nodes);
        let voters: Vec<_> = descriptor.voters().map(|replica| replica.node).collect();
        let absent = quorum.absent(&voters);
        let has_majority =
            absent.values().filter(|why| why.is_failure()).count() * 2 < voters.len();
        // A leader that has just lost its majority does not know that yet.
        let leader = quorum.leader.map(|(node, _)| node).filter(|_| has_majority);

        let mut replicas = Vec::new();
        for replica in &descriptor.replicas {
            let node = replica.node;
            let state = match absent
                .get(&node)
                .copied()
                .or_else(|| quorum.absence(node, leader.unwrap_or(node)))
            {
                Some(Absence::Silent) => ReplicaState::Unreachable,
                Some(Absence::Faulty) => ReplicaState::Stopped,
                Some(Absence::CutOff(_)) => ReplicaState::CutOff,
                _ if leader == Some(node) => ReplicaState::Leader,
                _ if replica.role == Role::Leaving => ReplicaState::Leaving,
                _ if replica.role == Role::Joining => ReplicaState::Joining,
                Some(Absence::Detached) => ReplicaState::Joining,
                Some(_) => ReplicaState::Lagging,
                None if replica.role == Role::Learner => ReplicaState::Learner,
                None => ReplicaState::Follower,
            };
            replicas.push((node, state));
        }
        replicas.sort_by_key(|(node, _)| *node);

        let state = match leader {
            _ if !has_majority => PartitionState::NoMajority,
            None => PartitionState::NoLeader,
            Some(_) if !absent.is_empty() => PartitionState::UnderReplicated,
            Some(_) if descriptor.is_changing() => PartitionState::Moving,
            Some(_) => PartitionState::Healthy,
        };
        Self {
            descriptor: descriptor.clone(),
            replicas,
            leader,
            state,
            figures: None,
            boundary: None,
            checked_ms: None,
            finding: None,
            absent,
        }
    }

    fn may_be_electing(&self) -> bool {
        self.state == PartitionState::NoLeader
            || self.absent.values().any(|why| *why == Absence::Detached)
    }

    /// Copies the results of replica checks from a replica's report.
    pub fn note_checks(&mut self, report: &ReplicaReport, shows_keys: bool) {
        self.checked_ms = report.checked_ms;
        self.finding = report.finding.clone();
        if let Some(finding) = self.finding.as_mut().filter(|_| !shows_keys) {
            finding.span = String::new();
            // The detail may quote an error of the storage engine, and is hidden like the message
            // of a fault.
            finding.detail = "kontiki status shows the details".to_owned();
        }
    }

    pub fn size_bytes(&self) -> u64 {
        self.figures.as_ref().map_or(0, |figures| figures.size_bytes)
    }

    /// Returns the internal key that causes most of the load of a hot partition.
    pub fn hot_key(&self) -> Option<&[u8]> {
        match self.figures.as_ref()?.hot.as_ref()? {
            Hot::Key(key) => Some(key.as_ref()),
            Hot::Cut { .. } => None,
        }
    }
}

impl ReplicaState {
    /// The word for the state, which is also its class in the stylesheet.
    pub fn word(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::Lagging => "lagging",
            Self::Joining => "joining",
            Self::Leaving => "leaving",
            Self::Stopped => "stopped",
            Self::Unreachable => "unreachable",
            Self::CutOff => "cut-off",
        }
    }
}

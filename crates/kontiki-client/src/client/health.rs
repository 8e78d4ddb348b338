//! The health of a cluster: the status of all nodes and the reports of their replicas, joined with the partition map.
#![allow(missing_docs, reason = "public only for the console and the command line")]

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use futures::future::{join_all, join3};
use kontiki_types::check::Finding;
use kontiki_types::partitioning::{BoundaryReason, Figures, Hot, ReplicaReport};
use kontiki_types::problem::NodeProblems;
use kontiki_types::{CallError, Descriptor, Error, ErrorKind, Level, NodeId, NodeInfo, PartitionId, PartitionMap, Role};
use tokio::time::Instant;

use super::Client;
use crate::endpoint::status::{NodeStatus, PartitionStatus};

/// A replica is lagging if it has more than this many committed Raft entries left to apply. The nodes answer at slightly
/// different times, so a small difference means nothing.
const LAG_ENTRIES_MAX: u64 = 5000;

#[derive(Default)]
#[non_exhaustive]
pub struct Health {
    pub nodes: Vec<Member>,
    /// The partitions in key order. Empty if no node has responded, because then no node has confirmed that the caller has
    /// permission to see them.
    pub partitions: Vec<Partition>,
    /// Each zone or host that holds a majority of some partition's replicas, with the partitions affected.
    pub zone_risks: BTreeMap<String, Vec<PartitionId>>,
    /// The zone or host that holds all replicas, if one does.
    pub sole_domain: Option<String>,
}

#[non_exhaustive]
pub struct Member {
    pub info: NodeInfo,
    pub status: Result<NodeStatus, Error>,
    /// What the node has found itself. `None` if it did not respond, or runs an older release.
    pub own: Option<NodeProblems>,
    /// The earliest and the latest that the node's wall clock can have shown when the survey began.
    pub clock_ms: Option<RangeInclusive<u64>>,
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
    /// What a replica check has found. If keys are hidden, the finding's `span` is empty and its `detail` is a placeholder.
    pub finding: Option<Finding>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicaState {
    Leader,
    Follower,
    Lagging,
    Joining,
    Leaving,
    Stopped,
    Unreachable,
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
        let (map, began) = (client.map_for_all().await?, Instant::now());
        let members = map.nodes.iter().filter(|node| node.state.is_member());
        let asked: Vec<_> = members.map(|node| Member::ask(client, &map, node, began)).collect();
        let (mut nodes, reports): (Vec<_>, Vec<_>) = join_all(asked).await.into_iter().unzip();
        // If keys are hidden, hide the fault messages too: they may quote the key of a corrupt record.
        for status in nodes.iter_mut().filter(|_| !shows_keys).filter_map(|node| node.status.as_mut().ok()) {
            let faults = status.partitions.iter_mut().map(|replica| &mut replica.fault).chain([&mut status.fault]);
            faults.flatten().for_each(|fault| *fault = "its log says why".to_owned());
        }
        if nodes.iter().all(|node| node.status.is_err()) {
            let mut errors = nodes.iter().filter_map(|node| node.status.as_ref().err());
            return match errors.find(|error| error.kind() == ErrorKind::Denied) {
                Some(denied) => Err(denied.clone()),
                None => Ok(Self { nodes, ..Self::default() }),
            };
        }
        let reports = reports.into_iter().flatten().map(|report| ((report.descriptor.id, report.node), report));
        let reports: BTreeMap<_, ReplicaReport> = reports.collect();
        let reasons: BTreeMap<_, _> = reports.values().flat_map(|report| &report.boundaries).collect();
        let mut partitions: Vec<_> = map.partitions.iter().map(|descriptor| Partition::new(descriptor, &nodes)).collect();
        for partition in &mut partitions {
            let report = partition.leader.and_then(|leader| reports.get(&(partition.descriptor.id, leader)));
            let report = report.filter(|report| report.descriptor.range == partition.descriptor.range);
            partition.figures = report.and_then(|report| report.figures.clone());
            partition.boundary = reasons.get(&partition.descriptor.range.start).map(|reason| **reason);
            // A follower may be behind, so its report counts only if the leader's report is missing.
            let nodes = partition.leader.iter().chain(partition.replicas.iter().map(|(node, _)| node));
            let mut known = nodes.filter_map(|node| reports.get(&(partition.descriptor.id, *node)));
            if let Some(report) = known.find(|report| report.has_state) {
                partition.note_checks(report, shows_keys);
            }
        }
        Ok(Self { nodes, partitions, zone_risks: map.zone_risks(), sole_domain: map.sole_domain() })
    }

    /// Returns the statuses of the nodes that have responded.
    pub fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter_map(|node| node.status.as_ref().ok())
    }
}

impl Member {
    async fn ask(client: &Client, map: &PartitionMap, info: &NodeInfo, began: Instant) -> (Self, Vec<ReplicaReport>) {
        let own = async { (client.router().problems(map, info.id, client.call()).await, began.elapsed().as_millis() as u64) };
        let reports = async { if map.level >= Level::SPLITS { client.reports_of(info.id, None).await } else { Ok(Vec::new()) } };
        let (status, (own, took_ms), reports) = join3(client.router().status(map, info.id, client.call()), own, reports).await;
        let status = status.and_then(|status| match &own {
            // A fault explains itself, even if it is that of another directory at the member's address.
            _ if status.fault.is_some() => Ok(status),
            _ if status.node.id != info.id => Err(CallError::unavailable(format!("{} answers at its address", status.node.id))),
            // A node whose problems are unknown must not look healthy. An older release rejects the request instead.
            Err(error @ CallError::Retry(_)) => Err(error.clone()),
            _ => Ok(status),
        });
        let own = own.ok().filter(|own| own.node == info.id);
        let clock_ms = own.as_ref().map(|own| own.wall_ms.saturating_sub(took_ms)..=own.wall_ms);
        let status = status.map_err(|error| client.failed(error));
        (Self { info: info.clone(), status, own, clock_ms }, reports.unwrap_or_default())
    }
}

impl Partition {
    pub fn new(descriptor: &Descriptor, nodes: &[Member]) -> Self {
        let status_of = |id: NodeId| nodes.iter().find(|node| node.info.id == id)?.status.as_ref().ok();
        let replica_in = |id: NodeId| -> Option<&PartitionStatus> {
            let replicas = &status_of(id)?.partitions;
            replicas.get(replicas.binary_search_by_key(&descriptor.id, |replica| replica.id).ok()?)
        };
        let known: Vec<_> = descriptor.replicas.iter().filter_map(|replica| replica_in(replica.node)).collect();
        let term = known.iter().map(|replica| replica.term).max();
        let committed = known.iter().map(|replica| replica.committed_index).max().unwrap_or_default();
        // Trust only the replicas in the highest term, because an isolated replica may still name the leader of an earlier term.
        let named = known.iter().filter(|replica| Some(replica.term) == term).find_map(|replica| replica.leader);
        let (mut replicas, mut voters, mut working) = (Vec::new(), 0, 0);
        for replica in &descriptor.replicas {
            let state = match (status_of(replica.node), replica_in(replica.node)) {
                (None, _) => ReplicaState::Unreachable,
                (Some(node), own) if node.fault.is_some() || own.is_some_and(|own| own.fault.is_some()) => ReplicaState::Stopped,
                _ if named == Some(replica.node) => ReplicaState::Leader,
                _ if replica.role == Role::Leaving => ReplicaState::Leaving,
                (_, None) => ReplicaState::Joining,
                _ if replica.role == Role::Joining => ReplicaState::Joining,
                (_, Some(own)) if committed.saturating_sub(own.applied_index) > LAG_ENTRIES_MAX => ReplicaState::Lagging,
                _ => ReplicaState::Follower,
            };
            voters += usize::from(replica.votes());
            working += usize::from(replica.votes() && !matches!(state, ReplicaState::Unreachable | ReplicaState::Stopped));
            replicas.push((replica.node, state));
        }
        let has_majority = working * 2 > voters;
        for (_, state) in replicas.iter_mut().filter(|(_, state)| *state == ReplicaState::Leader && !has_majority) {
            // A leader that has lost its majority may not know that yet, so show it as a follower.
            *state = ReplicaState::Follower;
        }
        replicas.sort_by_key(|(node, _)| *node);
        let leader = replicas.iter().find(|(_, state)| *state == ReplicaState::Leader).map(|(node, _)| *node);
        let state = match leader {
            _ if !has_majority => PartitionState::NoMajority,
            None => PartitionState::NoLeader,
            Some(_) if working < voters => PartitionState::UnderReplicated,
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
        }
    }

    /// Copies the results of replica checks from a replica's report.
    pub fn note_checks(&mut self, report: &ReplicaReport, shows_keys: bool) {
        (self.checked_ms, self.finding) = (report.checked_ms, report.finding.clone());
        if let Some(finding) = self.finding.as_mut().filter(|_| !shows_keys) {
            // The detail may quote an error of the storage engine, and is hidden like the message of a fault.
            (finding.span, finding.detail) = (String::new(), "kontiki status shows the details".to_owned());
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
            Self::Lagging => "lagging",
            Self::Joining => "joining",
            Self::Leaving => "leaving",
            Self::Stopped => "stopped",
            Self::Unreachable => "unreachable",
        }
    }
}

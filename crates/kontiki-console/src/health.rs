//! The health of a cluster: the status of all nodes and the reports of their replicas, joined with the partition map.

use std::collections::BTreeMap;

use futures::future::{join, join_all};
use kontiki_client::{
    BoundaryReason, Client, Descriptor, Error, ErrorKind, Figures, Finding, Hot, Level, NodeId, NodeInfo, NodeState, NodeStatus,
    PartitionId, PartitionStatus, ReplicaReport, Role,
};

use crate::layout::Tone;

/// A replica is lagging if it has more than this many committed Raft entries left to apply. The nodes answer at slightly
/// different times, so a small difference means nothing.
const LAG_ENTRIES_MAX: u64 = 5000;

pub(crate) struct Health {
    pub(crate) nodes: Vec<Member>,
    /// The partitions in key order. Empty if no node has responded, because then no node has confirmed that the caller has
    /// permission to see them.
    pub(crate) partitions: Vec<Partition>,
    /// Each zone or host that holds a majority of some partition's replicas, with the partitions affected.
    pub(crate) zone_risks: BTreeMap<String, Vec<PartitionId>>,
}

pub(crate) struct Member {
    pub(crate) info: NodeInfo,
    pub(crate) status: Result<NodeStatus, Error>,
}

pub(crate) struct Partition {
    pub(crate) descriptor: Descriptor,
    pub(crate) replicas: Vec<(NodeId, ReplicaState)>,
    pub(crate) leader: Option<NodeId>,
    pub(crate) state: PartitionState,
    pub(crate) figures: Option<Figures>,
    /// The reason why there is a partition boundary at this partition's start key.
    pub(crate) boundary: Option<BoundaryReason>,
    /// When the last complete replica check started, in ms since the Unix epoch.
    pub(crate) checked_ms: Option<u64>,
    /// What a replica check has found. If keys are hidden, the finding's `span` is empty and its `detail` is a placeholder.
    pub(crate) finding: Option<Finding>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaState {
    Leader,
    Follower,
    Lagging,
    Joining,
    Leaving,
    Stopped,
    Unreachable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartitionState {
    Healthy,
    Moving,
    UnderReplicated,
    NoLeader,
    NoMajority,
}

impl Health {
    /// Queries all members concurrently. Fails if the caller lacks the `observe` permission.
    pub(crate) async fn survey(client: &Client, shows_keys: bool) -> Result<Self, Error> {
        // An embedded client that is rarely used may have no partition map, or one with an outdated cluster level.
        let known = if client.map().level < Level::SPLITS { client.refresh_map().await? } else { client.map() };
        // Ask the nodes directly. `Client::replica_reports` would refresh the map first, which an unresponsive node can delay.
        let asked = known.nodes.iter().filter(|node| node.state.is_member() && known.level >= Level::SPLITS);
        let asked: Vec<_> = asked.map(|node| client.reports_of(node.id, None)).collect();
        let (statuses, reports) = join(client.status(), join_all(asked)).await;
        let mut nodes: Vec<Member> = statuses?.into_iter().map(|(info, status)| Member { info, status }).collect();
        // If keys are hidden, hide the fault messages too: they may quote the key of a corrupt record.
        for status in nodes.iter_mut().filter(|_| !shows_keys).filter_map(|node| node.status.as_mut().ok()) {
            let faults = status.partitions.iter_mut().map(|replica| &mut replica.fault).chain([&mut status.fault]);
            faults.flatten().for_each(|fault| *fault = "The node's log says why.".to_owned());
        }
        if nodes.iter().all(|node| node.status.is_err()) {
            let mut errors = nodes.iter().filter_map(|node| node.status.as_ref().err());
            return match errors.find(|error| error.kind() == ErrorKind::Denied) {
                Some(denied) => Err(denied.clone()),
                None => Ok(Self { nodes, partitions: Vec::new(), zone_risks: BTreeMap::new() }),
            };
        }
        let reports = reports.into_iter().flatten().flatten().map(|report| ((report.descriptor.id, report.node), report));
        let reports: BTreeMap<_, ReplicaReport> = reports.collect();
        let reasons: BTreeMap<_, _> = reports.values().flat_map(|report| &report.boundaries).collect();
        let mut partitions: Vec<_> =
            client.map().partitions.iter().map(|descriptor| Partition::new(descriptor, &nodes)).collect();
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
        Ok(Self { nodes, partitions, zone_risks: client.map().zone_risks() })
    }

    /// Returns the statuses of the nodes that have responded.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter_map(|node| node.status.as_ref().ok())
    }
}

impl Member {
    pub(crate) fn state(&self) -> (Tone, &'static str) {
        match &self.status {
            Err(_) => (Tone::Critical, "unreachable"),
            Ok(status) if status.fault.is_some() => (Tone::Critical, "fault"),
            Ok(status) if !status.ready => (Tone::Warning, "not ready"),
            Ok(_) if self.info.state == NodeState::Leaving => (Tone::Note, "leaving"),
            Ok(_) => (Tone::Good, "ready"),
        }
    }
}

impl Partition {
    pub(crate) fn new(descriptor: &Descriptor, nodes: &[Member]) -> Self {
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
    pub(crate) fn note_checks(&mut self, report: &ReplicaReport, shows_keys: bool) {
        (self.checked_ms, self.finding) = (report.checked_ms, report.finding.clone());
        if let Some(finding) = self.finding.as_mut().filter(|_| !shows_keys) {
            // The detail may quote an error of the storage engine, and is hidden like the message of a fault.
            (finding.span, finding.detail) = (String::new(), "kontiki status shows the details".to_owned());
        }
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.figures.as_ref().map_or(0, |figures| figures.size_bytes)
    }

    /// Returns the internal key that causes most of the load of a hot partition.
    pub(crate) fn hot_key(&self) -> Option<&[u8]> {
        match self.figures.as_ref()?.hot.as_ref()? {
            Hot::Key(key) => Some(key.as_ref()),
            Hot::Cut { .. } => None,
        }
    }
}

impl ReplicaState {
    /// The word for the state, which is also its class in the stylesheet.
    pub(crate) fn word(self) -> &'static str {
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

impl PartitionState {
    pub(crate) fn described(self) -> (Tone, &'static str) {
        match self {
            Self::Healthy => (Tone::Good, "healthy"),
            Self::Moving => (Tone::Note, "moving"),
            Self::UnderReplicated => (Tone::Warning, "under-replicated"),
            Self::NoLeader => (Tone::Critical, "no leader"),
            Self::NoMajority => (Tone::Critical, "no majority"),
        }
    }
}

//! A snapshot of the internal state of all nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use kontiki_raft::GroupStatus;
use kontiki_storage::disk::SimulatedDisk;
use kontiki_storage::engine::{Engine as _, MemoryEngine};
use kontiki_storage::log::{LogOptions, LogReader};
use kontiki_storage::machine::Machine;
use kontiki_types::{ClusterLevel, NodeId, PartitionId, PartitionMap, StoreId};

use crate::machines::Machines;

/// The state of one node.
pub struct NodeSeen {
    /// The node.
    pub node: NodeId,
    /// How many times its process has been started.
    pub start: u64,
    /// The id of its data directory, once it has run.
    pub store: Option<StoreId>,
    /// The cluster level (feature version) that it uses, if it is running.
    pub level: Option<ClusterLevel>,
    /// Its replicas; none if it does not run.
    pub groups: Vec<GroupStatus>,
    /// A hash of the initial contents of each replica that began at applied index 0. See
    /// `Applies::first_contents`.
    pub first_contents: Vec<(PartitionId, u64)>,
    /// Its copy of the partition map, if it is running.
    pub map: Option<PartitionMap>,
    /// A reader of its raft log, if it is running.
    pub log: Option<LogReader>,
    /// Its engine.
    pub engine: Arc<MemoryEngine>,
    /// The disk that holds its raft log.
    pub disk: SimulatedDisk,
    /// The configured number of voters per Raft group, which a group may exceed during a membership
    /// change.
    pub replicas_max: usize,
    /// The options of its log.
    pub log_options: LogOptions,
}

/// The state of all nodes.
pub struct Seen {
    /// One entry for each machine with a node, even if it is down.
    pub nodes: Vec<NodeSeen>,
}

impl Seen {
    /// Takes the snapshot.
    pub fn look(machines: &Machines) -> Self {
        let nodes = machines.hosts().iter().enumerate().map(|(at, host)| {
            let running = host.running().filter(|_| machines.is_alive(at));
            let groups = running.as_ref().and_then(|node| node.groups());
            NodeSeen {
                node: host.who().node,
                start: host.start(),
                store: host.who().store,
                level: groups.as_ref().map(|groups| groups.level().clone()),
                log: groups.as_ref().map(|groups| groups.log_reader().clone()),
                groups: groups
                    .map(|groups| groups.all().iter().map(|group| group.status()).collect())
                    .unwrap_or_default(),
                first_contents: host.applies.first_contents(),
                map: running.as_ref().map(|node| node.held_map()),
                engine: host.engine(),
                disk: host.log.clone(),
                replicas_max: host.builder().options().replicas as usize,
                log_options: host.builder().options().log.clone().unwrap_or_default(),
            }
        });
        Self { nodes: nodes.collect() }
    }

    /// Returns each running replica, with its node.
    pub fn replicas(&self) -> impl Iterator<Item = (&NodeSeen, &GroupStatus)> {
        self.nodes.iter().flat_map(|node| node.groups.iter().map(move |group| (node, group)))
    }

    /// The partitions with a running replica.
    pub fn partitions(&self) -> BTreeSet<PartitionId> {
        self.replicas().map(|(_, group)| group.partition).collect()
    }

    /// Whether all replicas of each partition have applied the same entries and have the same
    /// contents.
    pub fn converged(&self) -> bool {
        let of = |partition| self.replicas().filter(move |(_, group)| group.partition == partition);
        self.partitions().into_iter().all(|partition| {
            let mut contents = of(partition).map(|(node, group)| {
                let export = Machine::export(node.engine.view(), partition).ok().flatten();
                (group.applied_next, export.and_then(|export| export.content_hash().ok()))
            });
            let voters = of(partition).map(|(_, group)| group.voters.len()).max().unwrap_or(0);
            let first = contents.next();
            contents.all(|content| Some(content) == first) && of(partition).count() >= voters
        })
    }

    /// The state of every replica as text, to find out why something did not happen.
    pub fn situation(&self) -> String {
        let mut lines = Vec::new();
        for node in &self.nodes {
            lines.push(format!(
                "  {}, start {}: {} replicas",
                node.node,
                node.start,
                node.groups.len()
            ));
            for group in &node.groups {
                let voters: Vec<_> = group.voters.iter().map(ToString::to_string).collect();
                let leader = group
                    .leader
                    .map_or_else(|| "no known node".to_owned(), |leader| leader.to_string());
                let fault =
                    group.fault.as_ref().map(|fault| format!(", {fault}")).unwrap_or_default();
                lines.push(format!(
                    "    {} {} of {}: {leader} leads in term {}; purged {}, applied {}, committed \
                     {}, last {}{fault}",
                    group.partition,
                    group.replica,
                    voters.join(" "),
                    group.term,
                    group.purged_next,
                    group.applied_next,
                    group.committed_next,
                    group.last_next
                ));
            }
        }
        lines.join("\n")
    }
}

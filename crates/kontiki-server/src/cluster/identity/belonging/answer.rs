//! Asks a node who it is, and reduces its status and its map to what the decision needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::admin::NodeStatus;
use kontiki_client::rpc::request::{GetMap, GetStatus};
use kontiki_client::rpc::{EndpointExt as _, Remote};
use kontiki_client::{ClientOptions, Dial};
use kontiki_types::address::canonical;
use kontiki_types::{
    CallError, ClusterId, Level, NodeId, NodeState, PartitionId, PartitionMap, StoreId, Version,
};

use crate::base::remote::remote;
use crate::directory::cluster_ids::{began_alone, have_same_list};

/// How far a node has come towards being part of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    #[default]
    Waiting,
    /// It has opened an empty replica of the system partition.
    Opened,
    HasEntries,
    /// It has been a member, and has not received the map again since its restart, or withholds it.
    HadMap,
    HasMap,
}

/// What one node says about itself. All addresses are canonical.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Answer {
    pub addr: String,
    pub id: NodeId,
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub stage: Stage,
    pub store: Option<StoreId>,
    /// Identifies the process among those that have run on the store.
    pub nonce: u64,
    pub uptime_ms: u64,
    pub has_fault: bool,
    /// Whether `restore` or `recover` has built its directory. A node knows this only of itself.
    pub is_restored: bool,
    /// Whether its program does not know the floor, so that no cluster can be created with it.
    pub is_too_old: bool,
    /// The version of the newest write of a client. Reads leave the clock of a new partition at
    /// zero.
    pub written: Version,
    /// The address of each member, and whether a data directory was ever registered for it. Empty
    /// if the node has no map.
    pub members: BTreeMap<String, bool>,
    /// The addresses of the nodes that have left.
    pub former: BTreeSet<String>,
    /// The ids under which a new directory can still be registered.
    pub vacant: BTreeSet<NodeId>,
}

impl Answer {
    pub(crate) fn new(addr: &str, status: &NodeStatus, map: &PartitionMap) -> Self {
        let data = || status.partitions.iter().filter(|replica| replica.id != PartitionId::SYSTEM);
        let stage = match status.partitions.first() {
            _ if !map.partitions.is_empty() => Stage::HasMap,
            _ if has_had_map(status) => Stage::HadMap,
            Some(system) if system.last_index > 0 => Stage::HasEntries,
            Some(_) => Stage::Opened,
            None => Stage::Waiting,
        };

        let written = data().map(|replica| replica.clock).max().unwrap_or_default();
        let members = || map.nodes.iter().filter(|node| node.state.is_member());
        Self {
            addr: canonical(addr),
            id: status.node.id,
            cluster: status.cluster,
            cluster_name: status.cluster_name.clone(),
            stage,
            store: status.node.store,
            nonce: status.node.incarnation.nonce,
            uptime_ms: status.uptime_ms,
            has_fault: status.fault.is_some(),
            is_restored: false,
            is_too_old: status.known_level < Level::OLDEST,
            written,
            members: members().map(|node| (canonical(&node.addr), node.store.is_some())).collect(),
            former: map
                .nodes
                .iter()
                .filter(|node| !node.state.is_member())
                .map(|node| canonical(&node.addr))
                .collect(),
            vacant: members()
                .filter(|node| node.store.is_none() && node.state == NodeState::Active)
                .map(|node| node.id)
                .collect(),
        }
    }

    /// Whether the cluster has a member at `addr` that has never been part of it.
    pub(super) fn lacks(&self, addr: &str) -> bool {
        self.members.get(addr) == Some(&false)
    }

    /// Whether the cluster has several members, of which one has run at `addr`.
    pub(crate) fn is_larger_with(&self, addr: &str) -> bool {
        self.members.len() > 1 && self.members.get(addr) == Some(&true)
    }

    /// Whether the cluster has this name, and no member beyond a list that leads to this node.
    pub(crate) fn is_within(&self, cluster_name: &str, list: &[(NodeId, String)]) -> bool {
        let is_listed = |member: &String| list.iter().any(|(_, addr)| canonical(addr) == *member);
        // This node may advertise another spelling of its address.
        let unlisted = self.members.keys().filter(|member| !is_listed(member)).count();
        self.stage == Stage::HasMap
            && self.cluster_name == cluster_name
            && unlisted <= usize::from(!self.members.contains_key(&self.addr))
    }

    /// Whether the node runs on this store. A copy that its cluster has refused serves nothing, and
    /// must not stop the original.
    pub(super) fn serves_from(&self, store: Option<StoreId>) -> bool {
        self.store == store && !self.has_fault
    }

    /// Whether the cluster counts a node of another cluster among its members. A restore may have
    /// changed the name.
    pub(crate) fn claims(&self, other: &Self) -> bool {
        have_same_list(self.cluster, other.cluster)
            || (self.cluster_name == other.cluster_name && self.members.contains_key(&other.addr))
            || ((began_alone(self.cluster) || began_alone(other.cluster))
                && self.lacks(&other.addr))
    }
}

/// Returns a node's status and its map, which are of the same cluster.
pub(crate) async fn ask(
    node: &Remote,
    timeout: Duration,
) -> Result<(NodeStatus, PartitionMap), CallError> {
    let status = node.send(GetStatus, timeout).await?;
    match node.clone().in_cluster(status.cluster).send(GetMap, timeout).await {
        Ok(map) => Ok((status, map)),
        // A node that is rejected, or not verified yet, withholds its map. It still proves that a
        // cluster exists.
        Err(CallError::Retry(_)) if has_had_map(&status) => Ok((status, PartitionMap::default())),
        Err(error) => Err(error),
    }
}

fn has_had_map(status: &NodeStatus) -> bool {
    status.cluster_level > Level::FIRST
        || status.partitions.iter().any(|replica| replica.id != PartitionId::SYSTEM)
}

/// Returns the answers of those nodes that respond.
pub(crate) async fn ask_all(
    dial: &Arc<dyn Dial>,
    addrs: &[String],
    timeout: Duration,
) -> Vec<Answer> {
    let options = ClientOptions::default();
    let asked: Vec<_> = addrs.iter().map(|addr| ask_at(dial, addr, &options, timeout)).collect();
    join_all(asked).await.into_iter().flatten().collect()
}

/// Asks the node at `addr`, of whichever cluster. Returns `None` if it does not answer.
pub(crate) async fn ask_at(
    dial: &Arc<dyn Dial>,
    addr: &str,
    options: &ClientOptions,
    timeout: Duration,
) -> Option<Answer> {
    let (status, map) = ask(&remote(dial, addr, None, options).ok()?, timeout).await.ok()?;
    Some(Answer::new(addr, &status, &map))
}

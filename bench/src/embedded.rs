//! A cluster of three nodes. One of them lives in this process and usually leads the only user partition, as in a service
//! that embeds Kontiki; the other two are server processes.

use std::time::Duration;

use kontiki::{Level, Node, NodeId, PartitionId};
use kontiki_client::Client;
use tokio::time::{Instant, sleep};

use crate::processes::{self, ClusterSettings, Servers};
use crate::{Failure, leaders};

/// The node in this process.
const EMBEDDED: u64 = 1;
/// The only user partition.
const USER_PARTITION: PartitionId = PartitionId(2);
/// The time limit for the cluster level (its feature version) to reach the highest one that all nodes support.
const LEVEL_WITHIN: Duration = Duration::from_secs(30);

/// The node in this process, and the two others.
pub struct EmbeddedLeader {
    node: Node,
    servers: Servers,
}

impl EmbeddedLeader {
    /// Starts all three nodes, and returns once the embedded node is the leader.
    pub async fn start(cluster: ClusterSettings) -> Result<Self, Failure> {
        Self::start_led_by(cluster, EMBEDDED, None).await
    }

    /// Starts all three nodes, and returns once the node `leader` leads the user partition. If `level` is given, the cluster
    /// level has reached it by then, and rises no further.
    pub(crate) async fn start_led_by(cluster: ClusterSettings, leader: u64, level: Option<Level>) -> Result<Self, Failure> {
        let members = cluster.members.clone();
        let name = cluster.name.clone();
        let data_dir = cluster.data_dir(EMBEDDED);
        let others: Vec<u64> = members.all().iter().map(|(id, _)| *id).filter(|id| *id != EMBEDDED).collect();
        let servers = Servers::start(ClusterSettings { partitions: 1, ..cluster }, &others)?;
        let addr = members.addr(EMBEDDED).ok_or_else(|| Failure::new("the embedded node is no member"))?;
        let all = members.all().iter().map(|(id, addr)| (NodeId(*id), addr.clone()));
        let mut builder = Node::builder(data_dir).node_id(EMBEDDED).listen(addr).members(all).partitions(1).cluster_name(name);
        builder.options().level_max = level.unwrap_or(Level::NEWEST);
        let node = builder.start().await.map_err(Failure::doing("starting an embedded node"))?;
        let mut started = Self { node, servers };
        match started.lead(members.all().len(), leader, level).await {
            Ok(()) => Ok(started),
            Err(failure) => {
                started.stop().await;
                Err(failure)
            }
        }
    }

    async fn lead(&mut self, nodes: usize, leader: u64, level: Option<Level>) -> Result<(), Failure> {
        let client = self.client();
        processes::wait_until_served(&mut self.servers, &client, nodes).await?;
        let start = Instant::now();
        let level = level.unwrap_or(Level::FIRST);
        while client.refresh_map().await.map_err(Failure::doing("asking for the cluster level"))?.level < level {
            if start.elapsed() > LEVEL_WITHIN {
                return Err(Failure::new(format!("the cluster has not reached level {level}; use the server of this build")));
            }
            sleep(Duration::from_millis(20)).await;
        }
        leaders::lead(&client, leader, USER_PARTITION).await
    }

    /// Returns the process id of one of the two other nodes.
    pub(crate) fn pid(&self, node: u64) -> Result<u32, Failure> {
        self.servers.pid(node)
    }

    /// The client of the node in this process.
    pub fn client(&self) -> Client {
        self.node.client()
    }

    /// Returns the ids of all processes that run a node, including this one.
    pub fn pids(&self) -> Vec<u32> {
        let mut pids = self.servers.pids();
        pids.push(std::process::id());
        pids
    }

    /// Stops all three nodes.
    pub async fn stop(self) {
        self.node.stop().await;
    }
}

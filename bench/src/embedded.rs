//! A cluster of three nodes. One of them lives in this process and leads the only user partition, as in a service
//! that embeds Kontiki; the other two are server processes.

use kontiki::{Node, NodeId, PartitionId};
use kontiki_client::Client;

use crate::processes::{self, ClusterSettings, Servers};
use crate::{Failure, leaders};

/// The node in this process.
const EMBEDDED: u64 = 1;
/// The only user partition.
const USER_PARTITION: PartitionId = PartitionId(2);

/// The node in this process, and the two others.
pub struct EmbeddedLeader {
    node: Node,
    servers: Servers,
}

impl EmbeddedLeader {
    /// Starts all three nodes, and returns once the embedded node is the leader.
    pub async fn start(cluster: ClusterSettings) -> Result<Self, Failure> {
        let members = cluster.members.clone();
        let name = cluster.name.clone();
        let data_dir = cluster.data_dir(EMBEDDED);
        let others: Vec<u64> = members.all().iter().map(|(id, _)| *id).filter(|id| *id != EMBEDDED).collect();
        let servers = Servers::start(ClusterSettings { partitions: 1, ..cluster }, &others)?;
        let addr = members.addr(EMBEDDED).ok_or_else(|| Failure::new("the embedded node is no member"))?;
        let all = members.all().iter().map(|(id, addr)| (NodeId(*id), addr.clone()));
        let builder = Node::builder(data_dir).node_id(EMBEDDED).listen(addr).members(all).partitions(1).cluster_name(name);
        let node = builder.start().await.map_err(Failure::doing("starting an embedded node"))?;
        let mut started = Self { node, servers };
        match started.lead(members.all().len()).await {
            Ok(()) => Ok(started),
            Err(failure) => {
                started.stop().await;
                Err(failure)
            }
        }
    }

    async fn lead(&mut self, nodes: usize) -> Result<(), Failure> {
        let client = self.client();
        processes::wait_until_served(&mut self.servers, &client, nodes).await?;
        leaders::lead(&client, EMBEDDED, USER_PARTITION).await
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

//! Clusters with nodes in this process, as in a service that embeds Kontiki.

use std::path::Path;

use futures::future::try_join_all;
use kontiki::{Error, Node, NodeId, PartitionId};
use kontiki_client::Client;
use kontiki_launcher::DEADLINE;

use crate::processes::{self, ClusterSettings, Members, Servers};
use crate::{Failure, leaders};

/// The node in this process.
const EMBEDDED: u64 = 1;
/// The only user partition.
const USER_PARTITION: PartitionId = PartitionId(2);

/// Starts all members in this process, with their default settings, and waits until they are ready.
pub async fn start_in_process(directory: &Path, members: &Members) -> Result<Vec<Node>, Error> {
    let start = |(id, addr): &(u64, String)| {
        let all = members.all().iter().map(|(id, addr)| (NodeId(*id), addr.clone()));
        Node::builder(directory.join(id.to_string()))
            .node_id(*id)
            .listen(addr.as_str())
            .members(all)
            .start()
    };
    let nodes = try_join_all(members.all().iter().map(start)).await?;

    for node in &nodes {
        node.ready(DEADLINE).await?;
    }
    Ok(nodes)
}

/// A node in this process that leads the only user partition, and two server processes.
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
        let others: Vec<u64> =
            members.all().iter().map(|(id, _)| *id).filter(|id| *id != EMBEDDED).collect();
        let servers = Servers::start(ClusterSettings { partitions: 1, ..cluster }, &others)?;
        let addr =
            members.addr(EMBEDDED).ok_or_else(|| Failure::new("the embedded node is no member"))?;
        let all = members.all().iter().map(|(id, addr)| (NodeId(*id), addr.clone()));
        let builder = Node::builder(data_dir)
            .node_id(EMBEDDED)
            .listen(addr)
            .members(all)
            .partitions(1)
            .cluster_name(name);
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

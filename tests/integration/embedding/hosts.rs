//! A cluster whose nodes are embedded in services, each with a runtime of its own, as in separate
//! processes.

use std::time::Duration;

use futures::executor::block_on;
use kontiki::{Client, Node, NodeBuilder, NodeId};
use kontiki_launcher::ports::free_addr;
use kontiki_launcher::{DEADLINE, ensure, eventually};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

/// The number of worker threads of each host.
pub(super) const WORKERS: usize = 2;
/// The TTL of the leases that the tests hold.
pub(super) const TTL: Duration = Duration::from_secs(2);

pub(super) fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(WORKERS).enable_all().build().expect("a runtime")
}

pub(super) struct Hosts {
    pub(super) nodes: Vec<Node>,
    pub(super) runtimes: Vec<Runtime>,
    _folder: TempDir,
}

impl Hosts {
    /// Starts a cluster with two partitions, divided at `m`. The first node leads all partitions.
    pub(super) fn start(count: u64, configure: fn(NodeBuilder) -> NodeBuilder) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let members: Vec<_> = (1..=count).map(|id| (id, free_addr())).collect();
        let runtimes: Vec<_> = members.iter().map(|_| runtime()).collect();
        let starts = members.iter().zip(&runtimes).map(|((id, addr), host)| {
            let builder = Node::builder(folder.path().join(id.to_string()))
                .node_id(*id)
                .listen(addr)
                .members(members.clone())
                .balance(false);
            host.spawn(async move {
                let node = configure(builder).boundaries(["m"]).start().await.expect("it starts");
                node.ready(DEADLINE).await.expect("it is ready");
                eventually("the newest level", || async {
                    ensure(node.status().cluster_level == kontiki::Level::NEWEST, "lower")
                })
                .await;
                node
            })
        });

        let nodes = block_on(futures::future::try_join_all(starts)).expect("no panic");
        let hosts = Self { nodes, runtimes, _folder: folder };
        hosts.on(0, async |client| {
            for partition in hosts.nodes[0]
                .status()
                .partitions
                .iter()
                .filter(|replica| replica.leader != Some(NodeId(1)))
            {
                eventually("the first node leads", || {
                    client.transfer_leader(partition.id, NodeId(1))
                })
                .await;
            }
        });
        hosts
    }

    /// Runs `work` as the host with this index, but not on one of its workers.
    pub(super) fn on<T>(&self, host: usize, work: impl AsyncFnOnce(Client) -> T) -> T {
        self.runtimes[host].block_on(work(self.nodes[host].client()))
    }

    /// Returns the Raft term of each partition.
    pub(super) fn terms(&self) -> Vec<u64> {
        self.nodes[0].status().partitions.iter().map(|replica| replica.term).collect()
    }
}

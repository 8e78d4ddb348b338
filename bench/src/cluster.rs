//! Three running nodes of one of the measured systems, on loopback, with empty disks. PostgreSQL is
//! not among them, because pgbench calls it.

use std::path::PathBuf;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use kontiki::{Client, ClientOptions, Node};
use kontiki_launcher::ASK_EVERY;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use crate::children::Children;
use crate::connection::Connection;
use crate::etcd::{self, Etcd};
use crate::processes::{Layout, Members, data_dir};
use crate::zookeeper::{self, Session, ZooKeeper};
use crate::{Failure, Harness, floor, leaders};

/// The time limit for a cluster to start serving, or to agree on a leader.
const SERVES_WITHIN: Duration = Duration::from_secs(60);
/// The timeout of one request for the nodes' status.
const STATUS_WITHIN: Duration = Duration::from_secs(10);

/// What to start.
pub enum System<'a> {
    /// Kontiki.
    Kontiki(Layout<'a>),
    /// etcd.
    Etcd(&'a Etcd),
    /// ZooKeeper.
    ZooKeeper(&'a ZooKeeper),
    /// The [`floor`], whose reads return values of this size.
    Floor(usize),
}

/// What a cluster's callers speak.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Kontiki's own API.
    Kontiki,
    /// etcd's API, served by etcd or by Kontiki.
    Etcd,
    /// ZooKeeper's.
    ZooKeeper,
    /// The few calls of etcd's API that the floor serves.
    Floor,
}

/// A cluster. Its processes are killed, and its data is removed, when this is dropped. Nodes in
/// this process need [`Cluster::stop`].
pub struct Cluster {
    /// What its callers speak.
    pub protocol: Protocol,
    /// The addresses at which the nodes serve that protocol.
    pub members: Members,
    /// The addresses at which they serve Kontiki's own API, if they are Kontiki's.
    native: Option<Members>,
    /// The addresses at which they serve `/metrics`, if they do.
    pub http: Option<Members>,
    /// The nodes that run in this process, from node 1 on.
    pub embedded: Vec<Node>,
    /// The nodes that have processes of their own.
    pub children: Children,
    directory: TempDir,
}

impl Cluster {
    /// Starts a cluster, and waits until it serves.
    pub async fn start(harness: &Harness<'_>, system: System<'_>) -> Result<Self, Failure> {
        let mut cluster = Self::launch(harness, system).await?;
        if let Err(failure) = cluster.wait_until_served().await {
            cluster.stop().await;
            return Err(failure);
        }
        Ok(cluster)
    }

    /// Starts a cluster, and returns as soon as its processes exist.
    pub async fn launch(harness: &Harness<'_>, system: System<'_>) -> Result<Self, Failure> {
        let directory = harness.scratch()?;
        let data = directory.path();
        let mut members = Members::on_loopback()?;
        let mut native = None;
        let mut http = None;
        let mut children = Children::new(data);
        let mut embedded = Vec::new();

        let protocol = match system {
            System::Etcd(etcd) => {
                children.spawn_all(etcd.commands(data, &members)?)?;
                Protocol::Etcd
            }
            System::ZooKeeper(zookeeper) => {
                children.spawn_all(zookeeper.commands(data, &members)?)?;
                Protocol::ZooKeeper
            }
            System::Floor(value_bytes) => {
                children.spawn_all(floor::commands(data, &members, value_bytes)?)?;
                Protocol::Floor
            }
            System::Kontiki(layout) => {
                if layout.has_own_hosts {
                    members = members.on_own_hosts();
                }
                http = layout.serves_metrics.then(Members::on_loopback).transpose()?;
                let fronts = layout.serves_etcd.then(Members::on_loopback).transpose()?;
                children.spawn_all(layout.commands(
                    data,
                    &members,
                    http.as_ref(),
                    fronts.as_ref(),
                ))?;

                let nodes = (1..=layout.embedded).map(|node| layout.embed(data, &members, node));
                let started = try_join_all(nodes).await;
                embedded = started.map_err(Failure::doing("starting an embedded node"))?;
                native = Some(members.clone());
                members = fronts.unwrap_or(members);
                if layout.serves_etcd { Protocol::Etcd } else { Protocol::Kontiki }
            }
        };
        Ok(Self { protocol, members, native, http, embedded, children, directory })
    }

    /// Stops all three nodes.
    pub async fn stop(self) {
        join_all(self.embedded.iter().map(Node::stop)).await;
    }

    /// Returns a node's data directory.
    pub fn data_dir(&self, node: u64) -> PathBuf {
        data_dir(self.directory.path(), node)
    }

    /// Returns the ids of all processes that run a node, which may include this one.
    pub fn pids(&self) -> Vec<u32> {
        let own = (!self.embedded.is_empty()).then(std::process::id);
        self.children.pids().into_iter().chain(own).collect()
    }

    /// Repeats `attempt` until it succeeds, a server exits, or the time limit passes.
    pub async fn until<T>(
        &mut self,
        what: &str,
        attempt: impl AsyncFn(&Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let start = Instant::now();
        loop {
            self.children.check()?;
            let answer = timeout(STATUS_WITHIN, attempt(self)).await;
            match answer.unwrap_or_else(|late| Err(Failure::new(late.to_string()))) {
                Err(_) if start.elapsed() < SERVES_WITHIN => sleep(ASK_EVERY).await,
                answer => {
                    return answer
                        .map_err(Failure::doing(format!("{what} after {SERVES_WITHIN:?}")));
                }
            }
        }
    }

    /// Waits until every node serves, and knows who leads.
    pub async fn wait_until_served(&mut self) -> Result<(), Failure> {
        if self.native.is_none() {
            return self.leader().await.map(drop);
        }
        let client = self.client().await?;
        self.until("the cluster does not serve", async |_| leaders::are_known(&client).await).await
    }

    /// Waits for a leader, and returns it. For Kontiki's API, it leads the first user partition.
    pub async fn leader(&mut self) -> Result<u64, Failure> {
        let leader = async |cluster: &Self| {
            let leader = match cluster.protocol {
                Protocol::Kontiki => {
                    let client = cluster.connect(&ClientOptions::default()).await?;
                    leaders::of_user_partitions(&client).await?.first().copied()
                }
                Protocol::Etcd => etcd::agreed_leader(&cluster.members).await,
                Protocol::ZooKeeper => zookeeper::agreed_leader(&cluster.members).await,
                Protocol::Floor => Some(floor::LEADER),
            };
            leader.ok_or_else(|| Failure::new("the nodes do not agree on one"))
        };
        self.until("there is no leader", leader).await
    }

    /// Returns the client of Kontiki's first embedded node, or else connects a new one.
    pub async fn client(&mut self) -> Result<Client, Failure> {
        if let Some(node) = self.embedded.first() {
            return Ok(node.client());
        }
        let connect = async |cluster: &Self| cluster.connect(&ClientOptions::default()).await;
        self.until("there is no connection", connect).await
    }

    /// Connects a new client of Kontiki over gRPC.
    pub async fn connect(&self, options: &ClientOptions) -> Result<Client, Failure> {
        let native = self.native.as_ref().ok_or_else(|| Failure::new("this is not Kontiki"))?;
        let connected = Client::connect_with(native.addrs(), options.clone()).await;
        connected.map_err(Failure::doing("connecting"))
    }

    /// Opens a plain connection to a node, without Kontiki's client library.
    pub async fn connection(&self, node: u64) -> Result<Connection, Failure> {
        let addr = self.members.addr(node);
        match self.protocol {
            Protocol::Kontiki => Connection::grpc(addr).await,
            Protocol::Etcd | Protocol::Floor => Connection::etcd(addr).await,
            Protocol::ZooKeeper => Session::open(addr).await.map(Connection::ZooKeeper),
        }
    }

    /// Opens `count` plain connections whose calls go to the leader of their key.
    pub async fn at_leaders(&mut self, count: usize) -> Result<Vec<Connection>, Failure> {
        let mut connections = Vec::new();
        if self.protocol == Protocol::Kontiki {
            let client = self.client().await?;
            for _ in 0..count {
                connections.push(Connection::grpc_at_leaders(&client, &self.members).await?);
            }
        } else {
            let leader = self.leader().await?;
            for _ in 0..count {
                connections.push(self.connection(leader).await?);
            }
        }
        Ok(connections)
    }
}

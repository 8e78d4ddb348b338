//! Starts a Kontiki or etcd cluster, and opens clients to it. Kontiki has one partition by default,
//! and is called through its client library or through its etcd-compatible API.

use std::path::Path;

use kontiki::{Client, ClientOptions};
use tempfile::TempDir;
use tonic::transport::Channel;

use super::Outcome;
use crate::connection::etcd_v3::kv_client::KvClient;
use crate::connection::{Connection, channel};
use crate::etcd::{Etcd, EtcdServers, leader_of};
use crate::leaders;
use crate::processes::{self, ClusterSettings, Members, Servers};

/// The number of connections that etcd's callers share. Kontiki's callers share one client.
pub(super) const ETCD_CONNECTIONS: usize = 12;

/// The client or channel that one application process would have.
#[derive(Clone)]
pub(super) enum Link {
    Kontiki(Client),
    Etcd(Channel),
}

impl Link {
    pub(super) fn connection(&self) -> Connection {
        match self.clone() {
            Self::Kontiki(client) => Connection::Library(client),
            Self::Etcd(channel) => Connection::Etcd(KvClient::new(channel)),
        }
    }
}

/// The nodes to which etcd clients connect, round-robin. A Kontiki client chooses its nodes itself.
#[derive(Clone, Copy)]
pub(super) enum At {
    All,
    Leader,
    Followers,
}

enum Nodes {
    Kontiki(Servers),
    /// Kontiki servers, with the addresses of their etcd-compatible APIs.
    Front(Servers, Members),
    Etcd(EtcdServers),
}

/// Three running nodes. They are killed, and their data is removed, when this is dropped.
pub(super) struct Store {
    nodes: Nodes,
    _directory: TempDir,
}

impl Store {
    /// Starts etcd if it is given, and otherwise Kontiki. With `use_front`, clients connect to
    /// Kontiki's etcd-compatible API. Otherwise its servers get `flags`.
    pub(super) async fn start(
        server: &Path,
        etcd: Option<&Etcd>,
        directory: &Path,
        use_front: bool,
        flags: Vec<String>,
    ) -> Outcome<Self> {
        let directory = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(directory)?;
        if let Some(etcd) = etcd {
            let mut nodes = etcd.start(directory.path())?;
            nodes.leader().await?;
            return Ok(Self { nodes: Nodes::Etcd(nodes), _directory: directory });
        }

        let (members, fronts) = Members::on_loopback(6)?.halves();
        let settings = ClusterSettings {
            binary: server.to_owned(),
            directory: directory.path().into(),
            name: "watch".to_owned(),
            members,
            partitions: 1,
            http: None,
            flags,
        };

        let mut servers = Servers::start(settings, &[])?;
        for (node, front) in fronts.all() {
            if use_front {
                servers.set_flags(&["--etcd", front.as_str()]);
            }
            servers.start_node(*node)?;
        }

        let client = connect(&mut servers).await?;
        processes::wait_until_served(&mut servers, &client, 3).await?;
        let nodes = if use_front { Nodes::Front(servers, fronts) } else { Nodes::Kontiki(servers) };
        Ok(Self { nodes, _directory: directory })
    }

    /// Opens `count` new clients or channels, each with its own connections.
    pub(super) async fn links(&mut self, count: usize, at: At) -> Outcome<Vec<Link>> {
        let mut links = Vec::new();
        let (leader, members) = match &mut self.nodes {
            Nodes::Kontiki(servers) => {
                for _ in 0..count {
                    links.push(Link::Kontiki(connect(servers).await?));
                }
                return Ok(links);
            }
            Nodes::Front(servers, fronts) => {
                (leader_of(fronts, || servers.check()).await?, &*fronts)
            }
            Nodes::Etcd(nodes) => (nodes.leader().await?, nodes.members()),
        };
        let chosen = members.all().iter().filter(|(node, _)| match at {
            At::All => true,
            At::Leader => *node == leader,
            At::Followers => *node != leader,
        });
        for (_, addr) in chosen.cycle().take(count) {
            links.push(Link::Etcd(channel(addr).await?));
        }
        Ok(links)
    }

    /// Opens the clients or channels that many callers share.
    pub(super) async fn for_callers(&mut self) -> Outcome<Vec<Link>> {
        self.links(
            if matches!(self.nodes, Nodes::Kontiki(_)) { 1 } else { ETCD_CONNECTIONS },
            At::Leader,
        )
        .await
    }

    /// Returns how many log entries the first node of a Kontiki cluster has applied, over all
    /// partitions.
    pub(super) async fn log_entries(&mut self) -> Outcome<u64> {
        let Nodes::Kontiki(servers) = &mut self.nodes else {
            return Err("only Kontiki's log entries are counted".into());
        };
        let (_, status) = connect(servers)
            .await?
            .status()
            .await?
            .into_iter()
            .next()
            .ok_or("the cluster has no node")?;
        Ok(status?.partitions.iter().map(|replica| replica.applied_index).sum())
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        match &self.nodes {
            Nodes::Kontiki(servers) | Nodes::Front(servers, _) => servers.pids(),
            Nodes::Etcd(nodes) => nodes.pids(),
        }
    }

    /// Kills the leader with SIGKILL.
    pub(super) async fn kill_leader(&mut self) -> Outcome<()> {
        match &mut self.nodes {
            Nodes::Kontiki(servers) => {
                let leading = leaders::of_user_partitions(&connect(servers).await?).await?;
                Ok(servers.kill(*leading.first().ok_or("no node leads the user partition")?)?)
            }
            Nodes::Front(servers, fronts) => {
                let leader = leader_of(fronts, || servers.check()).await?;
                Ok(servers.kill(leader)?)
            }
            Nodes::Etcd(nodes) => {
                let leader = nodes.leader().await?;
                Ok(nodes.kill(leader)?)
            }
        }
    }
}

async fn connect(servers: &mut Servers) -> Outcome<Client> {
    let addrs = servers.settings().members.addrs();
    Ok(processes::connect(servers, &addrs, &ClientOptions::default()).await?)
}

//! Opens clients to a cluster of Kontiki or etcd. Kontiki is called through its client library or
//! through its etcd-compatible API.

use kontiki::Client;
use tonic::transport::Channel;

use super::Outcome;
use crate::cluster::{Cluster, Protocol};
use crate::connection::etcd_v3::kv_client::KvClient;
use crate::connection::{Connection, channel};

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

/// Opens `count` new clients or channels, each with its own connections.
pub(super) async fn links(store: &mut Cluster, count: usize, at: At) -> Outcome<Vec<Link>> {
    let mut links = Vec::new();
    if store.protocol == Protocol::Kontiki {
        for _ in 0..count {
            links.push(Link::Kontiki(store.client().await?));
        }
        return Ok(links);
    }

    let leader = store.leader().await?;
    let chosen = store.members.all().iter().filter(|(node, _)| match at {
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
pub(super) async fn for_callers(store: &mut Cluster) -> Outcome<Vec<Link>> {
    let count = if store.protocol == Protocol::Kontiki { 1 } else { ETCD_CONNECTIONS };
    links(store, count, At::Leader).await
}

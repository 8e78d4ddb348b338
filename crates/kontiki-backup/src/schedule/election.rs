//! Elects the node that carries out a schedule. The election's keys have a namespace of their own, so they appear in no user's
//! scan or watch and count toward no user's quota. They need no feature that nodes of older Kontiki releases lack.

use std::path::PathBuf;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_recipes::{Election, Term};
use kontiki_types::namespace::{NamespaceChange, QuotaChange, Selection};
use kontiki_types::{Error, ErrorKind, NodeState, Version};
use tokio::time::sleep;

use crate::backup::contents::{ELECTION_PREFIX, ELECTIONS};
use crate::store::Location;

/// The lower and upper bound on the time after which an unresponsive leader is replaced.
const TTL_MIN: Duration = Duration::from_secs(2);
const TTL_MAX: Duration = Duration::from_secs(30);
/// The polling interval while a new cluster waits for an absent member.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Waits until this node leads the schedule for the location `to`.
pub(super) async fn campaign(client: Client, to: Location, every: Duration) -> Result<Term, Error> {
    while may_give_way(&client).await? {
        sleep(ASK_EVERY).await;
    }
    let place = to.at(to.path.components().collect::<PathBuf>()).to_string();
    let name = format!("{ELECTION_PREFIX}{:08x}", crc32fast::hash(place.as_bytes()));
    let election = Election::new(&namespace(&client).await?, name).ttl(every.clamp(TTL_MIN, TTL_MAX));
    election.campaign("").await
}

/// Whether the cluster was created while one of its members was absent, and has not been written to. If the absent member turns
/// out to hold a restored cluster, such an empty cluster stops so that the restored one can take over. After a write by the
/// schedule, the restored node would stop instead.
async fn may_give_way(client: &Client) -> Result<bool, Error> {
    let map = client.refresh_map().await?;
    if !map.nodes.iter().any(|node| node.store.is_none() && node.state == NodeState::Active) {
        return Ok(false);
    }
    let namespaces = client.list_namespaces(Selection::All).await?.namespaces;
    let [only] = &namespaces[..] else { return Ok(false) };
    Ok(client.namespace_of(only).snapshot_version().await? == Version::ZERO)
}

/// Returns a client for the namespace that holds the elections. Creates the namespace if it is missing.
async fn namespace(client: &Client) -> Result<Client, Error> {
    match client.namespace(ELECTIONS).await {
        Err(error) if error.kind() == ErrorKind::NoNamespace => {}
        found => return found,
    }
    let refused = match client.create_namespace(ELECTIONS, QuotaChange::default()).await {
        Err(error) if error.kind() == ErrorKind::Invalid => error,
        created => return created,
    };
    // Either another node has just created the namespace, or an operator has deleted it and its name is still reserved.
    if let Ok(found) = client.namespace(ELECTIONS).await {
        return Ok(found);
    }
    client.change_namespace(NamespaceChange::Undelete { name: ELECTIONS.to_owned() }).await.map_err(|_| refused)?;
    client.namespace(ELECTIONS).await
}

//! Elects the node that carries out a schedule. The election's keys have a namespace of their own,
//! so they appear in no user's scan or watch and count toward no user's quota. They need no feature
//! that nodes of older Kontiki releases lack.

use std::path::PathBuf;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_recipes::{Election, Term};
use kontiki_types::namespace::{NamespaceChange, QuotaChange};
use kontiki_types::{Error, ErrorKind};

use crate::backup::contents::{ELECTION_PREFIX, ELECTIONS};
use crate::store::Location;

/// The lower and upper bound on the time after which an unresponsive leader is replaced.
const TTL_MIN: Duration = Duration::from_secs(2);
const TTL_MAX: Duration = Duration::from_secs(30);

/// Waits until this node leads the schedule for the location `to`.
pub(super) async fn campaign(client: Client, to: Location, every: Duration) -> Result<Term, Error> {
    let place = to.at(to.path.components().collect::<PathBuf>()).to_string();
    let name = format!("{ELECTION_PREFIX}{:08x}", crc32fast::hash(place.as_bytes()));
    let election =
        Election::new(&namespace(&client).await?, name).ttl(every.clamp(TTL_MIN, TTL_MAX));
    election.campaign("").await
}

/// Returns a client for the namespace that holds the elections. Creates the namespace if it is
/// missing.
async fn namespace(client: &Client) -> Result<Client, Error> {
    match client.namespace(ELECTIONS).await {
        Err(error) if error.kind() == ErrorKind::NoNamespace => {}
        found => return found,
    }
    let refused = match client.create_namespace(ELECTIONS, QuotaChange::default()).await {
        Err(error) if error.kind() == ErrorKind::Invalid => error,
        created => return created,
    };
    // Either another node has just created the namespace, or an operator has deleted it and its
    // name is still reserved.
    if let Ok(found) = client.namespace(ELECTIONS).await {
        return Ok(found);
    }
    client
        .change_namespace(NamespaceChange::Undelete { name: ELECTIONS.to_owned() })
        .await
        .map_err(|_| refused)?;
    client.namespace(ELECTIONS).await
}

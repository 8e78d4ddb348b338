//! Makes sure that the addresses which a client was given lead to one cluster. Otherwise clients
//! with the same addresses would each use whichever cluster answers first.
//!
//! A cluster whose map lists all the addresses, for present or former members, is the one that is
//! meant, whatever runs at some of them now. So only the addresses that it lacks are asked.
//! A single name is resolved only if it leads to a lone node, whose siblings may be alone too.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_types::address::{of_https, without_url};
use kontiki_types::{ClusterId, Error, ErrorKind, PartitionMap};
use tokio::time::timeout;

use super::Client;
use crate::dial::Dial;
use crate::endpoint::request::GetMap;
use crate::endpoint::{Endpoint as _, EndpointExt as _};
use crate::options::ClientOptions;
use crate::remote::Remote;

/// The bounds of the wait for the other addresses, which is twice what the first map has taken.
const WAIT_MIN: Duration = Duration::from_millis(250);
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Returns the cluster that `seeds` stand for, if it is not the one to which `client` has connected
/// within `took`. Fails if they lead to several clusters, of which none lists them all.
pub(super) async fn other_cluster(
    client: &Client,
    resolver: &dyn Dial,
    dial: &Arc<dyn Dial>,
    seeds: &[String],
    options: &ClientOptions,
    took: Duration,
) -> Result<Option<ClusterId>, Error> {
    let Some(own) = client.cluster() else { return Ok(None) };
    let map = client.map();
    let wait = (2 * took).clamp(WAIT_MIN, WAIT_MAX);
    let mut unlisted = match seeds {
        [name] if map.nodes.len() == 1 => several_addresses(resolver, name, wait).await,
        _ => client.router().peers.untried_seeds(),
    };
    unlisted.retain(|addr| map.node_at(addr).is_none());

    let ask = move |addr: String| async move {
        let node = Remote::over(&addr, Arc::clone(dial), options).ok()?;
        let map = node.send(GetMap, wait).await.ok()?;
        let cluster = node.cluster().filter(|id| *id != own && !map.partitions.is_empty())?;
        Some((addr, cluster, map))
    };
    let others: Vec<_> =
        join_all(unlisted.into_iter().map(ask)).await.into_iter().flatten().collect();

    let Some((addr, other, _)) = others.first() else { return Ok(None) };
    let lists_all = |map: &PartitionMap| seeds.iter().all(|addr| map.node_at(addr).is_some());
    if let Some((_, meant, _)) = others.iter().find(|(.., map)| lists_all(map)) {
        return Ok(Some(*meant));
    }
    Err(Error::new(
        ErrorKind::Config,
        format!(
            "the addresses {} lead to different clusters: {addr} is in {other}, and another in \
             {own}; give the addresses of one cluster; nodes form one only if they are started \
             with `members` or `join`",
            seeds.join(", ")
        ),
    ))
}

/// Returns the addresses of a name, if it has several.
async fn several_addresses(resolver: &dyn Dial, seed: &str, wait: Duration) -> Vec<String> {
    let name = of_https(seed).unwrap_or_else(|| without_url(seed));
    if name.parse::<SocketAddr>().is_ok() {
        return Vec::new();
    }
    match timeout(wait, resolver.addresses_of_name(name.to_owned())).await {
        Ok(Ok(found)) if found.len() > 1 => found.iter().map(SocketAddr::to_string).collect(),
        _ => Vec::new(),
    }
}

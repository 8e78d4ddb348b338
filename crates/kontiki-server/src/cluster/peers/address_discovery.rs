//! Finds members whose address in the map is out of date. When most nodes of a cluster restart at
//! new addresses, or at each other's, there is no quorum to correct the map. A member is therefore
//! recognised by its store id, wherever it answers.
//!
//! ```text
//!   an address from the options that no member has ───────────┐
//!   the address of a silent member, or one that it announced ─┼─ Status ──> a member of this cluster, with its known store
//!   the address that this node has left ──────────────────────┘
//!        ──> this node's copy of the map is corrected ──> groups find a majority ──> the map is corrected
//! ```
//!
//! A node that the map does not list at all is asked for its map, because all known members may
//! have been replaced.
//!
//! **Invariant:** a node's id and address are taken from its own response, never from the options.
//! A wrong list therefore has no effect, and a name that resolves to several nodes (a load
//! balancer, a service) changes the address of none of them.
//!
//! **Invariant:** a member that answers at its listed address stays there. Whatever else has its
//! store id is a copy.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::admin::NodeStatus;
use kontiki_client::rpc::request::{GetMap, GetStatus};
use kontiki_client::toolkit::backoff;
use kontiki_types::{NodeInfo, PartitionMap};
use tokio::time::Instant;

use crate::base::options::NodeOptions;
use crate::cluster::peers::map_sync::{Fetcher, hear_unless_forked};

/// The bounds of the backoff between rounds. It starts short, because other nodes are starting too,
/// and grows because some addresses, such as a load balancer's, never belong to a node.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);
/// How often the results of the pings are checked for members that have fallen silent.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The timeout of one request.
/// It covers a new connection with TLS over a slow link, whose round trip may not be measured yet.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

/// The addresses of other nodes that this one was started with.
pub(crate) fn configured_addrs(options: &NodeOptions) -> Vec<String> {
    let members =
        options.members.iter().filter(|(id, _)| *id != options.node_id).map(|(_, addr)| addr);
    members.chain(&options.join).cloned().collect()
}

/// Runs until the node stops.
pub(crate) async fn run(fetcher: Fetcher, configured_addrs: Vec<String>) {
    let mut map = fetcher.map.subscribe();
    let mut asked = BTreeSet::new();
    let mut retries = 0_u32;
    let mut due = Instant::now();
    loop {
        let known = map.borrow_and_update().clone();
        let candidates = candidates(&fetcher, &known, &configured_addrs);
        if !candidates.is_subset(&asked) {
            retries = 0;
            due = Instant::now();
        }
        asked = candidates;

        if Instant::now() >= due {
            join_all(asked.iter().map(|addr| look(&fetcher, &known, addr))).await;
            due = Instant::now() + backoff(RETRY_AFTER_MIN, RETRY_AFTER_MAX, retries);
            retries = retries.saturating_add(1);
        }

        tokio::select! {
            changed = map.changed() => match changed {
                Ok(()) => due = Instant::now(),
                Err(_) => return,
            },
            () = fetcher.dormancy.pause((due - Instant::now()).min(POLL_EVERY)) => {}
        }
    }
}

/// Returns the addresses at which a member may run that the map lists elsewhere.
fn candidates(
    fetcher: &Fetcher,
    known: &PartitionMap,
    configured_addrs: &[String],
) -> BTreeSet<String> {
    let members = || known.nodes.iter().filter(|node| node.state.is_member());
    let unlisted = configured_addrs.iter().filter(|addr| members().all(|node| node.addr != **addr));
    let mut addrs: BTreeSet<String> = unlisted.cloned().collect();

    let pinged = fetcher.peers.answered();
    for silent in known.nodes.iter().filter(|node| pinged.get(&node.id) == Some(&false)) {
        addrs.insert(silent.addr.clone());
        addrs.extend(fetcher.map.other_addrs(silent.id));
    }

    let own = fetcher.own.info();
    addrs.extend(
        known.node(own.id).map(|listed| listed.addr.clone()).filter(|listed| *listed != own.addr),
    );
    addrs
}

/// Asks the node at `addr` for its status, or for its map if this node has no map that lists it.
async fn look(fetcher: &Fetcher, known: &PartitionMap, addr: &str) {
    if known.partitions.is_empty() {
        return fetch_map(fetcher, addr).await;
    }

    let Some(status) = status_at(fetcher, addr).await else { return };
    let NodeInfo { id, addr: advertised, .. } = &status.node;
    if known.node(*id).is_none() {
        return fetch_map(fetcher, addr).await;
    }

    let Some(listed) =
        known.node(*id).filter(|listed| *id != fetcher.own.node() && is_member(listed, &status))
    else {
        tracing::debug!(
            addr,
            node = %id,
            "the node at this address is not another member in the cluster map"
        );
        return;
    };
    if listed.addr == *advertised || answers_at(fetcher, listed, &listed.addr).await {
        return;
    }

    let has_moved = advertised == addr || answers_at(fetcher, listed, advertised).await;
    if has_moved && fetcher.map.note_found(*id, advertised) {
        tracing::info!(
            node = %id,
            addr = advertised,
            "found a member at a different address from the one in the map"
        );
    }
}

async fn fetch_map(fetcher: &Fetcher, addr: &str) {
    if let Ok(map) = fetcher.network.ask(addr, GetMap, REQUEST_TIMEOUT).await {
        hear_unless_forked(fetcher, &map).await;
    }
}

async fn status_at(fetcher: &Fetcher, addr: &str) -> Option<NodeStatus> {
    let status = fetcher.network.ask(addr, GetStatus, REQUEST_TIMEOUT).await;
    status
        .inspect_err(|error| tracing::debug!(addr, %error, "no node of this cluster answers there"))
        .ok()
}

async fn answers_at(fetcher: &Fetcher, listed: &NodeInfo, addr: &str) -> bool {
    status_at(fetcher, addr).await.is_some_and(|status| is_member(listed, &status))
}

/// Returns whether the responding node is this member, and takes part in the cluster.
fn is_member(listed: &NodeInfo, status: &NodeStatus) -> bool {
    listed.state.is_member()
        && listed.store == status.node.store
        && status.fault.is_none()
        && !status.is_older_copy_of(listed.incarnation)
}

//! Finds members whose address in the map is out of date. When all nodes of a cluster restart at new addresses, every
//! address in the map is wrong, and there is no quorum to correct them. But each node was started with addresses of other
//! nodes, in `members` or `join`.
//!
//! ```text
//!   an address from the options that no node has in the map ── Status ──> a member of this cluster, with its known store
//!        ──> this node's copy of the map is corrected ──> groups find a majority ──> the map is corrected
//! ```
//!
//! **Invariant:** a node's id and address are taken from its own response, never from the options. A wrong list therefore
//! has no effect, and a name that resolves to several nodes (a load balancer, a service) changes the address of none of
//! them.

use std::time::Duration;

use kontiki_client::{Endpoint, NodeStatus, backoff};
use kontiki_types::PartitionMap;
use tokio::time::sleep;

use crate::base::options::NodeOptions;
use crate::cluster::peers::map_sync::hear_unless_forked;
use crate::state::this_node::ThisNode;

/// The bounds of the backoff between rounds. It starts short, because other nodes are starting too, and grows because some
/// addresses, such as a load balancer's, never belong to a node.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);
/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses of other nodes that this one was started with.
pub(crate) fn configured_addrs(options: &NodeOptions) -> Vec<String> {
    let members = options.members.iter().filter(|(id, _)| *id != options.node_id).map(|(_, addr)| addr);
    members.chain(&options.join).cloned().collect()
}

/// Runs until the node stops.
pub(crate) async fn run(this: ThisNode, configured_addrs: Vec<String>) {
    let mut map = this.map_copy().subscribe();
    let mut retries = 0;
    loop {
        let known = map.borrow_and_update().clone();
        let strange: Vec<&String> =
            configured_addrs.iter().filter(|addr| known.nodes.iter().all(|node| node.addr != **addr)).collect();
        for addr in &strange {
            tokio::select! {
                () = look(&this, &known, addr) => {}
                () = this.stopping().cancelled() => return,
            }
        }
        tokio::select! {
            changed = map.changed() => if changed.is_err() { return },
            () = sleep(backoff(RETRY_AFTER_MIN, RETRY_AFTER_MAX, retries)), if !strange.is_empty() => retries += 1,
            () = this.stopping().cancelled() => return,
        }
    }
}

/// Asks the node at `addr` for its status, or for its map if this node has no map yet.
async fn look(this: &ThisNode, known: &PartitionMap, addr: &str) {
    let Ok(node) = this.member_at(addr) else { return };
    if known.partitions.is_empty() {
        if let Ok(map) = node.map(REQUEST_TIMEOUT).await {
            hear_unless_forked(this, &map).await;
        }
        return;
    }
    match node.status(REQUEST_TIMEOUT).await {
        Ok(status) if is_member(known, &status) && status.node.id != this.node() => {
            let addr = &status.node.addr;
            if this.map_copy().note_found(status.node.id, addr) {
                tracing::info!(node = %status.node.id, addr, "found a member at a different address from the one in the map");
            }
        }
        Ok(status) => {
            tracing::debug!(addr, node = %status.node.id, "the node at this address is not another member in the cluster map")
        }
        Err(error) => tracing::debug!(addr, %error, "no node of this cluster answers there"),
    }
}

/// Returns whether the responding node is the member that the map lists under its id.
fn is_member(known: &PartitionMap, status: &NodeStatus) -> bool {
    known.node(status.node.id).is_some_and(|known| {
        known.state.is_member() && known.store == status.node.store && !status.is_older_copy_of(known.incarnation)
    })
}

//! Keeps only one cluster in service if the empty members created a new cluster before they found the restored member.
//!
//! A new cluster may start without a member that never responds, and a restored member that is not running looks like such a
//! member. The two clusters recognize each other later, because each map lists the other cluster's nodes without a store id.
//!
//! ```text
//!   the new cluster was never written ──> its members stop, and the restored node serves
//!   the new cluster has taken writes  ──> the restored node stops, or refuses to start
//! ```
//!
//! **Invariant:** nothing is deleted. The node that stops tells the operator how to keep the data of either cluster.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::{ClientOptions, Dial, Endpoint, NodeStatus};
use kontiki_types::{NodeId, NodeState, PartitionId, PartitionMap, Version};
use tokio::time::sleep;

use crate::base::remote::remote;
use crate::cluster::restored::{addr_of, began_alone, expects, find};
use crate::state::this_node::ThisNode;

/// The timeout of a request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The polling interval while some member has never registered with this cluster.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// What a restored node has found at the address of another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rival {
    /// A cluster that was created without the restored node, or is being created, and has taken no write. It will stop.
    Empty,
    /// A cluster that was created without the restored node, and has accepted writes.
    Written,
}

/// Asks the member at `addr` whether it is in a cluster that was created without the member at `own`.
pub(crate) async fn rival_at(dial: &Arc<dyn Dial>, addr: &str, own: &str) -> Option<Rival> {
    let member = remote(dial, addr, None, &ClientOptions::default()).ok()?;
    let status = member.status(REQUEST_TIMEOUT).await.ok().filter(|status| !began_alone(status.cluster))?;
    let map = member.map(REQUEST_TIMEOUT).await.ok()?;
    if is_written(&status) {
        return expects(&map, own).then_some(Rival::Written);
    }
    (map.partitions.is_empty() || expects(&map, own)).then_some(Rival::Empty)
}

/// Returns the message of a restored node that refuses to serve alongside the cluster at `addr`.
pub(crate) fn written_at(addr: &str) -> String {
    format!(
        "this node was restored, but the other members have created a new cluster without it, which has taken writes at {addr}; to \
         keep the restored data, stop the other members, empty their data directories, and start this node before them; to keep the \
         new cluster, empty the data directory of this node"
    )
}

/// Watches for a rival cluster until all members have registered, or the node stops. `own` is this node's id in `members`.
pub(crate) async fn watch(this: ThisNode, members: Vec<(NodeId, String)>, own: NodeId) {
    let is_restored = this.identity().is_restored();
    if members.len() < 2 || (!is_restored && (this.identity().joined || began_alone(this.identity().cluster))) {
        return;
    }
    let watching = async {
        let own = addr_of(&members, own);
        loop {
            let map = this.map_copy().current();
            // With at most one node in the map, either the cluster is not created yet or the restored node has not reserved the
            // other ids.
            if map.nodes.len() > 1 {
                let absent = absent(&map, own);
                if absent.is_empty() || (!is_restored && is_written(&this.now())) {
                    return;
                }
                let why = if is_restored {
                    written_rival(&this, own, &absent).await
                } else {
                    restored_rival(&this, own, &absent).await
                };
                if let Some(why) = why {
                    return this.note_lost(why);
                }
            }
            sleep(ASK_EVERY).await;
        }
    };
    this.stopping().run_until_cancelled(watching).await;
}

/// Returns the reason why this restored node must stop, if any.
async fn written_rival(this: &ThisNode, own: &str, absent: &[String]) -> Option<String> {
    let rivals = join_all(absent.iter().map(|addr| rival_at(this.dial(), addr, own))).await;
    absent.iter().zip(rivals).find(|(_, rival)| *rival == Some(Rival::Written)).map(|(addr, _)| written_at(addr))
}

/// Returns the reason why this member of a new cluster must stop, if any.
async fn restored_rival(this: &ThisNode, own: &str, absent: &[String]) -> Option<String> {
    let (addr, map) = find(this.dial(), &this.identity().cluster_name, own, absent).await?;
    (expects(&map, own) && !is_written(&this.now())).then(|| {
        format!(
            "this node has created an empty cluster while the member at {addr} was silent, and that member has a restored cluster; \
             empty the data directory of this node and start it again, and it joins the restored cluster"
        )
    })
}

/// The addresses of the other members that have never registered with this cluster.
fn absent(map: &PartitionMap, own: &str) -> Vec<String> {
    let absent = map.nodes.iter().filter(|node| node.store.is_none() && node.state == NodeState::Active && node.addr != own);
    absent.map(|node| node.addr.clone()).collect()
}

/// Whether a node has applied a write of a client. Reads leave the clock of a new partition at zero.
fn is_written(status: &NodeStatus) -> bool {
    status.partitions.iter().any(|partition| partition.id != PartitionId::SYSTEM && partition.clock > Version::ZERO)
}

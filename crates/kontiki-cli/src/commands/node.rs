//! `node`: lists, decommissions and removes nodes, and checks whether they can be stopped.

mod can_stop;

use std::time::Duration;

use kontiki::{Error, ErrorKind, NodeId, NodeInfo, NodeState, PartitionMap};
use kontiki_client::Client;
use serde_json::json;
use tokio::time::sleep;

pub use self::can_stop::can_stop;
use crate::failure::Failure;
use crate::log::say;
use crate::output::{self, Output, Stop};

/// The polling interval while waiting.
const POLL_EVERY: Duration = Duration::from_millis(200);

fn holds(map: &PartitionMap, node: NodeId) -> usize {
    map.partitions.iter().filter(|descriptor| descriptor.replica_on(node).is_some()).count()
}

/// If `node` is no longer a member and another member now has its address, returns a message that names that member.
///
/// A server whose disk was replaced keeps its `--node-id` setting but rejoins under a new id. An operator who gives the old id
/// therefore probably means the running server.
fn replacement(map: &PartitionMap, node: NodeId) -> Option<String> {
    let old = map.node(node).filter(|info| !info.state.is_member())?;
    let new = map.nodes.iter().find(|info| info.state.is_member() && info.addr == old.addr)?;
    Some(format!("{node} is {}, and the server at its address {} is now {}", old.state, old.addr, new.id))
}

/// Fails if `node` has been replaced by a new member at the same address. Otherwise a result about the old id could be mistaken
/// for permission to stop the running server.
fn refuse_replaced(map: &PartitionMap, node: NodeId) -> Result<(), Failure> {
    replacement(map, node).map_or(Ok(()), |found| Err(Failure::usage(format!("{found}; give that id if you mean this server"))))
}

/// Lists the nodes in the partition map. Queries only the connected node.
pub async fn list(client: &Client, output: Output) -> Result<(), Stop> {
    let map = client.refresh_map().await?;
    let store = |node: &NodeInfo| node.store.map(|store| store.to_string());
    let rows = map.nodes.iter().map(|node| {
        vec![
            node.id.to_string(),
            node.addr.clone(),
            node.state.to_string(),
            if node.zone.is_empty() { "-".to_owned() } else { node.zone.clone() },
            holds(&map, node.id).to_string(),
            store(node).unwrap_or_else(|| "(not registered yet)".to_owned()),
        ]
    });
    output.print(
        || output::table(Some(&["NODE", "ADDRESS", "STATE", "ZONE", "REPLICAS", "STORE"]), rows),
        || {
            let nodes = map.nodes.iter().map(|node| {
                json!({
                    "node": node.id.0,
                    "address": node.addr,
                    "state": node.state.to_string(),
                    "zone": node.zone,
                    "replicas": holds(&map, node.id),
                    "store": store(node),
                    "starts": node.incarnation.starts,
                })
            });
            json!({ "nodes": nodes.collect::<Vec<_>>() })
        },
    )
}

/// Starts moving all replicas off a node. With `wait`, returns only when the node holds none.
pub async fn decommission(client: &Client, output: Output, node: NodeId, wait: bool) -> Result<(), Stop> {
    let map = client.refresh_map().await?;
    refuse_replaced(&map, node)?;
    let is_gone = |map: &PartitionMap| map.node(node).is_some_and(|info| info.state == NodeState::Gone);
    if !is_gone(&map) {
        client.decommission(node).await?;
    }
    let mut map = client.refresh_map().await?;
    while wait && !is_gone(&map) {
        if map.node(node).is_some_and(|info| info.state == NodeState::Lost) {
            let message = format!("{node} was removed before it was empty; its replicas are rebuilt on other nodes");
            return Err(Error::new(ErrorKind::Unavailable, message).into());
        }
        sleep(POLL_EVERY).await;
        // Keep waiting through transient errors.
        map = client.refresh_map().await.unwrap_or(map);
    }
    // Check again, because the node may have rejoined under a new id with a new disk during the wait.
    refuse_replaced(&map, node)?;
    let (gone, left) = (is_gone(&map), holds(&map, node));
    output.confirm(
        || {
            if gone {
                return format!("{node} holds nothing any more: its process can be stopped");
            }
            format!("{node} is being emptied, {left} replicas are left; `kontiki node list` shows when it is gone")
        },
        || json!({ "node": node.0, "state": if gone { "gone" } else { "leaving" }, "replicas": left }),
    )
}

/// Removes a node from the cluster permanently. A node that was replaced by a new member at its address is accepted with a
/// warning, because removal revokes the old node's credentials.
pub async fn remove(client: &Client, output: Output, node: NodeId, force: bool) -> Result<(), Stop> {
    client.remove_node(node, force).await?;
    if let Some(found) = replacement(&client.map(), node) {
        say(&format!("kontiki: warning: {found}, which remains a member"));
    }
    output.confirm(
        || format!("{node} is removed; its replicas are rebuilt on other nodes, once there are enough"),
        || json!({ "node": node.0, "state": "lost" }),
    )
}

//! `node`: lists, decommissions, removes and readmits nodes, and checks whether they can be
//! stopped.

mod can_stop;

use std::time::Duration;

use kontiki::admin::{NodeInfo, NodeState, PartitionMap};
use kontiki::{Error, ErrorKind, NodeId};
use kontiki_client::Client;
use serde_json::json;
use tokio::time::sleep;

use self::can_stop::can_stop;
use crate::args::node::NodeCommand;
use crate::failure::Failure;
use crate::log::note;
use crate::output::{self, Output, Stop};
use crate::values::NodeName;

const POLL_EVERY: Duration = Duration::from_millis(200);
/// The timeout of a call that only adds a note to a result.
pub const NOTE_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn run(client: &Client, output: Output, command: NodeCommand) -> Result<(), Stop> {
    match command {
        NodeCommand::List => list(client, output).await,
        NodeCommand::CanStop { nodes, wait } => can_stop(client, output, &nodes, wait).await,
        NodeCommand::Decommission { node, wait } => decommission(client, output, &node, wait).await,
        NodeCommand::Remove { node, force } => remove(client, output, &node, force).await,
        NodeCommand::Readmit { node } => readmit(client, output, &node).await,
    }
}

/// Returns the id of a node that the user has named. An address refers to the current member at
/// that address or, if there is none, to the newest former member with that address.
pub(super) fn id_of(map: &PartitionMap, node: &NodeName) -> Result<NodeId, Failure> {
    match node {
        NodeName::Id(id) => Ok(*id),
        NodeName::Address(address) => map.node_at(address).map(|info| info.id).ok_or_else(|| {
            let members: Vec<_> = map
                .nodes
                .iter()
                .filter(|info| info.state.is_member())
                .map(|info| info.addr.as_str())
                .collect();
            Failure::usage(format!(
                "no node has the address {address}; the members are at {}",
                members.join(", ")
            ))
        }),
    }
}

fn holds(map: &PartitionMap, node: NodeId) -> usize {
    map.partitions.iter().filter(|descriptor| descriptor.replica_on(node).is_some()).count()
}

/// If `node` is no longer a member and another member now has its address, returns a message that
/// names that member.
///
/// A server whose disk was replaced keeps its `--node-id` setting but rejoins under a new id. An
/// operator who gives the old id therefore probably means the running server.
fn replacement(map: &PartitionMap, node: NodeId) -> Option<String> {
    let old = map.node(node).filter(|info| !info.state.is_member())?;
    let new = map.nodes.iter().find(|info| info.state.is_member() && info.addr == old.addr)?;
    Some(format!(
        "{node} is {}, and the server at its address {} is now {}",
        old.state, old.addr, new.id
    ))
}

/// Fails if `node` has been replaced by a new member at the same address. Otherwise a result about
/// the old id could be mistaken for permission to stop the running server.
fn refuse_replaced(map: &PartitionMap, node: NodeId) -> Result<(), Failure> {
    replacement(map, node).map_or(Ok(()), |found| {
        Err(Failure::usage(format!("{found}; give that id if you mean this server")))
    })
}

/// Lists the nodes in the partition map. This works even if only the connected node responds. Also
/// mentions the readmitted addresses at which no node has joined yet.
async fn list(client: &Client, output: Output) -> Result<(), Stop> {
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
    output.print(
        output::table(&["NODE", "ADDRESS", "STATE", "ZONE", "REPLICAS", "STORE"], rows),
        json!({ "nodes": nodes.collect::<Vec<_>>() }),
    )?;

    if map.nodes.iter().any(|node| !node.state.is_member()) {
        for address in
            client.with_timeout(NOTE_TIMEOUT).readmitted_addresses().await.unwrap_or_default()
        {
            note(&format!("{address} is readmitted, and no node has joined there yet"));
        }
    }
    Ok(())
}

/// Starts moving all replicas off a node. With `wait`, returns only when the node holds none.
async fn decommission(
    client: &Client,
    output: Output,
    node: &NodeName,
    wait: bool,
) -> Result<(), Stop> {
    let map = client.refresh_map().await?;
    let node = id_of(&map, node)?;
    refuse_replaced(&map, node)?;

    let is_gone =
        |map: &PartitionMap| map.node(node).is_some_and(|info| info.state == NodeState::Gone);
    if !is_gone(&map) {
        client.decommission(node).await?;
    }

    let mut map = client.refresh_map().await?;
    while wait && !is_gone(&map) {
        if map.node(node).is_some_and(|info| info.state == NodeState::Lost) {
            let message = format!(
                "{node} was removed before it was empty; its replicas are rebuilt on other nodes"
            );
            return Err(Error::new(ErrorKind::Unavailable, message).into());
        }
        sleep(POLL_EVERY).await;
        // Keep waiting through transient errors.
        map = client.refresh_map().await.unwrap_or(map);
    }

    // Check again, because the node may have rejoined under a new id with a new disk during the
    // wait.
    refuse_replaced(&map, node)?;
    let gone = is_gone(&map);
    let left = holds(&map, node);
    let human = if gone {
        format!("{node} holds nothing any more: its process can be stopped")
    } else {
        format!(
            "{node} is being emptied, {left} replicas are left; `kontiki node list` shows when it \
             is gone"
        )
    };
    let state = if gone { "gone" } else { "leaving" };
    output.confirm(human, json!({ "node": node.0, "state": state, "replicas": left }))
}

/// Removes a node from the cluster permanently. A node that was replaced by a new member at its
/// address is accepted with a warning, because removal revokes the old node's credentials.
async fn remove(client: &Client, output: Output, node: &NodeName, force: bool) -> Result<(), Stop> {
    let node = id_of(&client.map(), node)?;
    client.remove_node(node, force).await?;
    if let Some(found) = replacement(&client.map(), node) {
        note(&format!("warning: {found}, which remains a member"));
    }
    output.confirm(
        format!(
            "{node} is removed; its replicas are rebuilt on other nodes, once there are enough"
        ),
        json!({ "node": node.0, "state": "lost" }),
    )
}

/// Lets a former member return as a new node.
async fn readmit(client: &Client, output: Output, node: &NodeName) -> Result<(), Stop> {
    let map = client.refresh_map().await?;
    let named = id_of(&map, node)?;
    let unknown =
        || Failure::usage(format!("there is no node {named}; `kontiki node list` shows the nodes"));
    let address = &map.node(named).ok_or_else(unknown)?.addr;
    client.readmit(address).await?;
    if let Some(member) = map.node_at(address).filter(|there| there.state == NodeState::Active) {
        return output.confirm(
            format!("the server at {address} has returned already, as {}", member.id),
            json!({ "address": address, "node": member.id.0, "state": "active" }),
        );
    }
    if client
        .rpc()
        .revoked_node_keys()
        .await
        .is_ok_and(|revoked| revoked.values().any(|owner| *owner == named))
    {
        note(&format!(
            "warning: the certificate key of {named} stays revoked; give the server a \
             certificate with a new key"
        ));
    }
    output.confirm(
        format!(
            "{address} is readmitted: the server there sets its old data aside and joins as a \
             new node, once it runs"
        ),
        json!({ "address": address, "node": named.0, "state": "readmitted" }),
    )
}

//! Compares the nodes of a local cluster with the members that the cluster itself lists, and
//! changes the latter.
//!
//! A node is known by its address, because it gets a new id when it returns, or loses its
//! directory. Users may also change the members with `kontiki node`, so a node can have left
//! without being retired.

use std::time::Duration;

use kontiki::admin::{NodeInfo, PartitionMap};
use kontiki::{ErrorKind, NodeId};
use kontiki_client::{Client, ClientOptions};
use tokio::time::sleep;

use super::control::{self, NodeState};
use super::layout::Layout;
use super::options::Options;
use crate::failure::Failure;
use crate::log::say;
use crate::settings::Credentials;

/// The timeout of a question that is repeated.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const ASK_EVERY: Duration = Duration::from_secs(1);
/// The timeout of a call that is made once. It covers an election.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const PROGRESS_EVERY: Duration = Duration::from_millis(200);

/// Connects to the cluster, with the credentials of its nodes if they have any.
pub async fn connect(layout: &Layout, timeout: Duration) -> Result<Client, Failure> {
    let mut options = ClientOptions { timeout, ..ClientOptions::default() };
    let first = layout.all().first().copied().unwrap_or(1);
    if let Some(Credentials { secret, certificates, node_names, .. }) =
        Options::load(layout)?.of(first).credentials()?
    {
        options = ClientOptions { secret, certificates, node_names, ..options };
    }
    Ok(Client::connect_with(layout.endpoints(), options).await?)
}

fn listed<'a>(map: &'a PartitionMap, layout: &Layout, node: u8) -> Option<&'a NodeInfo> {
    map.node_at(&layout.grpc(node).to_string())
}

/// Returns whether the map lists a node as decommissioned or removed.
pub fn has_left(map: &PartitionMap, layout: &Layout, node: u8) -> bool {
    listed(map, layout, node).is_some_and(|info| !info.state.is_member())
}

/// Returns a node's id, if the cluster answers.
pub async fn id_of(layout: &Layout, node: u8) -> Option<NodeId> {
    let map = connect(layout, CALL_TIMEOUT).await.ok()?.refresh_map().await.ok()?;
    listed(&map, layout, node).map(|info| info.id)
}

/// Returns whether a node has left and is not readmitted, so that it would never serve.
async fn is_excluded(layout: &Layout, node: u8) -> Result<bool, Failure> {
    let client = connect(layout, ASK_TIMEOUT).await?;
    // A join ends the readmission, so the map must be read second.
    let is_readmitted =
        client.readmitted_addresses().await?.contains(&layout.grpc(node).to_string());
    Ok(!is_readmitted && has_left(&*client.refresh_map().await?, layout, node))
}

/// Waits until the cluster says that a node has left and is not readmitted.
pub async fn await_exclusion(layout: &Layout, node: u8) {
    loop {
        sleep(ASK_EVERY).await;
        if is_excluded(layout, node).await.unwrap_or(false) {
            return;
        }
    }
}

/// Lets a node that has left the cluster join it again.
pub async fn readmit(layout: &Layout, node: u8) -> Result<(), Failure> {
    let state = control::state(layout).await?;
    if !state.nodes.iter().any(NodeState::takes_part) {
        return Err(Failure::refused(format!(
            "node {node} has left the cluster, and can return only after `up`"
        )));
    }
    connect(layout, CALL_TIMEOUT).await?.readmit(&layout.grpc(node).to_string()).await?;

    say(&format!("node {node} had left the cluster, and returns as a new member"));
    layout.set_retired(node, false)
}

/// Moves all replicas off a node, and reports the progress.
pub async fn decommission(layout: &Layout, node: u8, timeout: Duration) -> Result<(), Failure> {
    let client = connect(layout, timeout).await?;
    let mut map = client.refresh_map().await?;
    let Some(id) =
        listed(&map, layout, node).filter(|info| info.state.is_member()).map(|info| info.id)
    else {
        return Ok(());
    };

    client.decommission(id).await.map_err(|error| match error.kind() {
        ErrorKind::Invalid => {
            Failure::refused(format!("{} (`add` starts another node)", error.message()))
        }
        _ => error.into(),
    })?;

    let mut reported = 0;
    while map.node(id).is_some_and(|info| info.state.is_member()) {
        let replicas =
            map.partitions.iter().filter(|descriptor| descriptor.replica_on(id).is_some()).count();
        if replicas != reported && replicas > 0 {
            say(&format!("replicas left on node {node}: {replicas}"));
            reported = replicas;
        }
        sleep(PROGRESS_EVERY).await;

        // An election is waited out, but not a cluster that was stopped.
        control::state(layout).await?;
        map = client.refresh_map().await.unwrap_or(map);
    }
    Ok(())
}

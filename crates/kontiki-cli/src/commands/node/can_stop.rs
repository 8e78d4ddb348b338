//! `node can-stop`: checks whether every partition would keep a quorum of caught-up replicas if the
//! given nodes stopped.

use kontiki::{ErrorKind, NodeId};
use kontiki_client::Client;
use serde_json::json;

use super::id_of;
use crate::failure::{Exit, Failure};
use crate::log::note;
use crate::output::{Output, Stop};
use crate::values::NodeName;

/// Exits with 0 if the nodes can be stopped together, and with 1 if not. With `wait`, repeats the
/// check until they can be stopped.
pub async fn can_stop(
    client: &Client,
    output: Output,
    named: &[NodeName],
    wait: bool,
) -> Result<(), Stop> {
    let map = client.refresh_map().await?;
    let nodes = &named.iter().map(|node| id_of(&map, node)).collect::<Result<Vec<_>, _>>()?;
    let names = nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" and ");
    let mut last_said = None;
    while let Some(obstacle) = check(client, nodes).await? {
        let message = format!("{names} cannot be stopped now: {obstacle}");
        if !wait {
            return Err(Failure { exit: Exit::NotFound, kind: "condition_failed", message }.into());
        }
        if last_said.as_ref() != Some(&message) {
            note(&format!("{message}; waiting"));
        }
        last_said = Some(message);
    }
    let ids: Vec<_> = nodes.iter().map(|node| node.0).collect();
    output.print(
        format!("{names} can be stopped: every partition keeps a majority that has caught up"),
        json!({ "nodes": ids, "can_stop": true }),
    )
}

/// Returns the reason why the nodes cannot be stopped, if there is one.
async fn check(client: &Client, stopping: &[NodeId]) -> Result<Option<String>, Failure> {
    match client.can_stop(stopping).await {
        Ok(check) => Ok(check.obstacle().map(str::to_owned)),
        Err(error) if error.kind() == ErrorKind::Invalid => {
            Err(Failure::usage(error.message().to_owned()))
        }
        Err(error) => Err(error.into()),
    }
}

//! `lease`: lists, shows and revokes leases.

use kontiki::{Client, LeaseId, LeaseStatus};
use serde_json::{Value, json};

use crate::args::coordination::LeaseCommand;
use crate::failure::Failure;
use crate::output::{self, Output, Stop};
use crate::values::counted;

pub async fn run(client: &Client, output: Output, command: LeaseCommand) -> Result<(), Stop> {
    match command {
        LeaseCommand::List => {
            let leases = client.leases().await?;
            let objects: Value = leases.iter().map(|lease| object(output, lease)).collect();
            let human =
                if leases.is_empty() { "there is no lease" } else { &table(output, &leases) };
            output.print(human, json!({ "leases": objects }))
        }
        LeaseCommand::Show { id } => show(output, &status(client, id).await?),
        LeaseCommand::End { id } => {
            let lease = status(client, id).await?;
            if !client.end_lease(id, lease.at.clone()).await? {
                return Err(missing(id).into());
            }
            let at = output.key(&lease.at);
            let keys = counted(lease.key_count, "key");
            output.confirm(
                format!("revoked the lease {id} at `{at}`, with {keys}"),
                object(output, &lease),
            )
        }
    }
}

fn missing(id: LeaseId) -> Failure {
    Failure::not_found(format!(
        "the lease {id} does not exist, or you may not read its home key; see `kontiki lease list`"
    ))
}

async fn status(client: &Client, id: LeaseId) -> Result<LeaseStatus, Failure> {
    client.lease_status(id).await?.ok_or_else(|| missing(id))
}

fn show(output: Output, lease: &LeaseStatus) -> Result<(), Stop> {
    let mut lines = vec![table(output, std::slice::from_ref(lease))];
    lines.extend(lease.keys.first().map(|_| "\nKEY".to_owned()));
    lines.extend(lease.keys.iter().map(|key| output.key(key)));
    let more = lease.key_count.saturating_sub(lease.keys.len() as u64);
    lines.extend((more > 0).then(|| format!("and {more} more")));

    let mut object = object(output, lease);
    object["keys"] =
        lease.keys.iter().map(|key| output.with_field(json!({}), "key", key)).collect();
    output.print(lines.join("\n"), object)
}

fn table(output: Output, leases: &[LeaseStatus]) -> String {
    let seconds = |ms: u64| format!("{:.1} s", ms as f64 / 1000.0);
    let row = |lease: &LeaseStatus| {
        vec![
            lease.id.to_string(),
            output.key(&lease.at),
            seconds(lease.ttl_ms),
            seconds(lease.left_ms),
            lease.key_count.to_string(),
        ]
    };
    output::table(&["LEASE", "AT", "TTL", "LEFT", "KEYS"], leases.iter().map(row))
}

fn object(output: Output, lease: &LeaseStatus) -> Value {
    let object = json!({
        "id": lease.id.to_string(),
        "ttl_ms": lease.ttl_ms,
        "left_ms": lease.left_ms,
        "key_count": lease.key_count,
    });
    output.with_field(object, "at", &lease.at)
}

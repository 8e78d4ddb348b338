//! `txn list`: shows the transactions in progress.

use std::cmp::Reverse;

use kontiki::Client;
use kontiki::admin::TxnStatus;
use serde_json::{Value, json};

use super::cluster::gathered;
use crate::log::note;
use crate::output::{self, Output, Stop};

fn state(txn: &TxnStatus) -> &'static str {
    if txn.committed.is_some() { "committed" } else { "prepared" }
}

/// Prints one row for each transaction and partition.
pub async fn list(client: &Client, output: Output) -> Result<(), Stop> {
    let mut all = gathered(client.transactions().await?, |node, error| {
        note(&format!("the partitions that {node} leads are missing: {error}"));
    })?;
    all.sort_by_key(|txn| Reverse(txn.age_ms));
    let map = client.map();
    let decider = |txn: &TxnStatus| {
        map.lookup(&kontiki::admin::key::internal(txn.namespace, &txn.anchor)).map(|home| home.id)
    };
    let rows = all.iter().map(|txn| {
        let age = format!("{:.1} s", txn.age_ms as f64 / 1000.0);
        let decider = decider(txn).map_or_default(|id| id.to_string());
        vec![
            txn.id.clone(),
            txn.partition.to_string(),
            state(txn).to_owned(),
            txn.locks.to_string(),
            age,
            decider,
            output.key(&txn.anchor),
        ]
    });

    let objects = all.iter().map(|txn| {
        let object = json!({
            "id": txn.id,
            "partition": txn.partition.0,
            "namespace_id": txn.namespace.0,
            "state": state(txn),
            "locks": txn.locks,
            "age_ms": txn.age_ms,
            "decided_by": decider(txn).map(|id| id.0),
            "version": txn.committed.map(output::version),
        });
        output.with_field(object, "anchor", &txn.anchor)
    });

    let header = ["TRANSACTION", "PARTITION", "STATE", "LOCKS", "AGE", "DECIDED BY", "ANCHOR"];
    let human =
        if all.is_empty() { "no transaction is under way" } else { &output::table(&header, rows) };
    output.print(human, json!({ "transactions": objects.collect::<Value>() }))
}

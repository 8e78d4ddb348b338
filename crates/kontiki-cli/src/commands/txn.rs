//! `txn list`: shows the transactions in progress.

use std::cmp::Reverse;

use kontiki::admin::TxnStatus;
use kontiki::{Client, ErrorKind};
use serde_json::{Value, json};

use crate::log::say;
use crate::output::{self, Output, Stop};

fn state(txn: &TxnStatus) -> &'static str {
    if txn.committed.is_some() { "committed" } else { "prepared" }
}

/// Prints one row for each transaction and partition.
pub async fn list(client: &Client, output: Output) -> Result<(), Stop> {
    let answers = client.transactions().await?;
    let has_answer = answers.iter().any(|(_, answer)| answer.is_ok());
    let mut all = Vec::new();
    for (node, answer) in answers {
        match answer {
            Ok(listed) => all.extend(listed),
            Err(error) if !has_answer || error.kind() == ErrorKind::Denied => {
                return Err(error.into());
            }
            Err(error) => {
                say(&format!("kontiki: the partitions that {node} leads are missing: {error}"))
            }
        }
    }

    all.sort_by_key(|txn| Reverse(txn.age_ms));
    let map = client.map();
    let decider = |txn: &TxnStatus| {
        map.lookup(&kontiki::admin::key::internal(txn.namespace, &txn.anchor)).map(|home| home.id)
    };
    let rows = all.iter().map(|txn| {
        let age = format!("{:.1} s", txn.age_ms as f64 / 1000.0);
        let decider = decider(txn).map(|id| id.to_string()).unwrap_or_default();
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
        let mut object = json!({
            "id": txn.id,
            "partition": txn.partition.0,
            "namespace_id": txn.namespace.0,
            "state": state(txn),
            "locks": txn.locks,
            "age_ms": txn.age_ms,
            "decided_by": decider(txn).map(|id| id.0),
            "version": txn.committed.map(output::version),
        });

        if let Some(fields) = object.as_object_mut() {
            output.encoding.add_field(fields, "anchor", &txn.anchor);
        }
        object
    });

    let header = ["TRANSACTION", "PARTITION", "STATE", "LOCKS", "AGE", "DECIDED BY", "ANCHOR"];
    output.print(
        || {
            if all.is_empty() {
                "no transaction is under way".to_owned()
            } else {
                output::table(Some(&header), rows)
            }
        },
        || json!({ "transactions": objects.collect::<Value>() }),
    )
}

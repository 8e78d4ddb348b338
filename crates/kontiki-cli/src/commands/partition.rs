//! `partition`: splits and merges partitions, and shows or changes the settings for automatic
//! splits and merges.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kontiki::admin::{Descriptor, PartitionSettings, Reshaped, SettingsChange, SplitLimit};
use kontiki::{Error, ErrorKind};
use kontiki_client::Client;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::cluster::{self, Statuses, leader_of, show_key, show_range, with_descriptor};
use crate::args::partition::PartitionTask;
use crate::failure::Failure;
use crate::output::{self, Output, Stop};
use crate::values::show_bytes;

/// How long `split` waits for the new partitions to elect leaders, so that it can print the
/// leaders.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(1);
/// The polling interval while waiting for the new partitions' leaders.
const POLL_EVERY: Duration = Duration::from_millis(10);

pub async fn run(client: &Client, output: Output, task: PartitionTask) -> Result<(), Stop> {
    match task {
        PartitionTask::List => cluster::partitions(client, output).await,
        PartitionTask::Split(keys) => split(client, output, keys).await,
        PartitionTask::Merge(key) => merge(client, output, key).await,
        PartitionTask::Settings(change) => settings(client, output, change).await,
    }
}

async fn split(client: &Client, output: Output, keys: Vec<Bytes>) -> Result<(), Stop> {
    let encoding = output.encoding;
    let mut done: Vec<(&Bytes, Reshaped)> = Vec::new();
    for key in &keys {
        let reshaped = client.split_at(key.clone()).await.map_err(|error| {
            let failure = unfinished(error, "run the same command again");
            let key = show_key(key, encoding);
            let count = done.len();
            let all = keys.len();
            if all == 1 {
                failure
            } else {
                failure.with_advice(format!("stopped at {key}, after {count} of {all} splits"))
            }
        })?;
        done.push((key, reshaped));
    }

    // A later split may have narrowed a partition that an earlier split created. Both descriptors
    // then have the same start key, and the `BTreeMap` below keeps the later descriptor.
    let touched = done.iter().flat_map(|(_, reshaped)| &reshaped.partitions);
    let touched: BTreeMap<&Bytes, &Descriptor> =
        touched.map(|descriptor| (&descriptor.range.start, descriptor)).collect();
    let statuses = await_leaders(client, touched.values().copied()).await;
    let names = cluster::namespace_names(client).await;
    let old = done.iter().filter(|(_, reshaped)| !reshaped.changed).map(|(key, _)| {
        let right = touched.get(&kontiki::admin::key::internal(client.namespace_id(), key));
        let right = right.map_or_else(|| "a partition".to_owned(), |right| right.id.to_string());
        format!("{right} begins at {} already; nothing to do", show_key(key, encoding))
    });

    let rows = touched.values().map(|descriptor| {
        let leader = output::or_dash(leader_of(descriptor, &statuses));
        vec![descriptor.id.to_string(), show_range(descriptor, &names, encoding), leader]
    });
    let is_changed = done.iter().any(|(_, reshaped)| reshaped.changed);
    let table = is_changed.then(|| output::table(&["PARTITION", "KEYS", "LEADER"], rows));

    let split_keys: Value =
        done.iter().map(|(key, reshaped)| boundary_json(key, reshaped, output)).collect();
    let partitions = touched.values().map(|descriptor| {
        let leader = leader_of(descriptor, &statuses).map(|node| node.0);
        with_descriptor(json!({ "leader": leader }), descriptor, encoding)
    });
    output.confirm(
        old.chain(table).collect::<Vec<_>>().join("\n"),
        json!({ "cuts": split_keys, "partitions": partitions.collect::<Value>() }),
    )
}

/// Returns the nodes' statuses once the new partitions have leaders, or after `LEADERS_TIMEOUT`.
/// The splits have succeeded either way.
async fn await_leaders<'a>(
    client: &Client,
    partitions: impl Iterator<Item = &'a Descriptor> + Clone,
) -> Statuses {
    let client = client.with_timeout(LEADERS_TIMEOUT);
    let until = Instant::now() + LEADERS_TIMEOUT;
    loop {
        let statuses = client.status().await.unwrap_or_default();
        if Instant::now() >= until
            || partitions.clone().all(|descriptor| leader_of(descriptor, &statuses).is_some())
        {
            return statuses;
        }
        sleep(POLL_EVERY).await;
    }
}

async fn merge(client: &Client, output: Output, key: Bytes) -> Result<(), Stop> {
    let encoding = output.encoding;
    let again =
        "run the same command again, with a longer --timeout if replicas have to move first";
    let reshaped = client.merge_at(key.clone()).await.map_err(|error| unfinished(error, again))?;
    let human = match (reshaped.partitions.first(), reshaped.gone) {
        (Some(left), Some(gone)) => {
            let keys = show_range(left, &cluster::namespace_names(client).await, encoding);
            format!("{} holds {keys} now; {gone} is gone", left.id)
        }
        _ => format!("no partition begins at {}; nothing to do", show_key(&key, encoding)),
    };

    let mut object = boundary_json(&key, &reshaped, output);
    object["gone"] = reshaped.gone.map(|gone| gone.0).into();
    object["partitions"] =
        reshaped.partitions.iter().map(|one| with_descriptor(json!({}), one, encoding)).collect();
    output.confirm(human, object)
}

/// Appends the retry advice `again` to errors that may be transient. Retrying is safe, because
/// splits and merges are idempotent.
fn unfinished(error: Error, again: &str) -> Failure {
    // This test is narrower than `Error::is_transient`, because the advice to retry suits only a
    // change that did not finish in time.
    let is_unfinished = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Ambiguous);
    if is_unfinished { Failure::from(error).with_advice(again) } else { error.into() }
}

fn boundary_json(key: &[u8], reshaped: &Reshaped, output: Output) -> Value {
    output.with_field(json!({ "changed": reshaped.changed }), "at", key)
}

async fn settings(client: &Client, output: Output, change: SettingsChange) -> Result<(), Stop> {
    if change == SettingsChange::default() {
        let settings = client.partition_settings().await?;
        return output.print(settings_table(settings), settings_json(settings));
    }
    let settings = client.change_partition_settings(change).await?;
    output.confirm(settings_table(settings), settings_json(settings))
}

fn show_limit(limit: SplitLimit, figure: impl Fn(u64) -> String) -> String {
    match limit {
        SplitLimit::Auto => "auto".to_owned(),
        SplitLimit::Off => "off".to_owned(),
        SplitLimit::At(at) => figure(at),
    }
}

fn settings_table(settings: PartitionSettings) -> String {
    let rows = [
        ("split-size", show_limit(settings.split_size, show_bytes)),
        ("split-load", show_limit(settings.split_load, |ms| format!("{ms} ms/s"))),
        ("merge", if settings.merge { "on" } else { "off" }.to_owned()),
    ];
    output::table(&["SETTING", "VALUE"], rows.map(|(name, value)| vec![name.to_owned(), value]))
}

fn settings_json(settings: PartitionSettings) -> Value {
    let limit = |limit| match limit {
        SplitLimit::At(figure) => Value::from(figure),
        word => show_limit(word, |_| String::new()).into(),
    };
    json!({
        "split_size_bytes": limit(settings.split_size),
        "split_load_ms": limit(settings.split_load),
        "merge": settings.merge,
    })
}

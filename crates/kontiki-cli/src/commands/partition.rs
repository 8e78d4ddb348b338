//! `partition`: splits and merges partitions, and shows or changes the settings for automatic
//! splits and merges.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kontiki::admin::{Descriptor, PartitionSettings, Reshaped, SettingsChange, SplitLimit};
use kontiki::{Error, ErrorKind};
use kontiki_client::Client;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use super::cluster::{self, Statuses, descriptor_json, leader_of, show_key, show_range};
use crate::args::partition::PartitionTask;
use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::output::{self, Output, Stop};
use crate::values::show_bytes;

/// How long `split` waits for the new partitions to elect leaders, so that it can print the
/// leaders.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(1);
/// The polling interval while waiting for the new partitions' leaders.
const POLL_EVERY: Duration = Duration::from_millis(10);

/// Runs a `partition` subcommand.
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
    let human = || {
        let old = done.iter().filter(|(_, reshaped)| !reshaped.changed).map(|(key, _)| {
            let right = touched.values().find(|descriptor| {
                descriptor.range.start == kontiki::admin::key::internal(client.namespace_id(), key)
            });
            let right = right
                .map_or_else(|| "a partition".to_owned(), |descriptor| descriptor.id.to_string());
            format!("{right} begins at {} already; nothing to do", show_key(key, encoding))
        });

        let rows = touched.values().map(|descriptor| {
            let leader = leader_of(descriptor, &statuses)
                .map_or_else(|| "-".to_owned(), |node| node.to_string());
            vec![descriptor.id.to_string(), show_range(descriptor, encoding), leader]
        });

        let is_changed = done.iter().any(|(_, reshaped)| reshaped.changed);
        let table = is_changed.then(|| output::table(Some(&["PARTITION", "KEYS", "LEADER"]), rows));
        old.chain(table).collect::<Vec<_>>().join("\n")
    };

    output.confirm(human, || {
        let split_keys: Vec<_> =
            done.iter().map(|(key, reshaped)| boundary_json(key, reshaped, encoding)).collect();
        let partitions = touched.values().map(|descriptor| {
            let mut object = descriptor_json(descriptor, encoding);
            object.insert(
                "leader".to_owned(),
                leader_of(descriptor, &statuses).map(|node| node.0).into(),
            );
            object
        });
        json!({ "cuts": split_keys, "partitions": partitions.collect::<Vec<_>>() })
    })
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
    output.confirm(
        || match (reshaped.partitions.first(), reshaped.gone) {
            (Some(left), Some(gone)) => {
                format!("{} holds {} now; {gone} is gone", left.id, show_range(left, encoding))
            }
            _ => format!("no partition begins at {}; nothing to do", show_key(&key, encoding)),
        },
        || {
            let mut object = boundary_json(&key, &reshaped, encoding);
            object.insert("gone".to_owned(), reshaped.gone.map(|gone| gone.0).into());
            let partitions = reshaped
                .partitions
                .iter()
                .map(|descriptor| Value::Object(descriptor_json(descriptor, encoding)));
            object.insert("partitions".to_owned(), partitions.collect());
            Value::Object(object)
        },
    )
}

/// Appends the retry advice `again` to errors that may be transient. Retrying is safe, because
/// splits and merges are idempotent.
fn unfinished(error: Error, again: &str) -> Failure {
    // This test is narrower than `Error::is_transient`, because the advice to retry suits only a
    // change that did not finish in time.
    let is_unfinished = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Ambiguous);
    if is_unfinished { Failure::from(error).with_advice(again) } else { error.into() }
}

fn boundary_json(key: &[u8], reshaped: &Reshaped, encoding: Encoding) -> Map<String, Value> {
    let mut object = Map::new();
    encoding.add_field(&mut object, "at", key);
    object.insert("changed".to_owned(), reshaped.changed.into());
    object
}

async fn settings(client: &Client, output: Output, change: SettingsChange) -> Result<(), Stop> {
    if change == SettingsChange::default() {
        let settings = client.partition_settings().await?;
        return output.print(|| settings_table(settings), || settings_json(settings));
    }
    let settings = client.change_partition_settings(change).await?;
    output.confirm(|| settings_table(settings), || settings_json(settings))
}

fn show_limit(limit: SplitLimit, figure: impl Fn(u64) -> String) -> String {
    match limit {
        SplitLimit::Auto => "auto".to_owned(),
        SplitLimit::Off => "off".to_owned(),
        SplitLimit::At(at) => figure(at),
    }
}

fn show_switch(is_on: bool) -> &'static str {
    if is_on { "on" } else { "off" }
}

fn settings_table(settings: PartitionSettings) -> String {
    let rows = [
        ("split-size", show_limit(settings.split_size, show_bytes)),
        ("split-load", show_limit(settings.split_load, |ms| format!("{ms} ms/s"))),
        ("merge", show_switch(settings.merge).to_owned()),
    ];
    output::table(
        Some(&["SETTING", "VALUE"]),
        rows.map(|(name, value)| vec![name.to_owned(), value]),
    )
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

//! `backup` writes a snapshot of all partitions at one version while they keep serving.
//! `backup verify` checks a backup, and `backup list` shows those in a location.

use indicatif::ProgressBar;
use kontiki::Client;
use kontiki::access::relative_time;
use kontiki_backup::{Backup, Compared, Copied, Listed, Location, Restore, Summary};
use kontiki_client::rpc::health::Health;
use serde_json::{Value, json};

use super::import::bar;
use crate::args::BackupTo;
use crate::log::note;
use crate::output::{self, Output, Stop};
use crate::signals::Signals;
use crate::values::{show_bytes, show_rows, show_time, timestamp};

/// Returns a callback that shows progress in a bar.
pub fn shown_in(bar: &ProgressBar) -> impl Fn(Copied) + Send + Sync + use<> {
    let bar = bar.clone();
    move |copied: Copied| {
        bar.set_position(copied.bytes);
        bar.set_message(show_rows(copied.rows));
    }
}

/// Makes a backup of one namespace or of all.
pub async fn run(
    client: &Client,
    only: Option<&str>,
    output: Output,
    asked: BackupTo,
) -> Result<(), Stop> {
    let bar = bar(None);
    let mut backup = Backup::new(client, asked.to).on_note(note).on_progress(shown_in(&bar));
    backup = only.into_iter().fold(backup, Backup::namespace);
    backup = asked.base.into_iter().fold(backup, Backup::base);
    backup = asked.part_bytes.into_iter().fold(backup, Backup::part_bytes);
    if !asked.checks_chain {
        backup = backup.skip_chain_check();
    }
    let signalled = async {
        Signals::listen_with_deadline().next().await;
    };
    let made = backup.cancel_on(signalled).run().await;
    bar.finish_and_clear();
    let made = made?;
    output.confirm(format!("made: {made}"), described(&made))
}

/// Reads and checks every byte of a backup and of the earlier backups in its chain.
pub async fn verify(output: Output, backup: Restore) -> Result<(), Stop> {
    verified(output, &backup.on_note(note).verify().await?, "", json!({}))
}

/// Like `verify`, but also compares the rows with the cluster's.
pub async fn compare(client: &Client, output: Output, backup: Restore) -> Result<(), Stop> {
    let Compared { chain, rows, skipped, .. } = backup.on_note(note).compare(client).await?;
    let mut verdict = format!(", and equals the cluster at its version in {}", show_rows(rows));
    if skipped > 0 {
        verdict += &format!("; the cluster has deleted or compacted {skipped} more");
    }
    verified(output, &chain, &verdict, json!({ "compared": rows, "skipped": skipped }))
}

fn verified(
    output: Output,
    chain: &[Summary],
    verdict: &str,
    mut object: Value,
) -> Result<(), Stop> {
    object["ok"] = json!(true);
    object["backups"] = chain.iter().map(described).collect();
    let rows = chain.iter().map(|backup| {
        vec![
            backup.location.to_string(),
            kind(backup).to_owned(),
            backup.version.to_string(),
            backup.rows.to_string(),
            backup.removed.to_string(),
            show_bytes(backup.bytes),
        ]
    });
    let header = ["BACKUP", "KIND", "VERSION", "ROWS", "REMOVED", "BYTES"];
    let newest = chain.last().map_or_default(|backup| backup.location.to_string());
    output.print(output::table(&header, rows) + &format!("\n{newest} is whole{verdict}"), object)
}

pub async fn list(output: Output, location: Location) -> Result<(), Stop> {
    let listed = kontiki_backup::list(&location).await?;
    let has_histories =
        listed.iter().any(|one| one.history.is_some() && one.history != listed[0].history);
    let row = |Listed { location, summary, problem, history, .. }: &Listed| {
        let cell = |of: &dyn Fn(&Summary) -> Option<String>| {
            summary.as_ref().and_then(of).unwrap_or_else(|| "-".to_owned())
        };
        let mut cells = vec![
            location.to_string(),
            cell(&|backup| Some(kind(backup).to_owned())),
            cell(&time),
            cell(&|backup| Some(backup.rows.to_string())),
            cell(&|backup| Some(backup.removed.to_string())),
            cell(&|backup| Some(show_bytes(backup.bytes))),
            cell(&|backup| Some(backup.cluster.to_string())),
        ];

        cells.extend(has_histories.then(|| cell(&|_| history.clone())));
        cells.push(problem.clone().unwrap_or_else(|| "whole".to_owned()));
        cells
    };

    let object = |Listed { location, summary, problem, history, is_proven, .. }: &Listed| {
        let mut object = summary
            .as_ref()
            .map_or_else(|| json!({ "directory": location.to_string() }), described);
        object["time"] = json!(summary.as_ref().and_then(time));
        object["whole"] = json!(problem.is_none());
        object["problem"] = json!(problem);
        object["history"] = json!(history);
        object["proven"] = json!(is_proven);
        object
    };

    let mut header =
        vec!["BACKUP", "KIND", "TIME", "ROWS", "REMOVED", "BYTES", "CLUSTER", "HISTORY", "STATE"];
    header.retain(|title| has_histories || *title != "HISTORY");
    output.print(
        if listed.is_empty() {
            format!("{location} holds no backups")
        } else {
            output::table(&header, listed.iter().map(row))
        },
        json!({ "backups": listed.iter().map(object).collect::<Vec<_>>() }),
    )
}

/// Describes the scheduled backups for `status`, as a line and as JSON. Returns `None` if no node
/// has a schedule.
pub fn status(health: &Health) -> Option<(String, Value)> {
    let nodes =
        || health.nodes.iter().flat_map(|node| &node.own).filter(|own| own.backup_interval_ms > 0);
    let newest = nodes().max_by_key(|own| own.backup_ms)?;
    let times = [newest.backup_ms, nodes().map(|own| own.backup_proven_ms).max()?]
        .map(|ms| (ms > 0).then_some(ms));
    let [good, proven] =
        times.map(|ms| ms.map_or("none".to_owned(), |ms| relative_time(ms, newest.wall_ms)));
    let line = format!("last good backup: {good}; last proven backup: {proven}");
    let [good, proven] = times.map(|ms| ms.map(show_time));
    Some((
        line,
        json!({
            "interval_ms": newest.backup_interval_ms,
            "last_good": good,
            "last_proven": proven,
        }),
    ))
}

/// Formats the time of a backup, precisely enough for `restore --at` to choose it.
pub fn time(backup: &Summary) -> Option<String> {
    backup.time().map(|time| format!("{:.3}", timestamp(time)))
}

fn kind(backup: &Summary) -> &'static str {
    if backup.base.is_some() { "incremental" } else { "full" }
}

fn described(backup: &Summary) -> Value {
    json!({
        "directory": backup.location.to_string(),
        "cluster": backup.cluster.to_string(),
        "version": output::version(backup.version),
        "after": backup.base.map(output::version),
        "namespaces": backup.namespaces,
        "rows": backup.rows,
        "removed": backup.removed,
        "bytes": backup.bytes,
        "parts": backup.parts,
    })
}

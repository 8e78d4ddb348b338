//! `backup` writes a snapshot of all partitions at one version while they keep serving. `backup verify` checks a backup, and
//! `backup list` shows those in a location.

use indicatif::ProgressBar;
use kontiki::Client;
use kontiki_backup::{Backup, Copied, Listed, Location, Restore, Summary};
use serde_json::{Value, json};

use super::import::bar;
use crate::args::BackupTo;
use crate::log::say;
use crate::output::{self, Output, Stop};
use crate::signals::Signals;
use crate::values::{show_bytes, show_rows};

/// Prints a note from `kontiki-backup`.
pub fn note(text: &str) {
    say(&format!("kontiki: {text}"));
}

/// Returns a callback that shows progress in a bar.
pub fn shown_in(bar: &ProgressBar) -> impl Fn(Copied) + Send + Sync + use<> {
    let bar = bar.clone();
    move |copied: Copied| {
        bar.set_position(copied.bytes);
        bar.set_message(show_rows(copied.rows));
    }
}

/// Makes a backup of one namespace or of all, or completes one that was interrupted.
pub async fn run(client: &Client, only: Option<&str>, output: Output, asked: BackupTo) -> Result<(), Stop> {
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
    output.confirm(|| format!("made: {made}"), || described(&made))
}

/// Reads and checks every byte of a backup and of the earlier backups in its chain.
pub async fn verify(output: Output, backup: Restore) -> Result<(), Stop> {
    let chain = backup.on_note(note).verify().await?;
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
    let newest = chain.last().map(|backup| backup.location.to_string()).unwrap_or_default();
    output.print(
        || output::table(Some(&header), rows) + &format!("\n{newest} is whole"),
        || json!({ "ok": true, "backups": chain.iter().map(described).collect::<Vec<_>>() }),
    )
}

/// Lists the backups in a location.
pub async fn list(output: Output, location: Location) -> Result<(), Stop> {
    let listed = kontiki_backup::list(&location).await?;
    let row = |Listed { location, summary, problem, .. }: &Listed| {
        let cell = |of: &dyn Fn(&Summary) -> Option<String>| summary.as_ref().and_then(of).unwrap_or_else(|| "-".to_owned());
        vec![
            location.to_string(),
            cell(&|backup| Some(kind(backup).to_owned())),
            cell(&time),
            cell(&|backup| Some(backup.rows.to_string())),
            cell(&|backup| Some(backup.removed.to_string())),
            cell(&|backup| Some(show_bytes(backup.bytes))),
            cell(&|backup| Some(backup.cluster.to_string())),
            problem.clone().unwrap_or_else(|| "whole".to_owned()),
        ]
    };
    let object = |Listed { location, summary, problem, .. }: &Listed| {
        let mut object = summary.as_ref().map_or_else(|| json!({ "directory": location.to_string() }), described);
        object["time"] = json!(summary.as_ref().and_then(time));
        (object["whole"], object["problem"]) = (json!(problem.is_none()), json!(problem));
        object
    };
    let header = ["BACKUP", "KIND", "TIME", "ROWS", "REMOVED", "BYTES", "CLUSTER", "STATE"];
    output.print(
        || {
            if listed.is_empty() {
                format!("{location} holds no backups")
            } else {
                output::table(Some(&header), listed.iter().map(row))
            }
        },
        || json!({ "backups": listed.iter().map(object).collect::<Vec<_>>() }),
    )
}

/// Formats the time of a backup, precisely enough for `restore --at` to choose it.
pub fn time(backup: &Summary) -> Option<String> {
    backup.time().map(|time| humantime::format_rfc3339_millis(time).to_string())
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

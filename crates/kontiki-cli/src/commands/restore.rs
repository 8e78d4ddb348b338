//! `restore`: creates a new single-node cluster from a backup, or brings a namespace or a prefix
//! back into a running cluster.

use std::path::Path;

use kontiki::Client;
use kontiki_backup::{
    DirectoryRestore, NamespaceRestore, RestoredDirectory, RestoredNamespace, RestoredPrefix,
    Summary,
};
use serde_json::{Value, json};

use super::backup::{shown_in, time};
use super::import::bar;
use crate::args::{Restore, RestoreInto, RestorePrefix};
use crate::log::note;
use crate::output::{self, Output, Stop};
use crate::settings::InitialPartitioning;
use crate::signals;
use crate::text::for_shell;
use crate::values::{counted, show_rows};

/// How a new data directory takes the place of a cluster that has a member list.
const WITH_MEMBERS: &str = "with --members, add that member's usual options; once it serves, start \
                            the other members as usual, with empty directories \
                            (docs/operate/backup.md#replace-three-lost-disks)";

/// Returns the command line that starts a node in a new data directory, and a line about the other
/// members.
pub fn start_with(data: &Path, is_closed: bool) -> String {
    let credentials = if is_closed { "  # closed: add its secret or certificates" } else { "" };
    format!(
        "kontiki server --data {}{credentials}\n{WITH_MEMBERS}",
        for_shell(&data.to_string_lossy())
    )
}

/// Adds the backup's version to a JSON result, and its name and time if `--at` has chosen it.
fn naming(backup: &Summary, is_chosen: bool, mut result: Value) -> Value {
    result["version"] = output::version(backup.version);
    if is_chosen {
        result["backup"] = json!(backup.location.to_string());
        result["time"] = json!(time(backup));
    }
    result
}

/// Builds the data directory. The new cluster requires authentication if the old one did, or if
/// credentials are given.
pub async fn run(output: Output, asked: Restore, has_credentials: bool) -> Result<(), Stop> {
    // The new node keeps its SST files open, so raise the limit on open files.
    super::server::raise_open_files();
    let bar = bar(None);
    let restore = asked.from.on_note(note).on_progress(shown_in(&bar)).into_directory(&asked.data);
    let restore = asked.cluster.replicas.into_iter().fold(restore, DirectoryRestore::replicas);
    let mut restore = match asked.partitioning {
        None => restore,
        Some(InitialPartitioning::Even(count)) => restore.partitions(count),
        Some(InitialPartitioning::At(keys)) => restore.boundaries(keys),
    };

    restore = asked.cluster.cluster_name.into_iter().fold(restore, DirectoryRestore::cluster_name);
    restore = asked.cluster.level_max.into_iter().fold(restore, DirectoryRestore::level_max);
    if has_credentials {
        restore = restore.closed();
    }

    let restored = restore.run().await;
    bar.finish_and_clear();
    let RestoredDirectory { backup, rows, cluster, cluster_name, is_closed, .. } = restored?;
    let data = asked.data.display().to_string();
    let version = backup.version;
    let start = start_with(&asked.data, is_closed);
    let human = format!(
        "restored {} of version {version} into {data}: the cluster {cluster}\nstart it: {start}",
        show_rows(rows)
    );
    let result = json!({
        "rows": rows,
        "cluster": cluster.to_string(),
        "cluster_name": cluster_name,
        "data": data,
    });
    output.confirm(human, naming(&backup, asked.is_chosen, result))
}

/// Restores one namespace of a backup into a running cluster.
pub async fn into(
    client: &Client,
    source: Option<&str>,
    output: Output,
    asked: RestoreInto,
) -> Result<(), Stop> {
    let bar = bar(None);
    let name = asked.name;
    let mut restore =
        asked.from.on_note(note).on_progress(shown_in(&bar)).into_namespace(client, name.as_str());
    restore = source.into_iter().fold(restore, NamespaceRestore::source);
    if asked.replace {
        restore = restore.replace();
    }

    let restored = restore.cancel_on(signals::until_stopped()).run().await;
    bar.finish_and_clear();

    let RestoredNamespace { backup, rows, source, replaced, unconfirmed, .. } = restored?;
    let version = backup.version;
    let unconfirmed = super::user::unconfirmed(&unconfirmed);
    let into = if replaced {
        format!(
            "{name}; `kontiki namespace list` shows the replaced namespace, which is kept for 24 \
             hours"
        )
    } else {
        format!("the new namespace {name}")
    };
    let result = json!({
        "rows": rows,
        "from_namespace": source,
        "namespace": name,
        "replaced": replaced,
        "unconfirmed": unconfirmed,
    });
    output.confirm(
        format!("restored {} of {source} at version {version} into {into}", show_rows(rows)),
        naming(&backup, asked.is_chosen, result),
    )
}

/// Restores the keys under a prefix into a running cluster.
pub async fn prefix(
    client: &Client,
    namespace: &str,
    output: Output,
    asked: RestorePrefix,
) -> Result<(), Stop> {
    let bar = bar(None);
    let from = asked.from.on_note(note).on_progress(shown_in(&bar));
    let mut restore = match &asked.table {
        Some(table) => from.into_table(client, namespace, table),
        None => from.into_prefix(client, namespace, &asked.prefix),
    };
    if asked.replace {
        restore = restore.replace();
    }

    let restored = restore.cancel_on(signals::until_stopped()).run().await;
    bar.finish_and_clear();

    let RestoredPrefix { backup, rows, deleted, .. } = restored?;
    let version = backup.version;
    let keys = counted(rows, "key");
    let place = match &asked.table {
        Some(table) => format!("of the table `{}`", kontiki::admin::key::escape(table.as_bytes())),
        None => format!("under `{}`", output.key(&asked.prefix)),
    };
    let result = json!({ "rows": rows, "deleted": deleted, "namespace": namespace });
    output.confirm(
        format!("restored {keys} {place} as of version {version}, and deleted {deleted}"),
        naming(&backup, asked.is_chosen, result),
    )
}

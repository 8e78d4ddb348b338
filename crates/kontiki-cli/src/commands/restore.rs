//! `restore`: creates a new cluster of one node from a backup, or from a backup and the increments that end in it.

use std::path::Path;

use kontiki::access::{Mode, Rules};
use kontiki::offline::Partitioning;
use serde_json::json;
use tokio::sync::mpsc;

use super::import::bar;
use crate::args::Restore;
use crate::backup::Chain;
use crate::failure::Failure;
use crate::output::{Output, Stop};
use crate::rebuild::{Place, Plan, Rebuild, send};
use crate::settings::Cut;
use crate::text::for_shell;
use crate::values::show_rows;

/// Rows on their way from the files to the node.
const ROWS_WAITING_MAX: usize = 1024;

/// The command that starts a node in a new data directory, as it is to be typed.
pub fn start_with(data: &Path, mode: Mode) -> String {
    let credentials = if mode == Mode::Closed { "  # closed: add its secret or certificates" } else { "" };
    format!("kontiki server --data {}{credentials}", for_shell(&data.to_string_lossy()))
}

/// Builds the data directory. Like any new cluster it is closed if it is made with credentials.
pub async fn run(output: Output, asked: Restore, has_credentials: bool) -> Result<(), Stop> {
    let chain = Chain::open(&asked.from, &asked.bases)?;
    let Some(newest) = chain.newest().cloned() else { return Err(Failure::internal("a chain has a link").into()) };
    let cut = asked.cut.unwrap_or(Cut::At(newest.boundaries.clone()));
    let cluster_name = asked.cluster_name.unwrap_or_else(|| newest.cluster_name().to_owned());
    let mode = if has_credentials { Mode::Closed } else { Mode::Open };
    let rules = Rules::empty(Rules::ASSUMED, mode);
    let plan = Plan {
        cluster_name: cluster_name.clone(),
        cut,
        replicas: asked.replicas,
        above: newest.version,
        rules,
        partitioning: Partitioning::default(),
    };
    let incomplete = |failure: Failure| {
        let data = asked.data.display();
        failure.with_advice(format!("nothing is restored: {data} is not complete, and the same command begins anew"))
    };
    let rebuild = Rebuild::begin(Place::claim(&asked.data)?, plan).await.map_err(incomplete)?;
    let (sender, receiver) = mpsc::channel(ROWS_WAITING_MAX);
    let reading = tokio::task::spawn_blocking(move || send(chain.rows().map(|row| row.map(|(row, _)| row)), &sender));
    let bar = bar(None);
    let filled = rebuild.fill(receiver, |rows| bar.set_message(show_rows(rows))).await;
    bar.finish_and_clear();
    let rows = filled.map_err(incomplete)?;
    reading.await.map_err(|error| Failure::internal(format!("reading the backup: {error}")))?;
    let cluster = rebuild.finish().await?;
    let data = asked.data.display().to_string();
    output.confirm(
        || {
            format!(
                "restored {} of version {} into {data}: the cluster {cluster}\nstart it: {}",
                show_rows(rows),
                newest.version,
                start_with(&asked.data, mode)
            )
        },
        || json!({ "rows": rows, "version": crate::output::version(newest.version), "cluster": cluster.to_string(), "cluster_name": cluster_name, "data": data }),
    )
}

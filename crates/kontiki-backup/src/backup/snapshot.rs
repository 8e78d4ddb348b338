//! Streams a backup of one namespace as a single file, for etcd clients.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use kontiki_client::Client;
use kontiki_types::Error;

use super::contents;
use super::page::Pages;
use super::pages::{Age, pages};
use crate::blocking::blocking;
use crate::format::snapshot::SnapshotWriter;
use crate::report::Reporter;

/// Streams a full backup of a namespace as one file, which [`Restore`](crate::Restore) accepts in
/// place of a directory. Pass this function to `NodeBuilder::etcd_snapshots`, so that the node
/// answers `etcdctl snapshot save`.
///
/// The client needs the right to read the whole namespace. If it has the right `admin`, the file
/// also holds the cluster's users. The rows are read a page at a time as the stream is polled, and
/// nothing is written to disk.
pub fn etcd_snapshot(
    client: Client,
    namespace: String,
) -> BoxStream<'static, Result<Bytes, Error>> {
    begin(client, namespace)
        .map_ok(|started| stream::try_unfold(Some(started), next))
        .try_flatten_stream()
        .boxed()
}

async fn begin(client: Client, namespace: String) -> Result<(SnapshotWriter, Pages), Error> {
    let reporter = Reporter {
        on_note: Arc::new(|note: &str| tracing::info!("etcd snapshot: {note}")),
        ..Reporter::default()
    };
    client.refresh_map().await?;
    let cluster = contents::cluster_of(&client)?;
    let manifest = contents::manifest(&client, Some(&namespace), cluster, None, &reporter).await?;
    // Unlike other backups of one namespace, a snapshot represents the whole store, as in etcd, so
    // it includes the users.
    let manifest = contents::with_rules(manifest, &client, &reporter).await?;
    let age = Age::of(&client, &manifest).await?;
    let pages = pages(&client, &manifest, age, None, reporter);
    Ok((SnapshotWriter::new(manifest)?, pages))
}

/// The writer and the remaining pages, or `None` at the end of the file.
type State = Option<(SnapshotWriter, Pages)>;

/// Returns the next bytes of the file. Their checksums are computed off the runtime's threads.
async fn next(state: State) -> Result<Option<(Bytes, State)>, Error> {
    let Some((mut writer, mut pages)) = state else { return Ok(None) };
    let Some(page) = pages.try_next().await? else {
        return Ok(Some((blocking(move || writer.finish()).await?, None)));
    };
    let (bytes, writer) = blocking(move || Ok((writer.push(&page.changes)?, writer))).await?;
    Ok(Some((bytes, Some((writer, pages)))))
}

//! `backup`: writes all partitions at one version while they serve; `backup verify`: checks a backup.
//!
//! ```text
//!   cluster ── pages at version T ──> channel ──> parts (written by a thread that may block) ──> manifest
//!                                                   └── progress after each part: the same command resumes
//! ```

mod contents;
mod pages;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use kontiki::env::create_dir;
use kontiki::{Client, Error, ErrorKind};
use serde_json::json;
use tokio::sync::mpsc;

use self::pages::{Page, pages};
use super::import::bar;
use crate::args::BackupTo;
use crate::backup::{Backup, Chain, Manifest, PART_BYTES, PARTS, PartWriter, Progress};
use crate::failure::Failure;
use crate::log::say;
use crate::output::{self, Output, Stop};
use crate::values::{show_bytes, show_rows};

/// Pages that wait for the disk: each is at most 1 MiB.
const PAGES_WAITING_MAX: usize = 4;

/// Makes a backup of one namespace or of all, or completes one that was interrupted.
pub async fn run(client: &Client, only: Option<&str>, output: Output, asked: BackupTo) -> Result<(), Stop> {
    let base = asked.base.as_deref().map(Backup::open).transpose()?;
    let progress = match resumable(&asked.to)? {
        Some(progress) => resumed(client, only, progress, base.as_ref(), &asked.to)?,
        None => begun(client, only, base.as_ref(), &asked.to).await?,
    };
    let manifest = match progress.next() {
        Some(from) => {
            let pages = pages(client, &progress.manifest, base.as_ref().map(|base| &base.manifest), from);
            copy(pages, &asked, progress).await?
        }
        None => progress.manifest,
    };
    manifest.save(&asked.to)?;
    if let Err(failure) = Progress::remove(&asked.to) {
        say(&format!("kontiki: the backup is whole, but {failure}"));
    }
    told(output, "made", &asked.to, &manifest)
}

/// Reads what is left and writes it. The manifest of all of it.
async fn copy(
    pages: impl Stream<Item = Result<Page, Error>> + Unpin,
    asked: &BackupTo,
    progress: Progress,
) -> Result<Manifest, Failure> {
    let parts = asked.to.join(PARTS);
    let (sender, receiver) = mpsc::channel(PAGES_WAITING_MAX);
    let to = asked.to.clone();
    let part_bytes = asked.part_bytes.unwrap_or(PART_BYTES);
    let writing = tokio::task::spawn_blocking(move || write(&to, &parts, progress, part_bytes, receiver));
    let read = read(pages, sender).await;
    let written = writing.await.map_err(|error| Failure::internal(format!("writing the backup: {error}")))?;
    // A writer that failed has closed the channel, and says why.
    match (written, read) {
        (Err(failure), _) => Err(failure),
        (Ok(_), Err(failure)) => Err(advised(failure, &asked.to)),
        (Ok(manifest), Ok(())) => Ok(manifest),
    }
}

/// What an interrupted backup in this directory has done; `None` if the directory is new or empty.
fn resumable(to: &Path) -> Result<Option<Progress>, Failure> {
    if Manifest::is_in(to) {
        return Err(Failure::bad_file(format!("{} holds a complete backup already; give a new directory", to.display())));
    }
    if let Some(progress) = Progress::load(to)? {
        return Ok(Some(progress));
    }
    let entries = match std::fs::read_dir(to) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        entries => entries.and_then(Iterator::collect::<Result<Vec<_>, _>>),
    };
    let entries = entries.map_err(|error| Failure::file(format!("listing {}", to.display()), &error))?;
    match entries.iter().map(|entry| entry.file_name()).find(|name| name != PARTS && name != "PROGRESS.new") {
        None => Ok(None),
        Some(name) => Err(Failure::bad_file(format!(
            "{} is not empty: it holds `{}`; give a new directory",
            to.display(),
            name.to_string_lossy()
        ))),
    }
}

/// Goes on with what was begun, if it is the same backup that is asked for.
fn resumed(
    client: &Client,
    only: Option<&str>,
    progress: Progress,
    base: Option<&Backup>,
    to: &Path,
) -> Result<Progress, Failure> {
    let manifest = &progress.manifest;
    let other =
        |what: String| Failure::bad_file(format!("{} holds an interrupted backup {what}; give a new directory", to.display()));
    if Some(manifest.cluster) != client.cluster() {
        return Err(other(format!("of the cluster {}, and this is another one", manifest.cluster)));
    }
    if manifest.base.as_ref().map(|base| base.manifest_crc32) != base.map(|base| base.manifest_crc32) {
        return Err(other("with another --base".to_owned()));
    }
    if !only.map_or(manifest.only().is_none(), |name| manifest.only().is_some_and(|held| held.is_called(name))) {
        return Err(other("with another --namespace".to_owned()));
    }
    say(&format!("kontiki: going on with the backup of version {} after {} parts", manifest.version, manifest.parts.len()));
    Ok(progress)
}

/// Chooses the version, and makes the directory.
async fn begun(client: &Client, only: Option<&str>, base: Option<&Backup>, to: &Path) -> Result<Progress, Failure> {
    let cluster = client.cluster().ok_or_else(|| Failure::internal("the cluster did not say which one it is"))?;
    if let Some(base) = base.filter(|base| base.manifest.cluster != cluster) {
        let (dir, other) = (base.dir.display(), base.manifest.cluster);
        return Err(Failure::bad_file(format!(
            "the base {dir} is a backup of the cluster {other}, and this is {cluster}; make a full backup, without --base"
        )));
    }
    let manifest = contents::manifest(client, only, cluster, base.map(|base| base.as_base_of(to)).transpose()?).await?;
    // A restore from the increment would lack all that it leaves out.
    let asked = |manifest: &Manifest| manifest.only().map(|only| only.id);
    if let Some(base) = base.filter(|base| asked(&base.manifest) != asked(&manifest)) {
        let held =
            base.manifest.only().map_or("all namespaces".to_owned(), |only| format!("the namespace {} ({})", only.name, only.id));
        return Err(Failure::usage(format!(
            "the base {} is a backup of {held}; ask for the same with --namespace (KONTIKI_NAMESPACE), or leave --base out",
            base.dir.display()
        )));
    }
    let progress = Progress::start(manifest);
    let made = create_dir(&to.join(PARTS));
    made.map_err(|error| Failure::file(format!("making {}", to.display()), &error))?;
    progress.save(to)?;
    Ok(progress)
}

async fn read(mut pages: impl Stream<Item = Result<Page, Error>> + Unpin, sender: mpsc::Sender<Page>) -> Result<(), Failure> {
    let bar = bar(None);
    let mut rows = 0;
    let mut signals = crate::signals::Signals::listen_with_deadline();
    let ended = loop {
        let page = tokio::select! {
            page = pages.next() => page,
            _ = signals.next() => break Err(Failure::interrupted("interrupted")),
        };
        let page = match page {
            None => break Ok(()),
            Some(Err(error)) => break Err(error.into()),
            Some(Ok(page)) => page,
        };
        rows += page.changes.len() as u64;
        let bytes =
            page.changes.iter().map(|change| change.key.len() + change.value.as_ref().map_or(0, Bytes::len)).sum::<usize>();
        if sender.send(page).await.is_err() {
            break Ok(());
        }
        bar.inc(bytes as u64);
        bar.set_message(show_rows(rows));
    };
    bar.finish_and_clear();
    ended
}

/// Writes pages into parts until no more come. Only parts that are complete count; an interruption costs at most one.
fn write(
    to: &Path,
    folder: &Path,
    mut progress: Progress,
    part_bytes: u64,
    mut pages: mpsc::Receiver<Page>,
) -> Result<Manifest, Failure> {
    let mut part: Option<PartWriter> = None;
    while let Some(page) = pages.blocking_recv() {
        let number = progress.manifest.parts.len() as u32 + 1;
        let mut writer = match part.take() {
            Some(writer) => writer,
            None => PartWriter::create(folder, &progress.manifest.header(number))?,
        };
        for change in &page.changes {
            writer.push(change)?;
        }
        page.deleted.into_iter().for_each(|id| progress.manifest.leave_out(id));
        if writer.bytes() < part_bytes && !page.next.is_empty() {
            part = Some(writer);
            continue;
        }
        progress.done(writer.finish()?, page.next);
        progress.save(to)?;
    }
    Ok(progress.manifest)
}

/// What to do about a backup that did not come to its end.
fn advised(failure: Failure, to: &Path) -> Failure {
    if failure.kind == ErrorKind::Version.name() {
        // The same command would only meet the same end.
        return failure.with_advice(
            "the cluster does not keep the history that this backup needs any more: begin a full backup in a new directory, and let the cluster \
             keep old versions for longer than a backup takes (and than lies between two, for --base)",
        );
    }
    if failure.kind == ErrorKind::NoNamespace.name() {
        return failure.with_advice("it was deleted during the backup: begin one in a new directory");
    }
    failure.with_advice(format!("what is done is in {}: the same command goes on from there", to.display()))
}

/// Reads a backup and all that it rests on back, every byte.
pub async fn verify(output: Output, dir: PathBuf, bases: Vec<PathBuf>) -> Result<(), Stop> {
    let checked = tokio::task::spawn_blocking(move || {
        let chain = Chain::open(&dir, &bases)?;
        for backup in chain.links() {
            backup.entries().try_for_each(|entry| entry.map(drop))?;
        }
        Ok::<_, Failure>((dir, chain))
    });
    let (dir, chain) = checked.await.map_err(|error| Failure::internal(format!("reading the backup: {error}")))??;
    let rows = chain.links().iter().map(|backup| {
        let (rows, removed, bytes) = backup.manifest.totals();
        vec![
            backup.dir.display().to_string(),
            if backup.manifest.base.is_some() { "incremental" } else { "full" }.to_owned(),
            backup.manifest.version.to_string(),
            rows.to_string(),
            removed.to_string(),
            show_bytes(bytes),
        ]
    });
    let header = ["BACKUP", "KIND", "VERSION", "ROWS", "REMOVED", "BYTES"];
    output.print(
        || output::table(Some(&header), rows) + &format!("\n{} is whole", dir.display()),
        || json!({ "ok": true, "backups": chain.links().iter().map(|backup| described(&backup.dir, &backup.manifest)).collect::<Vec<_>>() }),
    )
}

fn described(dir: &Path, manifest: &Manifest) -> serde_json::Value {
    let (rows, removed, bytes) = manifest.totals();
    json!({
        "directory": dir.display().to_string(),
        "cluster": manifest.cluster.to_string(),
        "version": output::version(manifest.version),
        "after": manifest.base.as_ref().map(|base| output::version(base.version)),
        "namespaces": manifest.namespaces().into_iter().map(|namespace| namespace.name).collect::<Vec<_>>(),
        "rows": rows,
        "removed": removed,
        "bytes": bytes,
        "parts": manifest.parts.len(),
    })
}

fn told(output: Output, done: &str, dir: &Path, manifest: &Manifest) -> Result<(), Stop> {
    let (rows, removed, bytes) = manifest.totals();
    output.confirm(
        || {
            let removed = if removed > 0 { format!(", {removed} removed") } else { String::new() };
            let (kind, version) = (if manifest.base.is_some() { "incremental" } else { "full" }, manifest.version);
            let of = match &manifest.namespaces()[..] {
                _ if !manifest.has_internal_keys() => String::new(),
                [one] => format!(" of the namespace {}", one.name),
                all => format!(" of {} namespaces", all.len()),
            };
            format!(
                "{done}: {kind} backup of version {version} in {}: {}{of}{removed}, {}",
                dir.display(),
                show_rows(rows),
                show_bytes(bytes)
            )
        },
        || described(dir, manifest),
    )
}

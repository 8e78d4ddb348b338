//! `backup` writes a snapshot of all partitions at one version while they keep serving. `backup verify` checks a backup.
//!
//! ```text
//!   cluster ── pages at version T ──> channel ──> parts (written by a thread that may block) ──> manifest
//!                                                   └── progress after each part: the same command resumes
//! ```
//!
//! **Invariant:** a backup that reports success can be restored. Before its manifest is written, it is read back together
//! with the earlier backups in its chain. A failed backup can either be resumed or is removed, so it never blocks the next
//! one.

mod contents;
mod pages;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use kontiki::{Client, ClusterId, Error, ErrorKind};
use serde_json::json;
use tokio::sync::mpsc;

use self::pages::{Page, pages};
use super::import::bar;
use crate::args::BackupTo;
use crate::backup::{Backup, Base, Chain, Manifest, PART_BYTES, PARTS, PartWriter, Progress, Target, resolved};
use crate::failure::{Exit, Failure};
use crate::log::say;
use crate::output::{self, Output, Stop};
use crate::values::{show_bytes, show_rows};

/// The maximum number of pages of rows queued for the thread that writes the files. Each page is at most 1 MiB.
const PAGES_WAITING_MAX: usize = 4;

/// Makes a backup of one namespace or of all, or completes one that was interrupted.
pub async fn run(client: &Client, only: Option<&str>, output: Output, asked: BackupTo) -> Result<(), Stop> {
    // Resolved once, because a symbolic link may be changed while the backup runs.
    let base = asked.base.as_deref().map(|dir| Backup::open(&resolved(dir)?)).transpose()?;
    let cluster = client.cluster().ok_or_else(|| Failure::internal("the cluster did not report its id"))?;
    if let Some(base) = base.as_ref().filter(|base| base.manifest.cluster != cluster) {
        let (dir, other) = (base.dir.display(), base.manifest.cluster);
        return Err(Failure::bad_file(format!(
            "the base {dir} is a backup of the cluster {other}, and this is {cluster}; make a full backup, without --base"
        ))
        .into());
    }
    let checked = base.as_ref().filter(|_| asked.checks_chain).map(|base| base.dir.as_path());
    checked.map(Chain::to_continue).transpose().map_err(broken_chain)?;
    let target = Target::claim(&asked.to)?;
    let part_bytes = asked.part_bytes.unwrap_or(PART_BYTES);
    let manifest = Job { client, cluster, only, base: base.as_ref(), checked, target: &target, part_bytes }.run().await?;
    manifest.save(&asked.to)?;
    if let Err(failure) = Progress::remove(&asked.to) {
        say(&format!("kontiki: the backup is complete, but {failure}"));
    }
    print_summary(output, "made", &asked.to, &manifest)
}

/// One run of the command.
struct Job<'a> {
    client: &'a Client,
    cluster: ClusterId,
    /// The namespace to back up, or `None` for all.
    only: Option<&'a str>,
    base: Option<&'a Backup>,
    /// The directory of the base, if its chain is to be verified.
    checked: Option<&'a Path>,
    target: &'a Target,
    part_bytes: u64,
}

impl Job<'_> {
    /// Writes all parts, and returns their manifest.
    async fn run(&self) -> Result<Manifest, Failure> {
        if let Some(progress) = self.resumable()? {
            match self.complete(progress).await {
                Err(failure) if is_permanent(&failure) => {
                    say(&format!("kontiki: the interrupted backup cannot be completed ({failure}); starting over"));
                }
                ended => return ended.map_err(|failure| advised(failure, self.target.dir())),
            }
        }
        let progress = self.begin().await?;
        let ended = match self.complete(progress).await {
            // A namespace was replaced during the backup. Start over only once, so that frequent replacements cause an error
            // instead of an endless backup.
            Err(failure) if self.only.is_none() && failure.kind == ErrorKind::NoNamespace.name() => {
                say(&format!("kontiki: {failure}; starting over"));
                self.complete(self.begin().await?).await
            }
            ended => ended,
        };
        ended.map_err(|failure| advised(failure, self.target.dir()))
    }

    /// Returns the progress of an interrupted backup, if it matches the requested one.
    fn resumable(&self) -> Result<Option<Progress>, Failure> {
        let Some(progress) = self.target.progress()? else { return Ok(None) };
        let (manifest, to) = (&progress.manifest, self.target.dir().display());
        // An interrupted backup of other namespaces belongs to another backup job, which may still resume it, so do not discard
        // it.
        if !self.only.map_or(manifest.only().is_none(), |name| manifest.only().is_some_and(|held| held.is_called(name))) {
            return Err(Failure::bad_file(format!(
                "{to} holds an interrupted backup with another --namespace; give a new directory"
            )));
        }
        let has_same_base = manifest.base.as_ref().map(|base| base.manifest_crc32) == self.base.map(|base| base.manifest_crc32);
        if manifest.cluster != self.cluster || !has_same_base {
            say(&format!("kontiki: {to} holds an interrupted backup of another cluster or base; starting over"));
            return Ok(None);
        }
        say(&format!("kontiki: resuming the backup of version {} after {} parts", manifest.version, manifest.parts.len()));
        Ok(Some(progress))
    }

    /// Chooses the snapshot version and writes the initial progress file.
    async fn begin(&self) -> Result<Progress, Failure> {
        let Self { client, cluster, only, base, target, .. } = *self;
        let manifest = contents::manifest(client, only, cluster, self.recorded_base()?).await?;
        // The base backup must have the same `--namespace` selection. Otherwise a restore would lack the data that the
        // incremental backup omits as unchanged.
        let asked = |manifest: &Manifest| manifest.only().map(|only| only.id);
        if let Some(base) = base.filter(|base| asked(&base.manifest) != asked(&manifest)) {
            if let (Some(was), Some(now)) = (base.manifest.only(), manifest.only())
                && now.is_called(&was.name)
            {
                let (dir, name, was, now) = (base.dir.display(), &was.name, was.id, now.id);
                return Err(Failure::usage(format!(
                    "the base {dir} is a backup of a former namespace {name} ({was}), and {now} has the name now; make a full \
                     backup, without --base"
                )));
            }
            let held = base
                .manifest
                .only()
                .map_or("all namespaces".to_owned(), |only| format!("the namespace {} ({})", only.name, only.id));
            return Err(Failure::usage(format!(
                "the base {} is a backup of {held}; ask for the same with --namespace (KONTIKI_NAMESPACE), or leave --base out",
                base.dir.display()
            )));
        }
        target.begin(manifest)
    }

    fn recorded_base(&self) -> Result<Option<Base>, Failure> {
        self.base.map(|base| base.as_base_of(self.target.dir())).transpose()
    }

    /// Copies the remaining rows and reads everything back. Removes the backup if it can never be completed.
    async fn complete(&self, progress: Progress) -> Result<Manifest, Failure> {
        let completed = async { self.read_back(self.copy(progress).await?).await }.await;
        if completed.as_ref().is_err_and(is_permanent)
            && let Err(failure) = self.target.clear()
        {
            say(&format!("kontiki: {failure}"));
        }
        completed
    }

    async fn copy(&self, progress: Progress) -> Result<Manifest, Failure> {
        let Some(from) = progress.next() else { return Ok(progress.manifest) };
        let pages = pages(self.client, &progress.manifest, self.base.map(|base| &base.manifest), from);
        let (sender, receiver) = mpsc::channel(PAGES_WAITING_MAX);
        let (to, part_bytes) = (self.target.dir().to_path_buf(), self.part_bytes);
        let writing = tokio::task::spawn_blocking(move || write(&to, &to.join(PARTS), progress, part_bytes, receiver));
        let read = read(pages, sender).await;
        // If the writer failed, it closed the channel, so its error takes precedence.
        let manifest = writing.await.map_err(|error| Failure::internal(format!("writing the backup: {error}")))??;
        read.map(|()| manifest)
    }

    /// Reads back and verifies the new part files and the chain of earlier backups. This is done last for two reasons: the
    /// cluster need not retain the snapshot version meanwhile, and an earlier backup may be deleted while this one runs.
    async fn read_back(&self, mut manifest: Manifest) -> Result<Manifest, Failure> {
        // The base may have moved since the backup was interrupted.
        manifest.base = self.recorded_base()?;
        let new = Backup { dir: self.target.dir().to_path_buf(), manifest, manifest_crc32: 0 };
        let checked = self.checked.map(Path::to_path_buf);
        let verifying = tokio::task::spawn_blocking(move || {
            checked.map_or(Ok(()), |base| Chain::to_continue(&base)?.verify()).map_err(broken_chain)?;
            new.verify().map(|()| new.manifest)
        });
        verifying.await.map_err(|error| Failure::internal(format!("reading the backup: {error}")))?
    }
}

/// Whether resuming would only fail in the same way.
fn is_permanent(failure: &Failure) -> bool {
    failure.is_bad_file() || [ErrorKind::Version.name(), ErrorKind::NoNamespace.name()].contains(&failure.kind)
}

fn broken_chain(failure: Failure) -> Failure {
    failure.with_advice(
        "an incremental backup on this base could not be restored: make a full one, without --base \
         (or give --skip-chain-check if the older backups are kept elsewhere)",
    )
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

/// Writes pages of rows into part files until the channel closes. Progress is recorded after each complete part, so an
/// interruption loses at most one part.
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

/// Adds advice to the error of an unfinished backup.
fn advised(failure: Failure, to: &Path) -> Failure {
    if failure.kind == ErrorKind::Version.name() {
        return failure.with_advice(
            "the cluster no longer keeps the history that this backup needs: begin a full backup in a new directory or in this one, \
             and set the servers' --retention above the time that a backup takes, plus the time since its --base",
        );
    }
    if failure.kind == ErrorKind::NoNamespace.name() {
        return failure
            .with_advice("it was deleted during the backup; if another namespace has its name now, run the backup again");
    }
    // File errors already carry advice.
    if failure.exit == Exit::Storage {
        return failure;
    }
    failure.with_advice(format!("the finished parts are in {}: the same command resumes from there", to.display()))
}

/// Reads and checks every byte of a backup and of the earlier backups in its chain.
pub async fn verify(output: Output, dir: PathBuf, bases: Vec<PathBuf>) -> Result<(), Stop> {
    let checked = tokio::task::spawn_blocking(move || {
        let chain = Chain::open(&dir, &bases)?;
        chain.verify()?;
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

fn print_summary(output: Output, done: &str, dir: &Path, manifest: &Manifest) -> Result<(), Stop> {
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

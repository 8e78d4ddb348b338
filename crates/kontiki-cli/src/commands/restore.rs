//! `restore`: creates a new single-node cluster, or one new namespace in a running cluster, from a full backup or a chain
//! of backups.

mod replaced;

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;

use kontiki::access::Mode;
use kontiki::namespace::{DEFAULT_NAME, Namespace, Selection};
use kontiki::offline::Partitioning;
use kontiki::{Client, ErrorKind, NamespaceChange, NamespaceId};
use serde_json::json;
use tokio::sync::mpsc;

use self::replaced::Replaced;
use super::import::bar;
use crate::args::{Restore, RestoreInto};
use crate::backup::Chain;
use crate::expiry::Pinned;
use crate::failure::{Exit, Failure};
use crate::output::{Output, Stop};
use crate::rebuild::versions::raise_clocks;
use crate::rebuild::{Found, Plan, Rebuild, TargetDir, create, fill, send};
use crate::settings::Cut;
use crate::text::for_shell;
use crate::values::show_rows;

/// The maximum number of rows that have been read from the backup files and are waiting to be written.
const ROWS_WAITING_MAX: usize = 1024;
/// The maximum number of namespace names listed in one message.
const NAMES_SHOWN_MAX: usize = 20;

/// Returns the name that the cluster gives to a namespace when it is replaced.
pub fn replaced_name(id: NamespaceId) -> String {
    format!("replaced-{id}")
}

/// Returns the command line that starts a node in a new data directory.
pub fn start_with(data: &Path, mode: Mode) -> String {
    let credentials = if mode == Mode::Closed { "  # closed: add its secret or certificates" } else { "" };
    format!("kontiki server --data {}{credentials}", for_shell(&data.to_string_lossy()))
}

/// Builds the data directory. The new cluster requires authentication if the old one did, or if credentials are given.
pub async fn run(output: Output, asked: Restore, has_credentials: bool) -> Result<(), Stop> {
    let chain = Chain::open(&asked.from, &asked.bases)?;
    let Some(newest) = chain.newest().cloned() else { return Err(Failure::internal("a chain has a link").into()) };
    let inherits_cut = asked.cut.is_none() && !newest.boundaries.is_empty();
    let cut = asked.cut.unwrap_or(Cut::At(newest.boundaries.clone()));
    let cluster_name = asked.cluster_name.unwrap_or_else(|| newest.cluster_name().to_owned());
    let mut rules = newest.rules().unwrap_or_default();
    let mode = if has_credentials { Mode::Closed } else { rules.head.mode };
    rules.head.mode = mode;
    let plan = Plan {
        cluster_name: cluster_name.clone(),
        cut,
        inherits_cut,
        replicas: asked.replicas,
        level_max: asked.level_max,
        above: newest.version,
        rules,
        namespaces: newest.namespaces(),
        pinned: newest.pinned(),
        partitioning: Partitioning::default(),
    };
    let incomplete = |failure: Failure| {
        let data = asked.data.display();
        failure.with_advice(format!("nothing is restored: {data} is not complete, and the same command starts over"))
    };
    let sources: Vec<_> = chain.links().iter().map(|backup| backup.dir.clone()).collect();
    let rebuild = Rebuild::begin(TargetDir::claim(&asked.data, &sources)?, plan).await.map_err(incomplete)?;
    let filled = feed(chain, newest.namespace_ids(), async |rows, took| rebuild.fill(rows, took).await).await;
    let rows = filled.map_err(incomplete)?;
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

/// Reads the rows of `namespaces` on a blocking thread, passes them to `write`, and shows the progress.
async fn feed(
    chain: Chain,
    namespaces: BTreeSet<NamespaceId>,
    write: impl AsyncFnOnce(mpsc::Receiver<Found>, &dyn Fn(u64)) -> Result<u64, Failure>,
) -> Result<u64, Failure> {
    // Each backup of the chain needs an open file.
    super::server::raise_open_files();
    let (sender, receiver) = mpsc::channel(ROWS_WAITING_MAX);
    let reading = tokio::task::spawn_blocking(move || send(chain.rows(namespaces).map(|row| row.map(|(row, _)| row)), &sender));
    let bar = bar(None);
    let written = write(receiver, &|rows| bar.set_message(show_rows(rows))).await;
    bar.finish_and_clear();
    let rows = written?;
    reading.await.map_err(|error| Failure::internal(format!("reading the backup: {error}")))?;
    Ok(rows)
}

/// Restores one namespace of a backup into a running cluster. A new namespace gets the quotas from the backup, and a replaced
/// namespace keeps its own. The rows are written under a temporary namespace name, so that no caller sees a partial restore.
pub async fn into(client: &Client, source: Option<&str>, output: Output, asked: RestoreInto) -> Result<(), Stop> {
    let (chain, name) = (Chain::open(&asked.from, &asked.bases)?, asked.name);
    let Some(newest) = chain.newest().cloned() else { return Err(Failure::internal("a chain has a link").into()) };
    let source = choose(newest.namespaces(), source)?;
    // A later run for the same name deletes this run's temporary namespace, which makes this run fail.
    let drafts = format!("restoring-{:08x}-", crc32fast::hash(name.as_bytes()));
    let draft = format!("{drafts}{:016x}", RandomState::new().hash_one(()));
    let existing = client.list_namespaces(Selection::All).await?.namespaces;
    let mut pinned: Pinned = newest.pinned().into_iter().filter(|(id, _)| *id == source.id).collect();
    let replaced = match existing.iter().find(|namespace| namespace.is_called(&name)) {
        Some(old) if asked.replace => Some(Replaced::check(client, old, &existing, !pinned.is_empty()).await?),
        Some(_) => {
            let why = format!(
                "the namespace {name} exists already, and a restore overwrites nothing by default; give --into a new name, or add --replace"
            );
            return Err(Failure::usage(why).into());
        }
        None => None,
    };
    if let Some(replaced) = &replaced
        && let Some(reached) = replaced.revision().await?
    {
        pinned.values_mut().for_each(|copied| *copied = reached.max(*copied));
    }
    for left in existing.iter().filter(|namespace| namespace.name.starts_with(&drafts)) {
        client.change_namespace(NamespaceChange::Delete { name: left.name.clone(), now: true }).await?;
    }
    let target = match create(client, &draft, !pinned.is_empty()).await {
        Ok(target) => target,
        Err(error) => return Err(abandon(client, &draft, error.into(), false).await.into()),
    };
    let filling = async {
        if pinned.is_empty() {
            // The backup may come from a cluster whose clocks were ahead of this cluster's.
            raise_clocks(&target, newest.version).await?;
        }
        let write = async |rows, took: &dyn Fn(u64)| fill(rows, &pinned, async |_| Ok(target.clone()), took).await;
        let rows = feed(chain, [source.id].into(), write).await?;
        if let Some(replaced) = &replaced {
            replaced.raise_successor(&target).await?;
        } else {
            client.change_namespace(NamespaceChange::SetQuotas { name: draft.clone(), quotas: source.quotas.into() }).await?;
        }
        Ok::<_, Failure>(rows)
    };
    let filled = tokio::select! {
        filled = filling => filled,
        _ = async { crate::signals::Signals::listen().next().await } => Err(Failure::interrupted("interrupted")),
    };
    let rows = match filled {
        Ok(rows) => rows,
        Err(failure) => return Err(abandon(client, &draft, failure, false).await.into()),
    };
    let (version, of) = (newest.version, source.name);
    let (change, into) = if replaced.is_some() {
        let into = format!("{name}; `kontiki namespace list` shows the replaced namespace, which is kept for 24 hours");
        (NamespaceChange::Replace { name: name.clone(), with: draft.clone() }, into)
    } else {
        (NamespaceChange::Rename { name: draft.clone(), to: name.clone(), keep: false }, format!("the new namespace {name}"))
    };
    let unconfirmed = match client.change_namespace(change).await.map_err(Failure::from) {
        Ok(changed) => super::user::unconfirmed(&changed),
        Err(failure) => {
            let may_be_done = failure.exit == Exit::Ambiguous;
            return Err(abandon(client, &draft, failure, may_be_done).await.into());
        }
    };
    output.confirm(
        || format!("restored {} of {of} at version {version} into {into}", show_rows(rows)),
        || {
            let (version, replaced) = (crate::output::version(version), replaced.is_some());
            json!({ "rows": rows, "version": version, "from_namespace": of, "namespace": name, "replaced": replaced, "unconfirmed": unconfirmed })
        },
    )
}

/// Deletes the temporary namespace after a failed restore, and appends the resulting state to the failure's message.
/// `may_be_done` means that the final rename of the temporary namespace may have been applied.
///
/// Deleting is safe even then: the rename frees the temporary name, so the rename and the delete cannot both succeed.
async fn abandon(client: &Client, draft: &str, failure: Failure, may_be_done: bool) -> Failure {
    let removed = client.change_namespace(NamespaceChange::Delete { name: draft.to_owned(), now: true }).await;
    failure.with_advice(outcome(draft, removed.err().map(|error| error.kind()), may_be_done))
}

/// Describes the cluster's state after a failed restore. `not_removed` is the error from deleting the temporary namespace, if
/// that failed.
fn outcome(draft: &str, not_removed: Option<ErrorKind>, may_be_done: bool) -> String {
    const NOTHING: &str = "nothing is restored; the same command starts over";
    match (not_removed, may_be_done) {
        // `Invalid` means that no namespace has the temporary name.
        (None, _) | (Some(ErrorKind::Invalid), false) => NOTHING.to_owned(),
        (Some(_), false) => format!("{NOTHING}, and removes the unfinished namespace {draft} if it exists"),
        (Some(_), true) => format!(
            "the restore may have completed; if `kontiki namespace list` still shows {draft}, it has not, and the same command \
             removes that namespace and starts over"
        ),
    }
}

/// Selects the named namespace of a backup, or the only one if no name is given.
fn choose(mut held: Vec<Namespace>, named: Option<&str>) -> Result<Namespace, Failure> {
    let names: Vec<_> = held.iter().take(NAMES_SHOWN_MAX).map(|namespace| namespace.name.as_str()).collect();
    let names = names.join(", ") + if held.len() > NAMES_SHOWN_MAX { ", ..." } else { "" };
    held.retain(|namespace| named.is_none_or(|name| namespace.is_called(name)));
    match (held.pop(), held.is_empty()) {
        (Some(only), true) => Ok(only),
        (Some(_), false) => {
            Err(Failure::usage(format!("the backup holds several namespaces; choose one with --namespace: {names}")))
        }
        (None, _) => Err(Failure::usage(format!(
            "the backup holds no namespace {}; choose one with --namespace: {names}",
            named.unwrap_or(DEFAULT_NAME)
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ambiguous_last_step_counts_as_failed_only_once_the_draft_is_removed() {
        assert!(outcome("draft", None, true).contains("nothing is restored"));
        for kind in [ErrorKind::Invalid, ErrorKind::Unavailable] {
            let said = outcome("draft", Some(kind), true);
            assert!(said.contains("may have completed") && said.contains("draft"), "{said}");
        }
        assert!(outcome("draft", Some(ErrorKind::Unavailable), false).contains("unfinished namespace draft"));
    }
}

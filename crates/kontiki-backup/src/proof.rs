//! Compares the rows that a chain would restore with the rows that the running cluster had at the
//! chain's version.
//!
//! ```text
//!   cluster ── pages ──> channel ──> a thread that may block <── merged entries ── chain
//! ```
//!
//! Both sides come in key order, so only a few pages are in memory.

mod live;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kontiki_client::Client;
use kontiki_types::{Error, NamespaceId, key};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::live::{Page, Reader};
use crate::blocking::blocking;
use crate::format::chain::Chain;
use crate::format::merge;
use crate::format::part::Entry;
use crate::pace::Pace;
use crate::summary::Summary;

/// The maximum number of pages that wait to be compared.
const PAGES_WAITING_MAX: usize = 2;

/// The result of [`Restore::compare`](crate::Restore::compare), which has found no difference.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Compared {
    /// The backups of the chain, oldest first.
    pub chain: Vec<Summary>,
    /// The number of rows that are equal in the chain and in the cluster.
    pub rows: u64,
    /// The number of rows that the cluster can no longer show: those of a deleted namespace, and
    /// etcd's keys that were changed after the backup and then compacted.
    pub skipped: u64,
}

/// What is compared besides the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Depth {
    /// The version of each row, so that no value is transferred. Pinned (etcd-compatible)
    /// namespaces are left out.
    Versions,
    /// The value of each row, and that the time that it has left is part of its TTL.
    Values,
}

/// The counts of a comparison. It prints the differences, without quoting a key.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub equal: u64,
    pub skipped: u64,
    /// The number of rows that only the cluster has.
    pub missing: u64,
    /// The number of rows that only the chain has.
    pub surplus: u64,
    pub changed: u64,
    /// The internal key of the first difference, if there is one.
    pub first: Option<Bytes>,
}

impl Tally {
    /// Counts one key, which at least one side has.
    fn count(&mut self, saved: Option<&Entry>, live: Option<&Entry>, page: &Page, depth: Depth) {
        let is_equal = |saved: &Entry, live: &Entry| match depth {
            Depth::Versions => saved.version == live.version,
            Depth::Values => {
                saved.value == live.value
                    && saved.ttl_ms.is_some() == live.ttl_ms.is_some()
                    && saved.ttl_ms <= live.ttl_ms
            }
        };
        let (count, differs) = match (saved, live) {
            (Some(saved), Some(live)) if is_equal(saved, live) => (&mut self.equal, false),
            (Some(_), Some(_)) => (&mut self.changed, true),
            (Some(_), None) if page.is_partial => (&mut self.skipped, false),
            (Some(_), None) => (&mut self.surplus, true),
            (None, _) => (&mut self.missing, true),
        };
        *count += 1;
        if differs && self.first.is_none() {
            self.first = saved.or(live).map(|entry| entry.key.clone());
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { equal, missing, surplus, changed, .. } = self;
        write!(
            f,
            "rows missing: {missing}, surplus: {surplus}, different: {changed}, equal: {equal}"
        )
    }
}

/// Compares a chain with the client's cluster, and checks every byte of the chain on the way. The
/// temporary files of a long chain are created in `scratch`, or else in the system's temporary
/// folder.
pub(crate) async fn compare(
    client: &Client,
    chain: &Arc<Chain>,
    depth: Depth,
    pace: Pace,
    scratch: Option<&Path>,
) -> Result<Tally, Error> {
    let manifest = &chain.newest().manifest;
    let mut namespaces = manifest.namespaces();
    let pinned = manifest.pinned();
    namespaces.retain(|namespace| depth == Depth::Values || !pinned.contains_key(&namespace.id));

    let (sender, pages) = mpsc::channel(PAGES_WAITING_MAX);
    let abandoned = CancellationToken::new();
    let _until_dropped = abandoned.clone().drop_guard();
    let own = Arc::clone(chain);
    let scratch = scratch.map(PathBuf::from);
    let ids = namespaces.iter().map(|namespace| namespace.id).collect();
    let counting = blocking(move || {
        tally(&own, ids, scratch.as_deref(), pages, depth, &|| !abandoned.is_cancelled())
    });

    let reading = async move {
        for namespace in namespaces {
            let reader =
                Reader { client: client.namespace_of(&namespace), pages: sender.clone(), pace };
            reader.read(manifest.version, pinned.get(&namespace.id).copied(), depth).await?;
        }
        Ok::<_, Error>(())
    };
    Ok(tokio::try_join!(reading, counting)?.1)
}

fn tally(
    chain: &Chain,
    namespaces: BTreeSet<NamespaceId>,
    scratch: Option<&Path>,
    mut pages: mpsc::Receiver<Page>,
    depth: Depth,
    is_wanted: &dyn Fn() -> bool,
) -> Result<Tally, Error> {
    let entries = merge::merged(chain, namespaces, scratch, is_wanted)?;
    let mut rows = entries.filter(|entry| !entry.as_ref().is_ok_and(|entry| entry.value.is_none()));
    let mut saved = rows.next().transpose()?;
    let mut tally = Tally::default();
    while let Some(page) = pages.blocking_recv() {
        for live in &page.entries {
            let mut same = None;
            while let Some(row) = saved.take_if(|row| row.key <= live.key) {
                if row.key == live.key {
                    same = Some(row);
                } else {
                    tally.count(Some(&row), None, &page, depth);
                }
                saved = rows.next().transpose()?;
            }
            tally.count(same.as_ref(), Some(live), &page, depth);
        }

        while let Some(row) = saved.take_if(|row| page.ends == Some(key::namespace_of(&row.key))) {
            tally.count(Some(&row), None, &page, depth);
            saved = rows.next().transpose()?;
        }
    }
    Ok(tally)
}

//! Reads the rows of a backup from the cluster in pages, one namespace after another.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki_client::admin::ChangesOptions;
use kontiki_client::{Client, ScanOptions};
use kontiki_types::lease::Lifetime;
use kontiki_types::namespace::{Namespace, Selection};
use kontiki_types::pinned::{Call, Freshness, Op, Query, Range, Refusal, Revision};
use kontiki_types::{
    Change, Error, ErrorKind, KeyRange, NamespaceId, ReadLevel, Row, Version, key,
};
use tokio::time::Instant;

use super::page::{Page, Pages};
use super::pinned::Continued;
use crate::format::chain::Stored;
use crate::format::manifest::Manifest;
use crate::format::part::Entry;
use crate::format::row::{SavedRow, lifetimes};
use crate::report::{Reporter, millis};

/// A prefetched request that has been left unattended for this long may time out although the
/// cluster is healthy.
const UNATTENDED: Duration = Duration::from_millis(500);

/// Returns the name that the cluster gives to a namespace when it is replaced.
pub(crate) fn replaced_name(id: NamespaceId) -> String {
    format!("replaced-{id}")
}

/// The time since a backup's snapshot. A replica reports the time that a key has left now, so this
/// is added to it.
#[derive(Clone, Copy)]
pub(super) struct Age {
    measured_at: Instant,
    ms: u64,
}

impl Age {
    /// Measures the age by the cluster's clock.
    pub(super) async fn of(client: &Client, manifest: &Manifest) -> Result<Self, Error> {
        let measured_at = Instant::now();
        let ms = client.users().await?.now_ms.saturating_sub(manifest.time_ms());
        Ok(Self { measured_at, ms })
    }

    fn now_ms(self) -> u64 {
        self.ms.saturating_add(millis(self.measured_at.elapsed()))
    }
}

/// Streams the pages of all namespaces. A namespace that `base` lacks is read in full.
pub(super) fn pages(
    client: &Client,
    manifest: &Manifest,
    age: Age,
    base: Option<&Arc<Stored>>,
    reporter: Reporter,
) -> Pages {
    let version = manifest.version;
    let after = manifest.after();
    let is_internal = manifest.has_internal_keys();
    let continued = base.map_or_default(|base| base.manifest.namespace_ids());
    let lowest = *manifest.header(1).versions().start();
    let is_of_all = manifest.only().is_none();
    let all = manifest.namespaces();

    let pinned = manifest.pinned();
    let following =
        all.iter().skip(1).map(|next| key::internal(next.id, b"")).chain([Bytes::new()]);
    let in_base = base.map_or_default(|base| base.manifest.pinned());
    let plan = |(namespace, following): (&Namespace, Bytes)| {
        let compared =
            base.cloned().zip(in_base.get(&namespace.id).copied()).map(|(base, after)| Continued {
                namespace: namespace.clone(),
                base,
                after,
                reporter: reporter.clone(),
            });
        (client.namespace_of(namespace), following, compared)
    };
    let each: Vec<_> = all.iter().zip(following).map(plan).collect();

    let of_one = move |(client, following, compared): (Client, Bytes, Option<Continued>)| {
        let id = client.namespace_id();
        let stored = move |user: Bytes| if is_internal { key::internal(id, &user) } else { user };
        let entry = move |entry: Entry| Entry {
            key: stored(entry.key),
            version: entry.version.max(lowest),
            ..entry
        };
        let page = move |read: Result<Page, Error>| match read {
            Ok(page) => {
                let next = if page.next.is_empty() { following.clone() } else { stored(page.next) };
                let changes = page.changes.into_iter().map(entry).collect();
                Ok(Page { changes, next, ..page })
            }
            Err(error) if error.kind() == ErrorKind::NoNamespace && is_of_all => {
                Ok(Page { next: following.clone(), deleted: Some(id), ..Page::default() })
            }
            Err(error) => Err(error),
        };

        let until_error = |has_failed: &mut bool, read: Result<Page, Error>| {
            std::future::ready((!std::mem::replace(has_failed, read.is_err())).then_some(read))
        };
        let after = continued.contains(&id).then_some(after);
        let read = match (pinned.get(&id), compared) {
            (Some(revision), Some(compared)) => compared.changes(of_pinned(client, *revision)),
            (Some(revision), None) => of_pinned(client, *revision),
            (None, _) => outlasting_pauses(Box::new(move |from| {
                of_namespace(client.clone(), from, after, version, age)
            })),
        };
        read.scan(false, until_error).map(page)
    };

    let client = client.clone();
    let checked = move |page: Page| {
        let vanished =
            page.deleted.and_then(|id| all.iter().find(|namespace| namespace.id == id).cloned());
        unless_replaced(client.clone(), vanished, page, reporter.clone())
    };
    stream::iter(each).flat_map(of_one).and_then(checked).boxed()
}

/// Returns the page unchanged, unless it reports a namespace as deleted although that namespace was
/// replaced, or its id, name or an alias is still served. That case is an error, because the backup
/// would lack a namespace that, to its users, never disappeared.
async fn unless_replaced(
    client: Client,
    vanished: Option<Namespace>,
    page: Page,
    reporter: Reporter,
) -> Result<Page, Error> {
    let Some(old) = vanished else { return Ok(page) };
    let id = old.id;
    let name = &old.name;
    let listed = client.list_namespaces(Selection::All).await?.namespaces;
    let succeeds = |now: &Namespace| {
        now.id == id || now.is_called(name) || old.aliases.iter().any(|alias| now.is_called(alias))
    };
    // A replaced namespace is renamed to `replaced-ID`. That name identifies it even if it had been
    // renamed before the replacement.
    let is_replaced = |now: &Namespace| now.id == id && now.name == replaced_name(id);
    if listed.iter().any(|now| is_replaced(now) || (now.gone_at_ms.is_none() && succeeds(now))) {
        return Err(Error::new(
            ErrorKind::NoNamespace,
            format!("the namespace {name} ({id}) was replaced"),
        ));
    }
    reporter.note(format!("the namespace {name} ({id}) was deleted meanwhile, and is left out"));
    Ok(page)
}

/// Streams the key-value pairs of a pinned (etcd-compatible) namespace at `revision`. Keys have no
/// namespace prefix.
fn of_pinned(client: Client, revision: Revision) -> Pages {
    let first = Range { range: KeyRange::new("", ""), ..Range::first_page(revision) };
    let read = async |(client, asked): (Client, Option<Range>)| {
        let Some(mut asked) = asked else { return Ok(None) };
        let answer = loop {
            let query = Query::Read(Op::Range(asked.clone()).into());
            let answer =
                client.rpc().pinned(Call::Query(query, Freshness::AtLeast(asked.revision))).await?;
            match asked.smaller_page() {
                Some(smaller) if answer.body == Err(Refusal::AnswerTooLarge) => asked = smaller,
                _ => break answer,
            }
        };

        let remedy = "back it up alone with --namespace, or have its clients compact less often";
        let compacted = |_| {
            let what = format!(
                "revision {} of a pinned namespace was compacted during the backup",
                asked.revision
            );
            Error::new(ErrorKind::Version, format!("{what}; {remedy}"))
        };
        let found = answer.into_page().map_err(compacted)?;
        let next = asked.next_page(&found);

        let changes =
            found.pairs.into_iter().filter_map(SavedRow::of_pair).map(Entry::from).collect();
        let start = next.as_ref().map_or_default(|next| next.range.start.clone());
        let page = Page { changes, next: start, ..Page::default() };
        Ok(Some((page, (client, next))))
    };
    stream::try_unfold((client, Some(first)), read).boxed()
}

/// Streams the pages that `open` returns from a key on, and opens them again if they fail after the
/// consumer has paused, as it does during an outage of the backup's store.
fn outlasting_pauses(open: Box<dyn Fn(Bytes) -> Pages + Send>) -> Pages {
    let state = (open(Bytes::new()), open, Bytes::new(), Instant::now(), false);
    let pages =
        stream::try_unfold(state, |(mut pages, open, from, left_at, had_paused)| async move {
            let mut has_paused = had_paused || left_at.elapsed() >= UNATTENDED;
            let mut page = pages.try_next().await;
            if page.is_err() && std::mem::take(&mut has_paused) {
                pages = open(from);
                page = pages.try_next().await;
            }
            let Some(page) = page? else { return Ok(None) };
            let from = page.next.clone();
            Ok(Some((page, (pages, open, from, Instant::now(), has_paused))))
        });
    pages.boxed()
}

/// Streams all rows at `version`, or only the changes since `after`. Keys have no namespace prefix.
fn of_namespace(
    client: Client,
    from: Bytes,
    after: Option<Version>,
    version: Version,
    age: Age,
) -> Pages {
    let read = if let Some(after) = after {
        let changes = client.changes(ChangesOptions::after(after).at(version).range(from, ""));
        changes.map_ok(|page| (page.changes, page.resume)).boxed()
    } else {
        let put = |row: Row| Change { key: row.key, value: Some(row.value), version: row.version };
        let pages =
            client.scan_pages(ScanOptions::range(from, "").level(ReadLevel::Snapshot(version)));
        pages.map_ok(move |page| (page.rows.into_iter().map(put).collect(), page.resume)).boxed()
    };

    let pages = read.map_ok(move |(changes, resume): (Vec<Change>, Option<Bytes>)| {
        let client = client.clone();
        async move {
            let ends = lifetimes(
                &client,
                changes.iter().map(|change| change.key.clone()).collect(),
                version,
            )
            .await?;
            let age_ms = age.now_ms();
            let lifetime = |key: &Bytes| ends.get(key).map(|row| row.remaining(age_ms));
            let entry = |Change { key, value, version }| match lifetime(&key) {
                None => Some(Entry { key, value, version, ttl_ms: None }),
                Some(Lifetime::Timed { ttl_ms }) => {
                    Some(Entry { key, value, version, ttl_ms: Some(ttl_ms) })
                }
                // Keys attached to a lease are not backed up. An incremental backup records them as
                // deleted, so that a restore does not bring back an older value from the base
                // backup.
                Some(Lifetime::Leased(_)) => {
                    after.map(|_| Entry { key, value: None, version, ttl_ms: None })
                }
            };

            let changes = changes.into_iter().filter_map(entry).collect();
            Ok(Page { changes, next: resume.unwrap_or_default(), ..Page::default() })
        }
    });

    // Prefetch the next page.
    pages.try_buffered(2).boxed()
}

//! Leases, and the locks and elections that are built on them.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use kontiki_client::{Client, Error, LeaseStatus, ScanOptions, Version};
use kontiki_types::key::LOCK_MARKER;
use kontiki_types::lease::{Listing, page_of};
use maud::{Markup, html};

use super::PageContent;
use crate::layout::{self, Tone};
use crate::query::Query;
use crate::text;

/// The maximum number of rows in each table: of leases, of locks, and of the keys of one lease.
const ROWS_MAX: usize = 100;

pub(super) async fn list(client: &Client, query: &Query) -> Result<Markup, Error> {
    // Fetch only one page of leases. `Client::leases` would fetch all pages.
    let (mut leases, is_full) = page_of(client.list_leases(Listing::From(query.lease)).await?);
    let after = leases.last().filter(|_| is_full).and_then(|last| last.id.0.checked_add(1));
    leases.retain(|lease| lease.ttl_ms > 0);

    let next = leases.get(ROWS_MAX).map(|lease| lease.id.0).or(after);
    let locks = if query.lease.0 == 0 {
        locks(client, query, &leases, is_full).await
    } else {
        html! {}
    };

    let rows = html! {
        @for lease in leases.iter().take(ROWS_MAX) {
            tr {
                td { a href=(query.link("lease").with("lease", lease.id.to_string().as_bytes())) { code { (lease.id) } } }
                td.wide { (layout::key(&lease.at)) }
                td.number { (lease.key_count) }
                td.number { (text::duration(lease.ttl_ms)) }
                td.number { (text::duration(lease.left_ms)) }
            }
        }
    };
    Ok(html! {
        h1 { "Leases and locks" @if let Some(name) = &query.namespace { small { "namespace " (name) } } }
        (locks)
        h2 { "Leases" }
        @if leases.is_empty() {
            (layout::empty("There are no leases that you may see."))
        } @else {
            (layout::table(&["Lease", "Home key", ">Keys", ">TTL", ">Time left"], rows))
        }
        @if let Some(next) = next {
            (layout::more(&query.link("leases").with("lease", format!("{next:x}").as_bytes()), "Next page"))
        }
    })
}

/// Lists the locks that the leases belong to, those with the most candidates first.
async fn locks(client: &Client, query: &Query, leases: &[LeaseStatus], are_more: bool) -> Markup {
    let mut candidates = BTreeMap::<Bytes, u64>::new();
    for lease in leases.iter().filter(|lease| lease.at.ends_with(LOCK_MARKER.as_bytes()) && lease.key_count > 0) {
        *candidates.entry(lease.at.clone()).or_default() += 1;
    }

    let mut locks: Vec<_> = candidates.into_iter().collect();
    locks.sort_by_key(|(_, candidates)| std::cmp::Reverse(*candidates));
    let are_more = are_more || locks.len() > ROWS_MAX;
    locks.truncate(ROWS_MAX);

    let holders: Vec<_> = locks.iter().map(|(prefix, _)| holder(client, prefix.clone())).collect();
    let holders = join_all(holders).await;
    let rows = html! {
        @for ((prefix, candidates), holder) in locks.iter().zip(holders) {
            tr {
                td.wide {
                    a href=(query.link("keys").with("key", prefix)) { (layout::key(&prefix[..prefix.len() - LOCK_MARKER.len()])) }
                }
                td.number { (candidates - 1) }
                td { (holder.map_or_else(|| "–".to_owned(), text::time_of)) }
                td.number { (holder.map_or_else(|| "–".to_owned(), |version| version.to_string())) }
            }
        }
    };

    html! {
        h2 { "Locks and elections" }
        @if are_more { p.muted { "There are too many leases for one page, so locks and waiters may be missing here." } }
        @if locks.is_empty() {
            (layout::empty("There are no locks that you may see."))
        } @else {
            (layout::table(&["Name", ">Waiting", "Holder queued at", ">Fencing token"], rows))
        }
    }
}

/// Returns the version of the first entry in a lock's wait queue, which is the holder's. Returns `None` if the first page of the
/// scan is empty or fails.
async fn holder(client: &Client, prefix: Bytes) -> Option<Version> {
    let page = client.scan_pages(ScanOptions::prefix(prefix).keys_only().limit(1)).next().await?.ok()?;
    Some(page.rows.first()?.version)
}

pub(super) async fn one(client: &Client, query: &Query) -> Result<PageContent, Error> {
    let head = html! { h1 { "Lease " (query.lease) } };
    let Some(lease) = client.lease_status(query.lease).await? else {
        return Ok(PageContent::Missing(
            html! { (head) (layout::notice(Tone::Note, "The lease has ended, or never existed", "")) },
        ));
    };
    let shown = &lease.keys[..lease.keys.len().min(ROWS_MAX)];
    let rows = html! {
        @for key in shown { tr { td.wide { a.file href=(query.link("value").with("key", key)) { (layout::key(key)) } } } }
    };
    Ok(PageContent::Page(html! {
        (head)
        dl.tiles.compact {
            (layout::tile("Home key", &text::short(&lease.at, 96)))
            (layout::tile("Keys", &lease.key_count.to_string()))
            (layout::tile("TTL", &text::duration(lease.ttl_ms)))
            (layout::tile("Time left", &text::duration(lease.left_ms)))
        }
        @if !shown.is_empty() { (layout::table(&["Key"], rows)) }
        @if (shown.len() as u64) < lease.key_count { p.muted { "These are its first " (shown.len()) " keys." } }
    }))
}

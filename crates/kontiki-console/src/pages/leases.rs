//! The leases, and the keys of one lease.

use kontiki_client::{Client, Error};
use kontiki_types::lease::{Listing, page_of};
use maud::{Html, html};

use super::PageContent;
use crate::layout;
use crate::query::Query;
use crate::text;

/// The maximum number of rows in each table: of leases, and of the keys of one lease.
const ROWS_MAX: usize = 100;

pub(super) async fn list(client: &Client, query: &Query) -> Result<Html, Error> {
    // Fetch only one page of leases. `Client::leases` would fetch all pages.
    let (mut leases, is_full) = page_of(client.list_leases(Listing::From(query.lease)).await?);
    let after = leases.last().filter(|_| is_full).and_then(|last| last.id.0.checked_add(1));
    leases.retain(|lease| lease.ttl_ms > 0);

    let next = leases.get(ROWS_MAX).map(|lease| lease.id.0).or(after);
    let rows = leases.iter().take(ROWS_MAX).map(|lease| {
        html! {
            tr {
                td {
                    a href=(query.link("lease").with("lease", lease.id.to_string())) {
                        code { (lease.id) }
                    }
                }
                td.wide { (layout::key(&lease.at)) }
                td.number { (lease.key_count) }
                td.number { (text::duration(lease.ttl_ms)) }
                td.number { (text::duration(lease.left_ms)) }
            }
        }
    });
    let headings = ["Lease", "Home key", ">Keys", ">TTL", ">Time left"];
    Ok(html! {
        h1 { "Leases" (layout::namespace(query)) }
        (layout::table_or("There are no leases that you may see.", &headings, rows))
        @if let Some(next) = next {
            (layout::more(&query.link("leases").with("lease", format!("{next:x}")), "Next page"))
        }
    })
}

pub(super) async fn one(client: &Client, query: &Query) -> Result<PageContent, Error> {
    let head = html! { h1 { "Lease " (query.lease) (layout::namespace(query)) } };
    let Some(lease) = client.lease_status(query.lease).await? else {
        return Ok(PageContent::missing(head, "The lease has ended, or never existed", ""));
    };
    let shown = &lease.keys[..lease.keys.len().min(ROWS_MAX)];
    let rows = html! {
        @for key in shown {
            tr {
                td.wide {
                    a.file href=(query.link("value").with("key", key)) { (layout::key(key)) }
                }
            }
        }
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
        @if (shown.len() as u64) < lease.key_count {
            p.muted { "These are its first " (shown.len()) " keys." }
        }
    }))
}

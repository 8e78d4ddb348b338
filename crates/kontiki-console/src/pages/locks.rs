//! Locks and elections, with their holders and waiters.

use futures::TryStreamExt as _;
use kontiki_client::{Client, Error};
use kontiki_recipes::inspect::{self, LockEntry};
use maud::{Html, html};

use super::PageContent;
use super::names::{self, NAMES_MAX};
use crate::layout::{self, Tone};
use crate::query::Query;
use crate::{clock, text};

const ENTRIES_MAX: usize = 100;

pub(super) async fn list(client: &Client, query: &Query) -> Result<Html, Error> {
    let after = Some(&query.from[..]).filter(|from| !from.is_empty());
    let page = inspect::locks(client, &query.key, after, NAMES_MAX).await?;
    let rows = page.locks.iter().map(|lock| {
        html! {
            tr {
                td {
                    a href=(query.link("lock").with("key", &lock.name)) {
                        (layout::key(&lock.name))
                    }
                }
                (cells(&lock.holder))
                td.number { (lock.waiters) }
            }
        }
    });
    let headings = ["Name", "Holder", ">Age", ">Fencing token", ">Waiting"];
    Ok(html! {
        h1 { "Locks and elections" }
        (names::form(query))
        (layout::table_or("No lock that you may see is held.", &headings, rows))
        (names::next_page(query, page.next.as_ref()))
    })
}

pub(super) async fn one(client: &Client, query: &Query) -> Result<PageContent, Error> {
    let entries = inspect::lock_entries(client, &query.key, ENTRIES_MAX as u64 + 1)?;
    let entries: Vec<LockEntry> = entries.try_collect().await?;
    let heading = names::heading(query, "Lock");
    if entries.is_empty() {
        return Ok(PageContent::missing(heading, "Nobody holds this lock", ""));
    }

    let rows = html! {
        @for (place, entry) in entries.iter().take(ENTRIES_MAX).enumerate() {
            tr {
                td {
                    a href=(query.link("value").with("key", &entry.key)) {
                        @if place == 0 {
                            (layout::pill(Tone::Good, "holder"))
                        } @else { "waiter " (place) }
                    }
                }
                (cells(entry))
            }
        }
    };
    Ok(PageContent::Page(html! {
        (heading)
        (layout::table(&["Place", "Label", ">Age", ">Fencing token"], rows))
        p.muted {
            "An age counts from the request for the lock."
            @if entries.len() > ENTRIES_MAX { " These are the first " (ENTRIES_MAX) " places." }
        }
    }))
}

fn cells(entry: &LockEntry) -> Html {
    html! {
        td.wide {
            @if entry.label.is_empty() { span.muted { "no label" } } @else {
                (layout::preview(&entry.label, 240))
            }
        }
        td.number title=(text::time_of(entry.version)) {
            @let age_ms = clock::now_ms().saturating_sub(entry.version.ms());
            (layout::known(text::is_time(entry.version).then(|| text::duration(age_ms))))
        }
        td.number.muted { (entry.version) }
    }
}

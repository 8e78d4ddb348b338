//! The audit log, newest row first.

use std::collections::VecDeque;

use futures::TryStreamExt as _;
use kontiki_client::{Client, Error};
use maud::{Html, html};

use crate::query::Query;
use crate::{layout, text};

const ROWS_MAX: usize = 50;

pub(super) async fn page(client: &Client, query: &Query) -> Result<Html, Error> {
    // The audit log can only be read forward, so showing the newest page means reading the whole
    // log, at most `AUDIT_ROWS_MAX` rows. One extra row is kept, to show whether there is an older
    // page.
    let mut stream = client
        .audit(query.before.map_or(0, |before| before.saturating_sub(ROWS_MAX as u64 + 2)), false);
    let mut rows = VecDeque::new();
    while let Some(row) =
        stream.try_next().await?.filter(|row| query.before.is_none_or(|before| row.number < before))
    {
        if rows.len() > ROWS_MAX {
            rows.pop_back();
        }
        rows.push_front(row);
    }

    let cells = rows.iter().take(ROWS_MAX).map(|row| {
        html! {
            tr {
                td.number.muted { (row.number) }
                td { (text::time(row.at_ms)) }
                td { (row.user) }
                td.wide { (row.change) }
            }
        }
    });

    Ok(html! {
        h1 { "Audit" small { "changes to users, namespaces, access and membership" } }
        (layout::table_or("Nothing has been recorded.", &[">Row", "Time", "User", "Change"], cells))
        @if let Some(older) = rows.get(ROWS_MAX) {
            @let before = (older.number + 1).to_string();
            (layout::more(&query.link("audit").with("before", before), "Older rows"))
        }
    })
}

//! What the lists of tables, queues and locks share: their form, and the search for names.

use std::time::Duration;

use bytes::Bytes;
use kontiki_client::admin::key;
use kontiki_client::{Client, Error};
use kontiki_recipes::inspect::{Kind, Search};
use maud::{Html, html};

use crate::layout;
use crate::query::Query;

pub(super) const NAMES_MAX: usize = 50;
const SEARCH_BUDGET: Duration = Duration::from_millis(400);

/// One page of the names of tables or queues.
pub(super) struct Names {
    pub(super) names: Vec<Bytes>,
    has_more: bool,
    is_complete: bool,
}

impl Names {
    pub(super) async fn find(client: &Client, query: &Query, kind: Kind) -> Result<Self, Error> {
        let mut search = Search::new(client, &query.key);
        let found = search.next_within(SEARCH_BUDGET).await?;
        let wanted =
            found.into_iter().filter(|found| found.kind == kind && found.name > query.from);

        let mut names: Vec<_> = wanted.map(|found| found.name).take(NAMES_MAX + 1).collect();
        let has_more = names.len() > NAMES_MAX;
        names.truncate(NAMES_MAX);
        Ok(Self { names, has_more, is_complete: search.is_complete() })
    }

    /// Renders the list of a page, which has one of `rows` for each name.
    pub(super) fn render(&self, query: &Query, headings: &[&str], rows: Vec<Html>) -> Html {
        let detail = "The namespace has too many other keys to read them all now. Enter the start \
                      of a name to search fewer.";
        let none = format!("No {} were found among the keys that you may read.", query.page);
        html! {
            (form(query))
            @if !self.is_complete { (layout::incomplete(detail)) }
            (layout::table_or(&none, headings, rows))
            (next_page(query, self.names.last().filter(|_| self.has_more)))
        }
    }
}

pub(super) fn form(query: &Query) -> Html {
    html! {
        form {
            input type="hidden" name="page" value=(query.page);
            label.wide {
                "Name starts with" input name="typed" value=(
                    key::escape(&query.key)
                ) spellcheck="false";
            }
            (layout::namespace_field(query))
            button { "Show" }
        }
    }
}

/// Links to the names after `last`, if there are any.
pub(super) fn next_page(query: &Query, last: Option<&Bytes>) -> Html {
    html! {
        @if let Some(last) = last {
            (layout::more(
                &query.link(&query.page).with("key", &query.key).with("from", last),
                "Next page",
            ))
        }
    }
}

/// Renders the heading of the page about one table, queue or lock.
pub(super) fn heading(query: &Query, kind: &str) -> Html {
    html! { h1 { (kind) span.key { (key::escape(&query.key)) } (layout::namespace(query)) } }
}

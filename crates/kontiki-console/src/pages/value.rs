//! One key: its value as text or as a hex dump, its earlier versions, and the value as a file.

use kontiki_client::{Client, Error, ReadLevel, Row, Ttl, Version};
use maud::{Markup, html};

use super::{ANY_AGE, PageContent, keys, may_read_stale, stale_notice};
use crate::layout::{self, Tone};
use crate::query::Query;
use crate::text;

/// The maximum number of bytes of a value that a page shows as text or as a hex dump. The download has the whole value.
const TEXT_BYTES_MAX: usize = 32 * 1024;
const DUMP_BYTES_MAX: usize = 1024;
const FILE_NAME_BYTES_MAX: usize = 64;

pub(super) async fn page(client: &Client, query: &Query) -> Result<PageContent, Error> {
    let level = query.at.map_or(ReadLevel::Linearizable, ReadLevel::Snapshot);
    let (seen, is_stale) = match client.get_with(query.key.clone(), level).await {
        Err(error) if may_read_stale(query, &error) && query.page != "download" => {
            (client.get_with(query.key.clone(), ANY_AGE).await.map_err(|_| error)?, true)
        }
        seen => (seen?, false),
    };

    let head = html! {
        h1 { "Value" @if let Some(at) = query.at { small { "as of version " (at) } } }
        (keys::path(query))
        @if is_stale { (stale_notice(seen.age_ms)) }
    };

    let newest =
        html! { @if query.at.is_some() { a.button href=(query.link("value").with("key", &query.key)) { "Newest version" } } };
    let Some(row) = seen.value else {
        let title = if query.at.is_some() { "The key did not exist at this version" } else { "The key does not exist" };
        return Ok(PageContent::Missing(html! { (head) (layout::notice(Tone::Note, title, "")) p.actions { (newest) } }));
    };
    if query.page == "download" {
        return Ok(PageContent::File(row.value));
    }

    // The value is worth showing even if its expiry cannot be read.
    let has_ttl = query.at.is_none() && !is_stale;
    let ttl = if has_ttl { client.ttl(query.key.clone()).await.ok().flatten() } else { None };
    let earlier = query.link("value").with("key", &query.key).at(Version(row.version.0.saturating_sub(1)));
    Ok(PageContent::Page(html! {
        (head)
        (facts(query, &row, ttl))
        p.actions {
            a.button rel="prev" href=(earlier) { "Earlier version" }
            (newest)
            a.button href=(query.link_to_key("download", &query.key)) { "Download" }
        }
        (contents(&row.value))
    }))
}

fn facts(query: &Query, row: &Row, ttl: Option<Ttl>) -> Markup {
    html! {
        dl.tiles.compact {
            (layout::tile("Size", &text::size(row.value.len() as u64)))
            (layout::tile("Written", &text::time_of(row.version)))
            (layout::tile("Version", &row.version.to_string()))
            @match ttl {
                Some(Ttl::Unlimited) => { (layout::tile("Expires", "never")) }
                Some(Ttl::Remaining(left)) => { (layout::tile("Expires in", &text::duration(left.as_millis() as u64))) }
                Some(Ttl::Leased(id)) => {
                    div.card {
                        dt { "Expires with lease" }
                        dd { a href=(query.link("lease").with("lease", id.to_string().as_bytes())) { (id) } }
                    }
                }
                _ => {}
            }
        }
    }
}

fn contents(value: &[u8]) -> Markup {
    let (shown, shown_bytes, class) = match text::as_text(value) {
        Some(whole) => {
            let end = (0..=whole.len().min(TEXT_BYTES_MAX)).rfind(|end| whole.is_char_boundary(*end)).unwrap_or_default();
            (whole[..end].to_owned(), end, "card text")
        }
        None => (text::hex_dump(&value[..value.len().min(DUMP_BYTES_MAX)]), DUMP_BYTES_MAX, "card scroll"),
    };
    html! {
        @if value.is_empty() {
            (layout::empty("The value is empty."))
        } @else {
            @if shown_bytes < value.len() {
                p.muted { "These are the first " (text::size(shown_bytes as u64)) ". The download has the whole value." }
            }
            // Browsers drop a leading line break in `pre`, so add one to preserve a value that starts with a line break.
            pre class=(class) { "\n" (shown) }
        }
    }
}

/// Derives the name of a download from the last part of its key.
pub(super) fn file_name(key: &[u8]) -> String {
    let last = key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    let safe = |byte: &u8| if byte.is_ascii_alphanumeric() || b".-".contains(byte) { char::from(*byte) } else { '_' };
    format!("value-{}", last.iter().take(FILE_NAME_BYTES_MAX).map(safe).collect::<String>())
}

//! One key: its value as text or as a hex dump, its earlier versions, and the value as a file.

use kontiki_client::admin::{NamespaceId, key};
use kontiki_client::namespace::DEFAULT_NAME;
use kontiki_client::{Client, Error, ErrorKind, ReadLevel, Row, Seen, Ttl, Version};
use kontiki_recipes::inspect::{TableKey, TablePart, format_tuple};
use maud::{Html, html};

use super::{PageContent, keys, namespace_of, stale_notice};
use crate::layout::{self, Tone};
use crate::query::{Link, Query};
use crate::{history, text};

/// The maximum number of bytes of a value that a page shows as text or as a hex dump. The download
/// has the whole value.
const TEXT_BYTES_MAX: usize = 32 * 1024;
const DUMP_BYTES_MAX: usize = 1024;
const FILE_NAME_BYTES_MAX: usize = 64;

pub(super) async fn page(client: &Client, query: &Query) -> Result<PageContent, Error> {
    let ((seen, deleted), is_stale) =
        history::read_as_of(client, query.at, |level| read(client, query, level)).await?;
    let namespace = namespace_name(client, query).await;
    let head = html! {
        h1 {
            "Value" small {
                "namespace " (namespace)
                @if let Some(at) = query.at { " · as of " (text::moment(at)) }
            }
        }
        (keys::path(query))
        @if is_stale { (stale_notice(seen.age_ms)) }
        (whole_key(query))
    };

    let newest = html! {
        @if query.at.is_some() {
            a.button href=(query.link("value").with("key", &query.key)) { "Newest version" }
        }
    };
    let Some(row) = seen.value else {
        let title = match query.at {
            Some(_) => "The key did not exist then",
            None if is_stale => "This replica does not have the key",
            None => "The key does not exist",
        };
        let detail = match deleted {
            Ok(Some(version)) if text::is_time(version) => {
                format!("It was deleted at {}.", text::moment(version))
            }
            Ok(Some(version)) => format!("It was deleted by version {version}."),
            Ok(None) => "The retained history has no earlier value.".to_owned(),
            Err(_) => String::new(),
        };
        return Ok(PageContent::Missing(html! {
            (head)
            (layout::notice(Tone::Note, title, &detail))
            @if deleted.is_err() {
                (layout::incomplete(
                    "The key's history could not be read, so it may have had an earlier value.",
                ))
            }
            p.actions {
                @if let Ok(Some(version)) = deleted {
                    a.button rel="prev" href=(before(query, version)) { "Last value" }
                }
                (newest)
            }
        }));
    };

    // The value is worth showing even if its expiry cannot be read.
    let is_newest = query.at.is_none() && !is_stale;
    let ttl = if is_newest { client.ttl(&query.key).await.ok().flatten() } else { None };
    Ok(PageContent::Page(html! {
        (head)
        (facts(query, &row, ttl))
        p.actions {
            a.button rel="prev" href=(before(query, row.version)) { "Earlier version" }
            (newest)
            a.button href=(query.link_to_key("download", &query.key)) { "Download" }
        }
        (contents(&row.value))
    }))
}

pub(super) async fn download(client: &Client, query: &Query) -> Result<PageContent, Error> {
    match history::read_as_of(client, query.at, |level| client.get_with(&query.key, level)).await? {
        (_, true) => Err(Error::new(
            ErrorKind::Unavailable,
            "no leader has answered, so the file could be out of date",
        )),
        (Seen { value: Some(row), .. }, false) => {
            Ok(PageContent::File { name: query.key.clone(), value: row.value })
        }
        (Seen { value: None, .. }, false) => page(client, query).await,
    }
}

/// Reads the key, and if it is absent, the version that has deleted it.
async fn read(
    client: &Client,
    query: &Query,
    level: ReadLevel,
) -> Result<(Seen<Option<Row>>, Result<Option<Version>, Error>), Error> {
    let at = if let ReadLevel::Snapshot(version) = &level { Some(*version) } else { None };
    let seen = client.get_with(&query.key, level).await?;
    let deleted = if seen.value.is_none() {
        history::deletion(client, &query.key, at).await
    } else {
        Ok(None)
    };
    Ok((seen, deleted))
}

async fn namespace_name(client: &Client, query: &Query) -> String {
    let id = client.namespace_id();
    match &query.namespace {
        Some(name) => name.clone(),
        None if id == NamespaceId::DEFAULT => DEFAULT_NAME.to_owned(),
        None => namespace_of(client, query).await.map_or_else(|| id.to_string(), |one| one.name),
    }
}

/// Links to the key as it was just before a version.
fn before(query: &Query, version: Version) -> Link {
    query.link("value").with("key", &query.key).at(Version(version.0.saturating_sub(1)))
}

/// Shows the key as it can be typed, and what it is in its table.
fn whole_key(query: &Query) -> Html {
    html! {
        dl.card.whole {
            dt { "Key" }
            dd { code.key { (key::escape(&query.key)) } }
            @if let Some(TableKey { table, part, tuple }) = TableKey::parse(&query.key) {
                dt { "Table" }
                dd {
                    a href=(query.link("table").with("key", table)) {
                        (layout::key(table.as_bytes()))
                    }
                    @match part {
                        TablePart::Row => { ", row " code.key { (format_tuple(tuple)) } }
                        TablePart::Entry(index) => {
                            ", entry " code.key { (format_tuple(tuple)) }
                            " of the index " (layout::key(index.as_bytes()))
                        }
                        TablePart::Record | TablePart::Witness => {}
                    }
                }
            }
        }
    }
}

fn facts(query: &Query, row: &Row, ttl: Option<Ttl>) -> Html {
    html! {
        dl.tiles.compact {
            (layout::tile("Size", &text::size(row.value.len() as u64)))
            (layout::tile("Written", &text::time_of(row.version)))
            (layout::tile("Version", &row.version.to_string()))
            @match ttl {
                Some(Ttl::Unlimited) => { (layout::tile("Expires", "never")) }
                Some(Ttl::Remaining(left)) => {
                    (layout::tile("Expires in", &text::duration(left.as_millis() as u64)))
                }
                Some(Ttl::Leased(id)) => {
                    div.card {
                        dt { "Expires with lease" }
                        dd { a href=(query.link("lease").with("lease", id.to_string())) { (id) } }
                    }
                }
                None if query.at.is_none() => { (layout::tile_if_known("Expires", None)) }
                _ => {}
            }
        }
    }
}

pub(super) fn contents(value: &[u8]) -> Html {
    let (shown, shown_bytes, class) = match text::as_text(value) {
        Some(whole) => {
            let start = text::start_of(whole, TEXT_BYTES_MAX);
            let shown =
                if text::is_json(whole) { text::indent_json(start) } else { start.to_owned() };
            (shown, start.len(), "card text")
        }
        None => (
            text::hex_dump(&value[..value.len().min(DUMP_BYTES_MAX)]),
            DUMP_BYTES_MAX,
            "card scroll",
        ),
    };
    html! {
        @if value.is_empty() {
            (layout::empty("The value is empty."))
        } @else {
            @if shown_bytes < value.len() {
                p.muted {
                    "These are the first " (
                        text::size(shown_bytes as u64)
                    ) ". The download has the whole value."
                }
            }
            // Browsers drop a leading line break in `pre`, so add one to preserve a value that
            // starts with a line break.
            pre class=(class) { "\n" (shown) }
        }
    }
}

/// Derives the name of a download from the last part of its key.
pub(super) fn file_name(key: &[u8]) -> String {
    let last = key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    let safe = |byte: &u8| {
        if byte.is_ascii_alphanumeric() || b".-".contains(byte) { char::from(*byte) } else { '_' }
    };
    format!("value-{}", last.iter().take(FILE_NAME_BYTES_MAX).map(safe).collect::<String>())
}

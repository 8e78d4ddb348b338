//! The keys under a prefix, folder by folder and page by page.

use kontiki_client::access::Right;
use kontiki_client::namespace::Selection;
use kontiki_client::{Client, Error, ErrorKind, ReadLevel};
use maud::{Markup, html};

use super::{ANY_AGE, may_read_stale, stale_notice};
use crate::listing::{Entry, Listing};
use crate::query::{Link, Query};
use crate::{layout, text};

/// The maximum number of folders in the breadcrumb path above a listing.
const CRUMBS_MAX: usize = 12;

pub(super) async fn page(client: &Client, query: &Query) -> Result<Markup, Error> {
    if client.map().partitions.is_empty() {
        client.refresh_map().await?;
    }

    let level = query.at.map_or(ReadLevel::Linearizable, ReadLevel::Snapshot);
    let (listing, is_stale) = match Listing::read(client, &query.key, &query.from, &level).await {
        Err(error) if may_read_stale(query, &error) => {
            (Listing::read(client, &query.key, &query.from, &ANY_AGE).await.map_err(|_| error)?, true)
        }
        // Replace the node's error message. That message names the range of one internal scan, whose bounds the caller may not
        // know.
        Err(error) if error.kind() == ErrorKind::Denied => {
            let why = "listing needs valid credentials, and the right to read every key with this prefix";
            return Err(Error::new(ErrorKind::Denied, why));
        }
        listing => (listing?, false),
    };

    Ok(html! {
        h1 { "Keys" }
        (form(query))
        @if is_stale { (stale_notice(listing.age_ms)) }
        (path(query))
        @if !listing.entries.is_empty() {
            (layout::table(&["Key", "Written", ">Version"], html! { @for entry in &listing.entries { (row(query, entry)) } }))
        } @else if listing.next.is_some() {
            (layout::empty("The search has found no key so far. It continues on the next page."))
        } @else if query.from.is_empty() {
            (layout::empty("There are no keys here."))
        } @else {
            (layout::empty("There are no more keys."))
        }
        @if let Some(next) = &listing.next {
            (layout::more(&query.link_to_key("keys", &query.key).with("from", &next[query.key.len()..]), "Next page"))
        }
    })
}

fn row(query: &Query, entry: &Entry) -> Markup {
    // Show each key relative to the listed folder. A key that equals the folder's prefix is shown in full.
    let folder_bytes = query.key.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
    let name = if entry.key.len() == folder_bytes { &entry.key[..] } else { &entry.key[folder_bytes..] };
    html! {
        tr {
            @if let Some(version) = entry.version {
                td.wide { a.file href=(query.link_to_key("value", &entry.key)) { (layout::key(name)) } }
                td.muted { (text::time_of(version)) }
                td.number.muted { (version) }
            } @else {
                td.wide colspan="3" { a.folder href=(query.link_to_key("keys", &entry.key)) { (layout::key(name)) } }
            }
        }
    }
}

pub(super) fn form(query: &Query) -> Markup {
    html! {
        form {
            input type="hidden" name="page" value="keys";
            label.wide {
                "Prefix"
                input name="typed" value=(text::escape(&query.key)) placeholder="user/ or \\x00\\xff" spellcheck="false";
            }
            label { "Namespace" input name="namespace" value=[query.namespace.as_ref()] spellcheck="false"; }
            label { "As of" input name="at" value=[query.at] placeholder="version or time" spellcheck="false"; }
            button { "Show" }
        }
    }
}

/// Shows the key or prefix of the query, with a link to each folder that contains it.
pub(super) fn path(query: &Query) -> Markup {
    let key = &query.key[..];
    let mut offsets = vec![0];
    offsets.extend((1..key.len()).filter(|end| key[end - 1] == b'/').take(CRUMBS_MAX));
    html! {
        p.path {
            a href=(query.link_to_key("keys", b"")) { "All keys" }
            @for pair in offsets.windows(2) {
                a href=(query.link_to_key("keys", &key[..pair[1]])) { (layout::key(&key[pair[0]..pair[1]])) }
            }
            @if !key.is_empty() { span { (layout::key(&key[offsets[offsets.len() - 1]..])) } }
        }
    }
}

/// Lists the prefixes that the caller may read, as a hint for a user who was denied a listing. It is only a hint, so an error
/// yields empty markup.
pub(super) async fn readable(client: &Client) -> Markup {
    let (Ok(users), Ok(list)) = (client.users().await, client.list_namespaces(Selection::All).await) else { return html! {} };
    let grants = users.users.values().flat_map(|user| &user.grants);
    let places = grants.filter(|grant| matches!(grant.right(), Right::Read | Right::Admin)).filter_map(|grant| {
        let namespace = list.namespaces.iter().find(|namespace| Some(namespace.id) == grant.namespace())?;
        Some((&namespace.name, grant.prefix()?))
    });
    let places: Vec<_> = places.collect();
    let rows = html! {
        @for (name, prefix) in &places {
            tr {
                td { (name) }
                td.wide {
                    a.folder href=(Link::to("keys").with("namespace", name.as_bytes()).with("key", prefix)) {
                        @if prefix.is_empty() { "All keys" } @else { (layout::key(prefix)) }
                    }
                }
            }
        }
    };
    html! { @if !places.is_empty() { h2 { "What you may read" } (layout::table(&["Namespace", "Prefix"], rows)) } }
}

//! Selects the page for a query, and turns a failure into a page that explains it.

mod audit;
mod keys;
mod leases;
mod namespaces;
mod nodes;
mod overview;
mod partitions;
mod picture;
mod slow;
mod transactions;
mod value;

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use http::{HeaderValue, Response, StatusCode};
use kontiki_client::{Client, Error, ErrorKind, ReadLevel};
use maud::{Markup, html};
use tokio::time::timeout;

use crate::health::Health;
use crate::layout::{self, SECTIONS, Tone};
use crate::problems::Problems;
use crate::query::Query;
use crate::text;

/// The total time limit for all client calls that one page makes.
const PAGE_MAX: Duration = Duration::from_secs(4);
/// The read level for keys whose partition has no leader. It accepts data of any staleness.
const ANY_AGE: ReadLevel = ReadLevel::BoundedStale { age_ms_max: u64::MAX };

pub(crate) fn response(status: StatusCode, content_type: &'static str, body: Bytes) -> Response<Bytes> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(crate) async fn respond(client: &Client, shows_keys: bool, query: &str) -> Response<Bytes> {
    let (query, refused) = Query::parse(query);
    let section = match query.page.as_str() {
        "style" => return response(StatusCode::OK, "text/css; charset=utf-8", include_str!("style.css").into()),
        "icon" => return response(StatusCode::OK, "image/svg+xml", include_str!("icon.svg").into()),
        "" => "overview",
        "value" | "download" => "keys",
        "lease" => "leases",
        page => page,
    };

    let framed = |status, content: Markup| {
        let page = layout::frame(&query, section, shows_keys, &content);
        response(status, "text/html; charset=utf-8", page.into_string().into())
    };
    if !SECTIONS.iter().any(|(page, _, has_keys)| *page == section && (shows_keys || !has_keys)) {
        return framed(StatusCode::NOT_FOUND, layout::notice(Tone::Note, "There is no such page at this address", ""));
    }

    let late = |_| Err(Error::new(ErrorKind::Unavailable, format!("no answer within {} s", PAGE_MAX.as_secs())));
    let answer = match refused {
        Some(why) => Err(Error::new(ErrorKind::Invalid, why)),
        None => timeout(PAGE_MAX, answer(client, shows_keys, &query)).await.unwrap_or_else(late),
    };

    match answer {
        Ok(PageContent::Page(content)) => framed(StatusCode::OK, content),
        Ok(PageContent::Missing(content)) => framed(StatusCode::NOT_FOUND, content),
        Ok(PageContent::File(value)) => {
            let mut file = response(StatusCode::OK, "application/octet-stream", value);
            // The header needs no escaping, because the file name has only letters, digits, dots, dashes and underscores.
            let header = HeaderValue::try_from(format!("attachment; filename=\"{}\"", value::file_name(&query.key)));
            file.headers_mut().insert(CONTENT_DISPOSITION, header.unwrap_or(HeaderValue::from_static("attachment")));
            file
        }
        Err(error) => {
            let (status, notice) = explained(&error);
            let context = match error.kind() {
                ErrorKind::Denied if section == "keys" => keys::readable(client).await,
                ErrorKind::Unavailable => match Health::survey(client, shows_keys).await {
                    Ok(health) => Problems::of(&health).render(),
                    Err(_) => html! {},
                },
                _ => html! {},
            };
            framed(status, html! { @if section == "keys" { (keys::form(&query)) } (notice) (context) })
        }
    }
}

enum PageContent {
    Page(Markup),
    /// A page about a key or a lease that does not exist.
    Missing(Markup),
    File(Bytes),
}

async fn answer(client: &Client, shows_keys: bool, query: &Query) -> Result<PageContent, Error> {
    Ok(PageContent::Page(match query.page.as_str() {
        "keys" => keys::page(&in_namespace(client, query).await?, query).await?,
        "value" | "download" => return value::page(&in_namespace(client, query).await?, query).await,
        "leases" => leases::list(&in_namespace(client, query).await?, query).await?,
        "lease" => return leases::one(&in_namespace(client, query).await?, query).await,
        "transactions" => transactions::page(client).await?,
        "slow" => slow::page(client).await?,
        "namespaces" => namespaces::page(client, shows_keys).await?,
        "audit" => audit::page(client, query).await?,
        page => {
            let health = Health::survey(client, shows_keys).await?;
            match page {
                "nodes" => nodes::page(&health),
                "partitions" => partitions::page(&health, shows_keys),
                _ => overview::page(&health),
            }
        }
    }))
}

async fn in_namespace(client: &Client, query: &Query) -> Result<Client, Error> {
    match &query.namespace {
        Some(name) => client.namespace(name).await,
        None => Ok(client.clone()),
    }
}

fn explained(error: &Error) -> (StatusCode, Markup) {
    let (status, tone, title) = match error.kind() {
        ErrorKind::Denied => (StatusCode::FORBIDDEN, Tone::Warning, "You may not see this page"),
        ErrorKind::Invalid => (StatusCode::BAD_REQUEST, Tone::Warning, "The request is invalid"),
        ErrorKind::NoNamespace => (StatusCode::NOT_FOUND, Tone::Warning, "There is no such namespace"),
        ErrorKind::Version => (StatusCode::NOT_FOUND, Tone::Note, "This version is outside the retained history"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, Tone::Critical, "The cluster cannot serve this page now"),
    };
    (status, layout::notice(tone, title, &error.to_string()))
}

/// Returns whether a read of the newest data failed in a way that a stale read may avoid.
fn may_read_stale(query: &Query, error: &Error) -> bool {
    query.at.is_none() && error.kind() == ErrorKind::Unavailable
}

fn stale_notice(age_ms: u64) -> Markup {
    let detail = format!("No leader has answered, so this is one replica's data. It is at most {} old.", text::duration(age_ms));
    layout::notice(Tone::Warning, "This may be out of date", &detail)
}

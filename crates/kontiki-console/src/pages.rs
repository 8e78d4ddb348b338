//! Selects the page for a query, and turns a failure into a page that explains it.

mod audit;
mod keys;
mod leases;
mod locks;
mod names;
mod namespaces;
mod nodes;
mod overview;
mod partitions;
mod picture;
mod queues;
mod slow;
mod tables;
mod transactions;
mod value;

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE, REFRESH};
use http::{HeaderValue, Response, StatusCode};
use kontiki_client::{Client, Error, ErrorKind};
use maud::{Html, html};
use tokio::time::timeout;

use crate::health::Health;
use crate::layout::{self, SECTIONS, Tone};
use crate::problems::Problems;
use crate::query::Query;
use crate::text;

/// The total time limit for all client calls that one page makes.
const PAGE_MAX: Duration = Duration::from_secs(4);
/// The seconds after which a browser loads the overview, or a page about an outage, again.
const REFRESH_S: &str = "5";

pub(crate) fn response(
    status: StatusCode,
    content_type: &'static str,
    body: Bytes,
) -> Response<Bytes> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(crate) async fn respond(client: &Client, shows_keys: bool, query: &str) -> Response<Bytes> {
    let (query, refused) = Query::parse(query);
    let section = match query.page.as_str() {
        "style" => {
            return response(
                StatusCode::OK,
                "text/css; charset=utf-8",
                include_str!("style.css").into(),
            );
        }
        "icon" => {
            return response(StatusCode::OK, "image/svg+xml", include_str!("icon.svg").into());
        }
        "" => "overview",
        "value" | "download" => "keys",
        "table" => "tables",
        "queue" => "queues",
        "lock" => "locks",
        "lease" => "leases",
        page => page,
    };

    let framed = |status, content: Html| {
        let page = layout::frame(&query, section, shows_keys, &content);
        response(status, "text/html; charset=utf-8", page.into_string().into())
    };
    if !SECTIONS.iter().any(|(page, _, has_keys)| *page == section && (shows_keys || !has_keys)) {
        return framed(
            StatusCode::NOT_FOUND,
            layout::notice(Tone::Note, "There is no such page at this address", ""),
        );
    }

    let late = |_| {
        Err(Error::new(
            ErrorKind::Unavailable,
            format!("no answer within {} s", PAGE_MAX.as_secs()),
        ))
    };
    let answer = match refused {
        Some(why) => Err(Error::new(ErrorKind::Invalid, why)),
        None => timeout(PAGE_MAX, answer(client, shows_keys, &query)).await.unwrap_or_else(late),
    };

    match answer {
        Ok(PageContent::Page(content)) => framed(StatusCode::OK, content),
        Ok(PageContent::Refreshing(content)) => refreshing(framed(StatusCode::OK, content)),
        Ok(PageContent::Missing(content)) => framed(StatusCode::NOT_FOUND, content),
        Ok(PageContent::File(value)) => {
            let mut file = response(StatusCode::OK, "application/octet-stream", value);
            // The header needs no escaping, because the file name has only letters, digits, dots,
            // dashes and underscores.
            let header = HeaderValue::try_from(format!(
                "attachment; filename=\"{}\"",
                value::file_name(&query.key)
            ));
            file.headers_mut().insert(
                CONTENT_DISPOSITION,
                header.unwrap_or(HeaderValue::from_static("attachment")),
            );
            file
        }
        Err(error) if error.kind() == ErrorKind::Unavailable => refreshing(framed(
            StatusCode::SERVICE_UNAVAILABLE,
            outage(client, shows_keys, &error).await,
        )),
        Err(error) => {
            let form = match query.page.as_str() {
                "keys" | "value" | "download" => keys::form(&query),
                "tables" | "queues" | "locks" => names::form(&query),
                _ => html! {},
            };
            let readable = if shows_keys && error.kind() == ErrorKind::Denied {
                keys::readable(client).await
            } else {
                None
            };
            let has_chosen = !query.key.is_empty()
                || !matches!(query.page.as_str(), "" | "keys" | "tables" | "queues");
            match readable {
                // A user who has asked for nothing in particular is shown the way, and no refusal.
                Some(readable) if !has_chosen => {
                    framed(StatusCode::OK, html! { (form) (readable) })
                }
                readable => {
                    let (status, notice) = explained(&error);
                    framed(status, html! { (form) (notice) (readable.unwrap_or_default()) })
                }
            }
        }
    }
}

fn refreshing(mut response: Response<Bytes>) -> Response<Bytes> {
    response.headers_mut().insert(REFRESH, HeaderValue::from_static(REFRESH_S));
    response
}

enum PageContent {
    Page(Html),
    /// A page that the browser loads again by itself.
    Refreshing(Html),
    /// A page about something that does not exist.
    Missing(Html),
    File(Bytes),
}

impl PageContent {
    fn refreshing_if(condition: bool, content: Html) -> Self {
        if condition { Self::Refreshing(content) } else { Self::Page(content) }
    }
}

async fn answer(client: &Client, shows_keys: bool, query: &Query) -> Result<PageContent, Error> {
    Ok(PageContent::Page(match query.page.as_str() {
        "keys" => return keys::page(&in_namespace(client, query).await?, query).await,
        "value" => return value::page(&in_namespace(client, query).await?, query).await,
        "download" => return value::download(&in_namespace(client, query).await?, query).await,
        "tables" => tables::list(&in_namespace(client, query).await?, query).await?,
        "table" => return tables::one(&in_namespace(client, query).await?, query).await,
        "queues" => queues::list(&in_namespace(client, query).await?, query).await?,
        "queue" => return queues::one(&in_namespace(client, query).await?, query).await,
        "locks" => locks::list(&in_namespace(client, query).await?, query).await?,
        "lock" => return locks::one(&in_namespace(client, query).await?, query).await,
        "leases" => leases::list(&in_namespace(client, query).await?, query).await?,
        "lease" => return leases::one(&in_namespace(client, query).await?, query).await,
        "transactions" => transactions::page(client).await?,
        "slow" => slow::page(client).await?,
        "namespaces" => namespaces::page(client, shows_keys).await?,
        "audit" => audit::page(client, query).await?,
        page => {
            let health = Health::survey(client, shows_keys).await?;
            let has_problems = !Problems::of(&health).are_harmless();
            return Ok(match page {
                "nodes" => PageContent::refreshing_if(has_problems, nodes::page(&health)),
                "partitions" => {
                    PageContent::refreshing_if(has_problems, partitions::page(&health, shows_keys))
                }
                _ => PageContent::Refreshing(overview::page(&health)),
            });
        }
    }))
}

async fn in_namespace(client: &Client, query: &Query) -> Result<Client, Error> {
    match &query.namespace {
        Some(name) => client.namespace(name).await,
        None => Ok(client.clone()),
    }
}

fn explained(error: &Error) -> (StatusCode, Html) {
    let (status, tone, title) = match error.kind() {
        ErrorKind::Denied => (StatusCode::FORBIDDEN, Tone::Warning, "You may not see this page"),
        ErrorKind::Invalid => (StatusCode::BAD_REQUEST, Tone::Warning, "The request is invalid"),
        ErrorKind::NoNamespace => {
            (StatusCode::NOT_FOUND, Tone::Warning, "There is no such namespace")
        }
        ErrorKind::Version => {
            (StatusCode::NOT_FOUND, Tone::Note, "This version is outside the retained history")
        }
        _ => (
            StatusCode::SERVICE_UNAVAILABLE,
            Tone::Critical,
            "The cluster cannot serve this page now",
        ),
    };
    (status, layout::notice(tone, title, &error.to_string()))
}

/// Explains why the cluster has not answered. The error of the call is shown only if no problem of
/// the cluster does that.
async fn outage(client: &Client, shows_keys: bool, error: &Error) -> Html {
    let problems =
        Health::survey(client, shows_keys).await.ok().map(|health| Problems::of(&health));
    let problems = problems.filter(|problems| !problems.are_harmless());
    let is_explained = problems.as_ref().is_some_and(Problems::are_critical);
    let detail = if is_explained { String::new() } else { error.to_string() };
    html! {
        (layout::notice(Tone::Critical, "The cluster cannot serve this page now", &detail))
        @if let Some(problems) = &problems { (problems.render_briefly()) }
        p.muted { "This page tries again every " (REFRESH_S) " s." }
    }
}

fn stale_notice(age_ms: u64) -> Html {
    let detail = format!(
        "No leader has answered, so this is one replica's data. It is at most {} old.",
        text::duration(age_ms)
    );
    layout::notice(Tone::Warning, "This may be out of date", &detail)
}

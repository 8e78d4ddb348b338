//! Selects the page for a query, and turns a failure into a page that explains it.

mod audit;
mod job;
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
use futures::future::join;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use http::{HeaderValue, Response, StatusCode};
use kontiki_client::admin::{Quotas, Severity};
use kontiki_client::namespace::{Namespace, Selection};
use kontiki_client::{Client, Error, ErrorKind};
use maud::{Html, html};
use tokio::time::timeout;

use crate::catalog::Catalog;
use crate::health::Health;
use crate::layout::{self, Reading, SECTIONS, Tone};
use crate::problems::Problems;
use crate::query::Query;
use crate::{clock, text};

/// The total time limit for all client calls that one page makes.
const PAGE_MAX: Duration = Duration::from_secs(4);
/// The pause after which a browser reads a page of live state again.
const PAUSE: Duration = Duration::from_secs(2);
/// The pause of a page whose reads would use up a namespace's quota, which its application needs.
const PAUSE_UNDER_QUOTA: Duration = Duration::from_secs(30);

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

pub(crate) async fn respond(
    client: &Client,
    shows_keys: bool,
    catalog: &Catalog,
    query: &str,
) -> Response<Bytes> {
    let (query, refused) = Query::parse(query);
    let asset =
        |content_type, text: &'static str| response(StatusCode::OK, content_type, text.into());
    let section = match query.page.as_str() {
        "style" => return asset("text/css; charset=utf-8", include_str!("style.css")),
        "script" => return asset("text/javascript; charset=utf-8", include_str!("follow.js")),
        "icon" => return asset("image/svg+xml", include_str!("icon.svg")),
        "" => "overview",
        "value" | "download" => "keys",
        "table" => "tables",
        "queue" | "job" | "body" => "queues",
        "lock" => "locks",
        "lease" => "leases",
        page => page,
    };

    let at_ms = clock::now_ms();
    let framed = |status, pause, content: Html| {
        let page = layout::frame(&query, section, shows_keys, Reading { at_ms, pause }, &content);
        response(status, "text/html; charset=utf-8", page.into_string().into())
    };
    if !SECTIONS.iter().any(|(page, _, has_keys)| *page == section && (shows_keys || !has_keys)) {
        let notice = layout::notice(Tone::Note, "There is no such page at this address", "");
        return framed(StatusCode::NOT_FOUND, None, notice);
    }

    let answer = async {
        if let Some(why) = refused {
            return Err(Error::new(ErrorKind::Invalid, why));
        }
        let late = format!("no answer within {} s", PAGE_MAX.as_secs());
        let answer = timeout(PAGE_MAX, answer(client, shows_keys, catalog, &query)).await;
        answer.unwrap_or_else(|_| Err(Error::new(ErrorKind::Unavailable, late)))
    };
    let (answer, pause) = join(answer, pause(client, &query, section)).await;

    // The past does not change.
    let if_live = query.at.is_none().then_some(pause);
    match answer {
        Ok(PageContent::Page(content)) => framed(StatusCode::OK, if_live, content),
        Ok(PageContent::Missing(content)) => framed(StatusCode::NOT_FOUND, if_live, content),
        Ok(PageContent::File { name, value }) => file(&name, value),
        Err(error) => {
            // A refused request is not repeated, because the nodes count and log each denial.
            let (status, content) = failure(client, shows_keys, &query, &error).await;
            let is_outage = status == StatusCode::SERVICE_UNAVAILABLE;
            framed(status, is_outage.then_some(pause), content)
        }
    }
}

fn file(name: &[u8], value: Bytes) -> Response<Bytes> {
    let mut file = response(StatusCode::OK, "application/octet-stream", value);
    // The header needs no escaping, because the file name has only letters, digits, dots, dashes
    // and underscores.
    let header = format!("attachment; filename=\"{}\"", value::file_name(name));
    let header = HeaderValue::try_from(header).unwrap_or(HeaderValue::from_static("attachment"));
    file.headers_mut().insert(CONTENT_DISPOSITION, header);
    file
}

enum PageContent {
    Page(Html),
    /// A page about something that does not exist.
    Missing(Html),
    File {
        name: Bytes,
        value: Bytes,
    },
}

impl PageContent {
    /// Says, below the head of a page, that its subject does not exist.
    fn missing(head: Html, title: &str, detail: &str) -> Self {
        Self::Missing(html! { (head) (layout::notice(Tone::Note, title, detail)) })
    }
}

async fn answer(
    client: &Client,
    shows_keys: bool,
    catalog: &Catalog,
    query: &Query,
) -> Result<PageContent, Error> {
    let survey = || Health::survey(client, shows_keys);
    let scoped = || in_namespace(client, query);
    Ok(PageContent::Page(match query.page.as_str() {
        "keys" => keys::page(&scoped().await?, query).await?,
        "value" => return value::page(&scoped().await?, query).await,
        "download" => return value::download(&scoped().await?, query).await,
        "tables" => tables::list(&scoped().await?, catalog, query).await?,
        "table" => return tables::one(&scoped().await?, query).await,
        "queues" => queues::list(&scoped().await?, catalog, query).await?,
        "queue" => return queues::one(&scoped().await?, query).await,
        "job" | "body" => return job::page(&scoped().await?, query).await,
        "locks" => locks::list(&scoped().await?, query).await?,
        "lock" => return locks::one(&scoped().await?, query).await,
        "leases" => leases::list(&scoped().await?, query).await?,
        "lease" => return leases::one(&scoped().await?, query).await,
        "transactions" => transactions::page(client, &all_namespaces(client).await).await?,
        "slow" => slow::page(client).await?,
        "namespaces" => namespaces::page(client, shows_keys).await?,
        "audit" => audit::page(client, query).await?,
        "nodes" => nodes::page(&survey().await?),
        "partitions" => {
            let (health, namespaces) = join(survey(), all_namespaces(client)).await;
            partitions::page(&health?, query, shows_keys.then_some(&namespaces[..]))
        }
        _ => overview::page(&survey().await?, query),
    }))
}

async fn in_namespace(client: &Client, query: &Query) -> Result<Client, Error> {
    match &query.namespace {
        Some(name) => client.namespace(name).await,
        None => Ok(client.clone()),
    }
}

/// Returns the records of the namespaces, or none if they cannot be read.
async fn all_namespaces(client: &Client) -> Vec<Namespace> {
    client.list_namespaces(Selection::All).await.map(|list| list.namespaces).unwrap_or_default()
}

/// Returns the record of the namespace that a page is about, if it can be read.
async fn namespace_of(client: &Client, query: &Query) -> Option<Namespace> {
    all_namespaces(client).await.into_iter().find(|namespace| match &query.namespace {
        Some(name) => namespace.gone_at_ms.is_none() && namespace.is_called(name),
        None => namespace.id == client.namespace_id(),
    })
}

/// Returns the pause after which a page of live state is read again.
async fn pause(client: &Client, query: &Query, section: &str) -> Duration {
    let may_read_much = matches!(section, "keys" | "tables" | "queues");
    let has_quota = |one: Namespace| one.quotas.reads.min(one.quotas.writes) != Quotas::UNLIMITED;
    if may_read_much && namespace_of(client, query).await.is_some_and(has_quota) {
        PAUSE_UNDER_QUOTA
    } else {
        PAUSE
    }
}

/// Explains why a page could not be read. The page keeps its form, with what was typed.
async fn failure(
    client: &Client,
    shows_keys: bool,
    query: &Query,
    error: &Error,
) -> (StatusCode, Html) {
    let form = match query.page.as_str() {
        "keys" | "value" | "download" => keys::form(query),
        "tables" | "queues" | "locks" => names::form(query),
        _ => html! {},
    };
    let (status, tone, title) = match error.kind() {
        ErrorKind::Denied => (StatusCode::FORBIDDEN, Tone::Warning, "You may not see this page"),
        ErrorKind::Invalid => (StatusCode::BAD_REQUEST, Tone::Warning, "The request is invalid"),
        ErrorKind::NoNamespace => {
            (StatusCode::NOT_FOUND, Tone::Warning, "There is no such namespace")
        }
        ErrorKind::Version => {
            (StatusCode::NOT_FOUND, Tone::Note, "There is no history for this time")
        }
        _ => {
            let outage = outage(client, shows_keys, error).await;
            return (StatusCode::SERVICE_UNAVAILABLE, html! { (form) (outage) });
        }
    };

    let is_denied = shows_keys && error.kind() == ErrorKind::Denied;
    let readable = if is_denied { keys::readable(client).await } else { None };
    let has_chosen =
        !query.key.is_empty() || !matches!(query.page.as_str(), "" | "keys" | "tables" | "queues");
    match readable {
        // A user who has asked for nothing in particular is shown the way, and no refusal.
        Some(readable) if !has_chosen => (StatusCode::OK, html! { (form) (readable) }),
        readable => {
            let notice = layout::notice(tone, title, error.message());
            (status, html! { (form) (notice) (readable.unwrap_or_default()) })
        }
    }
}

/// Explains why the cluster has not answered. The error of the call is shown only if no problem of
/// the cluster does that.
async fn outage(client: &Client, shows_keys: bool, error: &Error) -> Html {
    let health = Health::survey(client, shows_keys).await;
    let problems = health.ok().map(|health| Problems::of(&health));
    let problems = problems.filter(|problems| problems.severity() > Severity::Note);
    let is_explained = error.kind() == ErrorKind::Unavailable
        && problems.as_ref().is_some_and(Problems::stop_calls);
    let detail = if is_explained {
        String::new()
    } else {
        format!("A read has failed: {}.", text::cause(error))
    };
    html! {
        (layout::notice(Tone::Critical, "The console cannot read this page now", &detail))
        @if let Some(problems) = &problems { (problems.render()) }
    }
}

fn stale_notice(age_ms: u64) -> Html {
    let detail = format!(
        "No leader has answered, so reads and writes of these keys fail. This is one replica's \
         data, which is at most {} old.",
        text::duration(age_ms)
    );
    layout::notice(Tone::Warning, "This may be out of date", &detail)
}

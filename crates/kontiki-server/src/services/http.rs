//! The HTTP endpoints for operators and schedulers: `/metrics`, `/livez` (the process works) and
//! `/readyz` (the node serves everything it should, or the body says what is missing). The program
//! may add pages at `/`. In a cluster that requires authentication, only callers with the `observe`
//! permission get metrics, pages and failure reasons.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::middleware::map_request;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{ACCEPT, CONTENT_TYPE, RETRY_AFTER, VARY};
use http::{HeaderMap, StatusCode};
use kontiki_types::access::Need;
use kontiki_types::{CallError, Denial, browser};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::base::security::SecurityOptions;
use crate::state::metrics::Form;
use crate::state::origin::Origin;
use crate::state::status;
use crate::state::this_node::ThisNode;
use crate::transport::incoming::Incoming;

/// Answers the requests for `/`.
type Pages =
    Box<dyn Fn(&http::Request<()>) -> BoxFuture<'static, http::Response<Bytes>> + Send + Sync>;

/// The maximum number of requests for pages that are being answered or waiting.
const PAGES_QUEUED_MAX: usize = 16;

/// Pages are rendered one at a time, because each makes calls to all nodes.
struct PageQueue {
    places: Semaphore,
    turn: tokio::sync::Mutex<()>,
}

impl Default for PageQueue {
    fn default() -> Self {
        Self { places: Semaphore::new(PAGES_QUEUED_MAX), turn: tokio::sync::Mutex::default() }
    }
}

impl PageQueue {
    /// Renders a page after those that are already queued. Returns `None` at once if the queue is
    /// full.
    async fn run<F: Future>(&self, render: impl FnOnce() -> F) -> Option<F::Output> {
        let _place = self.places.try_acquire().ok()?;
        let _turn = self.turn.lock().await;
        Some(render().await)
    }
}

/// The state behind the endpoints: the startup progress at first, then the node. A scheduler probes
/// from the first moment, and must not conclude that a node is dead while it waits for its cluster
/// or reads a long log.
#[derive(Clone, Default)]
pub(crate) struct Probes {
    waits_for: Arc<Mutex<String>>,
    node: Arc<OnceLock<ThisNode>>,
    pub(crate) pages: Arc<OnceLock<Pages>>,
    page_queue: Arc<PageQueue>,
    /// Whether callers need no authentication, regardless of the access rules.
    is_open: bool,
}

impl Probes {
    pub(crate) fn new(security: &SecurityOptions) -> Self {
        Self { is_open: security.http_open || !security.has_credentials(), ..Self::default() }
    }

    /// Records what startup is waiting for.
    pub(crate) fn note(&self, waits_for: impl Into<String>) {
        *self.waits_for.lock() = waits_for.into();
    }

    /// Switches the endpoints from the startup progress to the running node.
    pub(crate) fn hand_over(&self, this: ThisNode) {
        // This cannot fail, because a node starts only once.
        let _ = self.node.set(this);
    }

    fn starting(&self, origin: &Origin) -> (StatusCode, String) {
        let why = format!("the node is starting: {}", self.waits_for.lock());
        self.failing(origin, &why)
    }

    /// Returns `None` if the caller has the `observe` permission, and otherwise the response that
    /// denies access to `what`.
    fn refusal(
        &self,
        this: &ThisNode,
        origin: &Origin,
        path: &'static str,
        what: &str,
    ) -> Option<Response> {
        if !self.is_open
            && let Err(error) = this.authorizer.authorize(origin, path, Need::Observe)
        {
            let code = match &error {
                CallError::Denied(denied) if denied.reason == Denial::Unauthenticated => {
                    StatusCode::UNAUTHORIZED
                }
                CallError::Denied(_) => StatusCode::FORBIDDEN,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            let why = format!(
                "{error}\n{what} need a certificate (kontiki cert user NAME), or --http-open on \
                 the node\n"
            );
            return Some((code, why).into_response());
        }
        if let Some(link) = &origin.link {
            link.admitted.get_or_init(|| ());
        }
        None
    }

    fn failing(&self, origin: &Origin, why: &str) -> (StatusCode, String) {
        let may_know = self.is_open
            || self.node.get().is_some_and(|this| this.authorizer.may(origin, Need::Observe));
        (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("{}\n", if may_know { why } else { "not ok; the node's log says why" }),
        )
    }
}

pub(crate) async fn serve(incoming: Incoming, probes: Probes, stopped: CancellationToken) {
    let routes = Router::new()
        .route("/metrics", get(metrics_text))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz));
    let routes = routes.route("/", any(page)).layer(map_request(check_origin));
    let routes = routes.with_state(probes).into_make_service_with_connect_info::<Origin>();
    let serving = axum::serve(incoming, routes).with_graceful_shutdown(stopped.cancelled_owned());
    if let Err(error) = serving.await {
        tracing::error!(%error, "HTTP is no longer served");
    }
}

async fn check_origin(
    ConnectInfo(origin): ConnectInfo<Origin>,
    request: Request,
) -> Result<Request, (StatusCode, &'static str)> {
    if origin.has_certificate() && super::is_other_origin(&request) {
        return Err((StatusCode::FORBIDDEN, browser::OTHER_ORIGIN));
    }
    Ok(request)
}

async fn metrics_text(
    State(probes): State<Probes>,
    ConnectInfo(origin): ConnectInfo<Origin>,
    headers: HeaderMap,
) -> Response {
    let is_encrypted = origin.link.as_ref().is_some_and(|link| link.proof.is_encrypted);
    if !is_encrypted
        && browser::may_be_rebound(|name| headers.get(name).map(http::HeaderValue::as_bytes))
    {
        return (StatusCode::FORBIDDEN, browser::REBOUND).into_response();
    }
    let Some(this) = probes.node.get() else { return probes.starting(&origin).into_response() };
    if let Some(refusal) = probes.refusal(this, &origin, "/metrics", "metrics") {
        return refusal;
    }
    let accepted: Vec<&str> =
        headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok()).collect();
    let form = Form::accepted(&accepted.join(","));
    let text = status::metrics_text(this, form);
    ([(CONTENT_TYPE, form.content_type()), (VARY, "accept")], text).into_response()
}

async fn page(
    State(probes): State<Probes>,
    ConnectInfo(origin): ConnectInfo<Origin>,
    request: Request,
) -> Response {
    let (Some(this), Some(pages)) = (probes.node.get(), probes.pages.get()) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    if let Some(refusal) = probes.refusal(this, &origin, "/", "these pages") {
        return refusal;
    }
    match probes.page_queue.run(move || pages(&request.map(drop))).await {
        Some(response) => response.map(Into::into),
        None => {
            let why = format!(
                "{PAGES_QUEUED_MAX} requests for pages are already queued on this node; try again \
                 in a moment\n"
            );
            (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, "1")], why).into_response()
        }
    }
}

/// Fails for a node that a scheduler should restart.
async fn livez(
    State(probes): State<Probes>,
    ConnectInfo(origin): ConnectInfo<Origin>,
) -> (StatusCode, String) {
    let Some(this) = probes.node.get() else { return (StatusCode::OK, "ok\n".to_owned()) };
    match this.standing.not_live() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(fault) => probes.failing(&origin, &fault),
    }
}

async fn readyz(
    State(probes): State<Probes>,
    ConnectInfo(origin): ConnectInfo<Origin>,
) -> (StatusCode, String) {
    let Some(this) = probes.node.get() else { return probes.starting(&origin) };
    match this.standing.not_ready() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(why) => probes.failing(&origin, &why),
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_full_queue_refuses_pages_until_a_caller_leaves() {
        let queue = PageQueue::default();
        let mut queued: Vec<_> =
            (0..PAGES_QUEUED_MAX).map(|_| Box::pin(queue.run(pending::<()>))).collect();
        assert!(queued.iter_mut().all(|page| page.now_or_never().is_none()));
        assert_eq!(queue.run(|| ready(())).now_or_never(), Some(None));
        drop(queued);
        assert_eq!(queue.run(|| ready(())).now_or_never(), Some(Some(())));
    }
}

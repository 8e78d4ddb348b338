//! `console`: serves all pages of the console on loopback, with the caller's credentials. Other
//! users of the machine can reach loopback too, so only the browser that first opens the printed
//! link is admitted.
//!
//! ```text
//!   /PATH/open/KEY ── once ──> cookie, redirect ──> /PATH/
//! ```
//!
//! Browsers send a cookie to every port of a host. Scoping the cookie to a random path keeps it
//! from being sent to other servers on this machine.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{CACHE_CONTROL, COOKIE, LOCATION, SET_COOKIE};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use kontiki::Client;
use kontiki::console::Console;
use kontiki_tls::is_same_secret;
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::net::TcpListener;
use uuid::Uuid;

use crate::failure::Failure;
use crate::log::note;
use crate::output::{Output, Stop};
use crate::signals::Signals;

struct Gate {
    console: Console,
    /// The random URL path under which all pages are served.
    path: String,
    /// The URL path of the one-time login link.
    link: String,
    is_link_used: AtomicBool,
    /// The name and the value of the cookie.
    cookie: String,
}

/// Serves until SIGINT or SIGTERM.
pub async fn run(client: Client, output: Output, listen: SocketAddr) -> Result<(), Stop> {
    let mut signals = Signals::listen_for(&[Signal::SIGINT, Signal::SIGTERM]);
    let failed = |error| Failure::file(format!("listening on {listen}"), &error);
    let listener = TcpListener::bind(listen).await.map_err(failed)?;
    let random = || Uuid::new_v4().simple().to_string();
    let path = format!("/{}/", &random()[..12]);
    let link = format!("{path}open/{}", random());
    let cookie = format!("kontiki-console={}", random());
    let url = format!("http://{}{link}", listener.local_addr().map_err(failed)?);
    output.print(&url, json!({ "url": url }))?;
    note("open this link in a browser; it works once. Ctrl-C ends the console");
    let gate = Gate {
        console: Console::new(client).with_keys(),
        path,
        link,
        is_link_used: AtomicBool::new(false),
        cookie,
    };
    let routes = Router::new().fallback(answer).with_state(Arc::new(gate));
    tokio::select! {
        served = axum::serve(listener, routes).into_future() => Ok(served.map_err(failed)?),
        _ = signals.next() => Ok(()),
    }
}

async fn answer(State(gate): State<Arc<Gate>>, request: Request) -> Response {
    let request = request.map(drop);
    let cookies =
        request.headers().get_all(COOKIE).iter().filter_map(|header| header.to_str().ok());
    let is_admitted = cookies
        .flat_map(|header| header.split(';'))
        .any(|cookie| is_same_secret(cookie.trim(), &gate.cookie));
    let is_link =
        request.method() == Method::GET && is_same_secret(request.uri().path(), &gate.link);
    if is_link && (is_admitted || !gate.is_link_used.swap(true, Ordering::Relaxed)) {
        let cookie = format!("{}; Path={}; HttpOnly; SameSite=Lax", gate.cookie, gate.path);
        let headers = [
            (LOCATION, gate.path.as_str()),
            (SET_COOKIE, cookie.as_str()),
            (CACHE_CONTROL, "no-store"),
        ];
        return (StatusCode::SEE_OTHER, headers).into_response();
    }
    if !is_admitted {
        let why = "open the link that `kontiki console` has printed; it works once, so run the \
                   command again if it is used up\n";
        return (StatusCode::FORBIDDEN, [(CACHE_CONTROL, "no-store")], why).into_response();
    }
    gate.console.respond(&request).await.map(Body::from)
}

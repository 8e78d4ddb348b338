//! The console of a local cluster. The supervisor serves it, so it outlives any node. It needs no login, because every user of
//! this machine can call the nodes directly.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use kontiki::console::Console;
use kontiki_client::{Client, ClientOptions};
use tokio::net::TcpListener;
use tokio::sync::OnceCell;

use super::layout::Layout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A console that connects on first use, because no node runs when the supervisor starts.
struct Lazy {
    endpoints: Vec<String>,
    console: OnceCell<Console>,
}

/// Starts to serve the console, and returns its address.
pub async fn start(layout: &Layout) -> io::Result<SocketAddr> {
    let listener = match TcpListener::bind(layout.console()).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
    };
    let address = listener.local_addr()?;

    let lazy = Lazy { endpoints: layout.endpoints(), console: OnceCell::new() };
    let routes = Router::new().fallback(answer).with_state(Arc::new(lazy));
    tokio::spawn(axum::serve(listener, routes).into_future());
    Ok(address)
}

async fn answer(State(lazy): State<Arc<Lazy>>, request: Request) -> Response {
    let request = request.map(drop);
    let connect = || async {
        let options = ClientOptions { timeout: CONNECT_TIMEOUT, ..ClientOptions::default() };
        Client::connect_with(lazy.endpoints.clone(), options).await.map(Console::new)
    };

    match lazy.console.get_or_try_init(connect).await {
        Ok(console) => console.respond(&request).await.map(Body::from),
        Err(error) => {
            let why = format!("no node answers; `kontiki local status` shows which nodes run ({error})\n");
            (StatusCode::SERVICE_UNAVAILABLE, why).into_response()
        }
    }
}

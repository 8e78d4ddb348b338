//! The console of a local cluster. The supervisor serves it, so it outlives any node. It needs no
//! login, because every user of this machine can call the nodes directly.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::REFRESH;
use axum::response::{IntoResponse as _, Response};
use kontiki::console::Console;
use kontiki_client::{Client, ClientOptions, Error, ErrorKind};
use tokio::net::TcpListener;
use tokio::sync::Mutex;

use super::layout::Layout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A console that connects on first use, because no node runs when the supervisor starts.
struct Lazy {
    layout: Layout,
    /// The console, and the endpoints that it was given.
    connected: Mutex<Option<(Console, Vec<String>)>>,
}

impl Lazy {
    /// Returns the console. It connects again if the nodes have changed, because all that it knows
    /// may be gone.
    async fn console(&self) -> Result<Console, Error> {
        let endpoints = self.layout.endpoints();
        let mut connected = self.connected.lock().await;
        if let Some((console, _)) = connected.as_ref().filter(|(_, given)| *given == endpoints) {
            return Ok(console.clone());
        }

        let options = ClientOptions { timeout: CONNECT_TIMEOUT, ..ClientOptions::default() };
        let console =
            Console::new(Client::connect_with(endpoints.clone(), options).await?).with_keys();
        *connected = Some((console.clone(), endpoints));
        Ok(console)
    }
}

/// Starts to serve the console, and returns its address.
pub async fn start(layout: &Layout) -> io::Result<SocketAddr> {
    let listener = match TcpListener::bind(layout.console()).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
    };
    let address = listener.local_addr()?;

    let lazy = Lazy { layout: layout.clone(), connected: Mutex::default() };
    let routes = Router::new().fallback(answer).with_state(Arc::new(lazy));
    tokio::spawn(axum::serve(listener, routes).into_future());
    Ok(address)
}

async fn answer(State(lazy): State<Arc<Lazy>>, request: Request) -> Response {
    let request = request.map(drop);
    match lazy.console().await {
        Ok(console) => console.respond(&request).await.map(Body::from),
        Err(error) if error.kind() == ErrorKind::Denied => {
            let why = format!(
                "this console has no credentials; give them to `kontiki console` ({error})\n"
            );
            (StatusCode::FORBIDDEN, why).into_response()
        }
        Err(_) => {
            let why = "No node answers, so all reads and writes fail. To see which nodes run, \
                       enter: kontiki local status\n";
            (StatusCode::SERVICE_UNAVAILABLE, [(REFRESH, "2")], why).into_response()
        }
    }
}

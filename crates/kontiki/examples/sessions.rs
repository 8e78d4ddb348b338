//! An axum service with web sessions that expire. The store deletes a session that was not used for
//! its TTL, so the service needs no cleanup task. The example calls itself over loopback, and
//! leaves out the password check that a real login needs.
//!
//!     cargo run --example sessions --features recipes
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "an application with real sockets and randomness"
)]

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::routing::{get, post};
use kontiki::recipes::Table;
use kontiki::{Error, Node};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

const TTL: Duration = Duration::from_secs(2);

/// User names by session token.
type Sessions = Table<u128, String>;

async fn login(
    State(sessions): State<Sessions>,
    Path(user): Path<String>,
) -> Result<String, StatusCode> {
    let token = uuid::Uuid::new_v4().as_u128();
    sessions.put_for(TTL, &token, &user).await.map_err(status)?;
    Ok(token.to_string())
}

async fn me(State(sessions): State<Sessions>, headers: HeaderMap) -> Result<String, StatusCode> {
    let token = headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer ")?.parse().ok());
    let token: u128 = token.ok_or(StatusCode::UNAUTHORIZED)?;
    sessions.touch(&token, TTL).await.map_err(status)?;
    sessions.get(&token).await.map_err(status)?.ok_or(StatusCode::UNAUTHORIZED)
}

fn status(error: Error) -> StatusCode {
    if error.is_retryable() {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    }
}

/// Sends one HTTP request, and returns the status code and the body.
async fn call(
    address: SocketAddr,
    request: &str,
    token: &str,
) -> Result<(u16, String), Box<dyn std::error::Error>> {
    let mut stream = TcpStream::connect(address).await?;
    let mut response = String::new();
    stream
        .write_all(
            format!("{request} HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n").as_bytes(),
        )
        .await?;
    stream.read_to_string(&mut response).await?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or("the response is incomplete")?;
    Ok((head.split(' ').nth(1).unwrap_or_default().parse()?, body.to_owned()))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let scratch = tempfile::tempdir()?;
    let node = Node::open(scratch.path()).await?;
    let sessions = Sessions::new(&node.client(), "sessions")?.version(1);
    let app = Router::new()
        .route("/login/{user}", post(login))
        .route("/me", get(me))
        .with_state(sessions.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(axum::serve(listener, app).into_future());

    assert_eq!(call(address, "GET /me", "1").await?.0, 401);
    let started = Instant::now();
    let (_, token) = call(address, "POST /login/anna", "").await?;
    let response = call(address, "GET /me", &token).await?;
    assert!(
        response == (200, "anna".to_owned()) || started.elapsed() >= TTL,
        "a session lasts for its TTL"
    );

    let mut active = sessions.mirror().await?;
    while active.get(&token.parse::<u128>()?)?.is_some() {
        active.changed().await?;
    }
    assert_eq!(call(address, "GET /me", &token).await?.0, 401);
    println!("the session has expired after {:.1?}", started.elapsed());
    node.stop().await;
    Ok(())
}

//! `status --local`: asks one node whether it is ready. It uses the gRPC health service, which
//! needs no permission and no other node.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kontiki::error::CallError;
use kontiki_client::dial::{Io, TcpDial};
use kontiki_client::rpc::request::GetHealth;
use kontiki_client::rpc::{EndpointExt as _, Remote};
use kontiki_client::{ClientOptions, Dial};
use serde_json::json;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::output::{Output, Stop};
use crate::settings::{Credentials, LocalServer};

pub struct Asked<'a> {
    /// The addresses from `--endpoints`, from its environment variable, or from its default.
    pub endpoints: &'a [String],
    /// Whether the addresses come from the command line.
    pub has_endpoints: bool,
    /// Whether the addresses begin with `https://`.
    pub asks_for_tls: bool,
    /// The timeout for the whole command.
    pub timeout: Duration,
}

/// Connects to one fixed address, regardless of the name that the certificate is checked against.
struct DialTo(String);

impl Dial for DialTo {
    fn dial(&self, _name: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        TcpDial.dial(self.0.clone())
    }
}

/// Exits with 0 if the node is ready, and otherwise with 3. The credentials are loaded only if the
/// node does not answer in plaintext.
pub async fn run(
    asked: Asked<'_>,
    credentials: impl FnOnce() -> Result<Credentials, Failure>,
    output: Output,
) -> Result<(), Stop> {
    let server = if asked.has_endpoints { LocalServer::default() } else { LocalServer::find()? };
    let address = match (server.address, asked.endpoints) {
        (Some(address), _) => address,
        (None, [only]) => only.clone(),
        (None, all) => {
            let why = format!(
                "--local checks one node, and there are {} endpoints; give one with --endpoints",
                all.len()
            );
            return Err(Failure::usage(why).into());
        }
    };

    let name = server.advertise.unwrap_or_else(|| address.clone());
    let until = Instant::now() + asked.timeout;
    let mut answer =
        Err(CallError::unavailable("it accepts only TLS, and there are no credentials"));
    if !server.is_tls_only && !asked.asks_for_tls {
        answer = is_ready(&address, &address, &ClientOptions::default(), until).await;
    }

    if answer.is_err() && Instant::now() < until {
        let credentials = credentials()?;
        if !credentials.is_empty() {
            answer = is_ready(&address, &name, &credentials.into_options(), until).await;
        }
    }

    let message = match answer {
        Ok(true) => {
            return output.print(
                format!("the node at {address} is ready"),
                json!({ "address": address, "state": "ready" }),
            );
        }
        Ok(false) => format!("the node at {address} is not ready; its /readyz says why"),
        Err(error) => format!(
            "the node at {address} does not answer: it is not running, or waits to join a cluster \
             ({error})"
        ),
    };
    Err(Failure::unavailable(message).into())
}

async fn is_ready(
    address: &str,
    name: &str,
    options: &ClientOptions,
    until: Instant,
) -> Result<bool, CallError> {
    let left = until.saturating_duration_since(Instant::now());
    // Let the connection use all the remaining time, because a node that is slow to answer may
    // still be ready.
    let options =
        ClientOptions { connect_timeout: left, keep_alive_timeout: left, ..options.clone() };
    Remote::new(name, Arc::new(DialTo(address.to_owned())), &options)?.send(GetHealth, left).await
}

//! Supports TLS and plaintext on the same port, so that a running cluster can switch to TLS node by
//! node.
//!
//! ```text
//!   accept ─┬─ first byte 0x16: handshake ──> the identity that the peer has proven
//!           └─ otherwise: plaintext ────────> anonymous, unless the port takes only TLS
//!   dial ── handshake ── the peer speaks no TLS, and authentication is not enforced ──> plaintext, until either changes
//! ```

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kontiki_client::Dial;
use kontiki_client::dial::Io;
use kontiki_tls::{Credentials, Guard, READ_BUFFER_BYTES, TLS_FIRST_BYTE};
use kontiki_types::Error;
use kontiki_types::access::{Caller, Proof};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::connection::Connection;
use crate::base::env::Accepted;
use crate::state::access::Access;
use crate::state::origin::Link;

/// The time allowed from accepting a connection to the end of its TLS handshake, or to its first
/// byte of plaintext. It equals the limit on a client's silence, because a client may pause at that
/// stage too.
const HANDSHAKE_TIMEOUT: Duration =
    Duration::from_millis(kontiki_types::limits::CLIENT_SILENCE_MS_MAX);
/// The minimum interval between warnings of one kind. Unauthenticated callers can trigger them, and
/// clients retry many times a second.
const WARN_EVERY: Duration = Duration::from_secs(600);

/// How long a caller without TLS has to read its refusal.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Tells a caller without TLS why it is refused, in a form that both HTTP clients and Kontiki
/// clients display.
async fn refuse_plaintext(mut io: Box<dyn Io>) -> io::Result<u64> {
    io.write_all(
        b"HTTP/1.1 400 This port takes only TLS\r\n\
          Connection: close\r\n\
          Content-Length: 0\r\n\
          \r\n",
    )
    .await?;
    io.flush().await?;
    // Drain the input, because closing a socket with unread bytes resets the connection, which may
    // discard the refusal.
    tokio::io::copy(&mut io, &mut tokio::io::sink()).await
}

/// Performs the server side of the handshakes on one port.
pub(crate) struct Acceptor {
    guard: Arc<dyn Guard>,
    wall_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Whether the port refuses plaintext.
    is_tls_only: bool,
    /// When a warning was last logged about a node whose certificate has expired but is in its
    /// grace period.
    warned_of_grace: Mutex<Option<Instant>>,
    /// When a warning was last logged about a refused connection.
    warned_of_refusal: Mutex<Option<Instant>>,
}

/// Returns whether a warning may be logged now, and if so records the time.
fn is_due(warned: &Mutex<Option<Instant>>) -> bool {
    let mut warned = warned.lock();
    let is_due = warned.is_none_or(|at| at.elapsed() >= WARN_EVERY);
    if is_due {
        *warned = Some(Instant::now());
    }
    is_due
}

impl Acceptor {
    pub(crate) fn new(
        guard: Arc<dyn Guard>,
        wall_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
        is_tls_only: bool,
    ) -> Self {
        Self {
            guard,
            wall_ms,
            is_tls_only,
            warned_of_grace: Mutex::default(),
            warned_of_refusal: Mutex::default(),
        }
    }

    /// Performs the handshake, and returns the connection and how long its certificate remains
    /// valid. Returns `None` if the connection has ended, which is common because failure detectors
    /// and load balancers connect without sending anything.
    pub(super) async fn accept(
        &self,
        Accepted { io, peer }: Accepted,
    ) -> Option<(Box<dyn Io>, Arc<Link>, Duration)> {
        let handshake = async {
            let mut io = Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, io));
            let is_tls = *io.fill_buf().await.ok()?.first()? == TLS_FIRST_BYTE;
            let done = if is_tls {
                self.guard.accept_with_leaf(io).await
            } else if self.is_tls_only {
                let _ = timeout(REFUSAL_TIMEOUT, refuse_plaintext(io)).await;
                Err(io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    "the caller speaks plaintext; give it an https:// address",
                ))
            } else {
                Ok((io as Box<dyn Io>, Proof::PLAIN, None))
            };

            match &done {
                Err(error)
                    if error.kind() == io::ErrorKind::PermissionDenied
                        && is_due(&self.warned_of_refusal) =>
                {
                    tracing::warn!(from = peer, "a TLS handshake has failed: {error}");
                }
                Err(error) => {
                    tracing::debug!(from = peer, %error, "a TLS handshake has failed")
                }
                Ok(_) => {}
            }
            done.ok()
        };

        let (io, proof, leaf) = timeout(HANDSHAKE_TIMEOUT, handshake).await.ok()??;
        if let (Caller::Node { .. }, Some(flaw)) = (&proof.caller, &proof.flaw)
            && is_due(&self.warned_of_grace)
        {
            tracing::warn!(
                from = peer,
                "a node is accepted only for 7 days after its certificate has expired: {flaw}"
            );
        }

        let lasts = proof.until_ms.map_or(Duration::MAX, |until| {
            Duration::from_millis(until.saturating_sub((self.wall_ms)()))
        });
        let link = Link::new(&peer, proof);
        if let Some(leaf) = leaf {
            link.leaf.get_or_init(|| leaf);
        }
        Some((io, link, lasts))
    }
}

/// Wraps `dial` with TLS, if the node has credentials. All of a node's calls and messages use the
/// result.
pub(crate) fn secured(
    dial: &Arc<dyn Dial>,
    access: &Arc<Access>,
    is_tls_only: bool,
) -> Arc<dyn Dial> {
    match access.guard.clone() {
        Some(guard) => Arc::new(Secured {
            dial: dial.clone(),
            guard,
            access: access.clone(),
            is_tls_only,
            plain: Arc::default(),
        }),
        None => dial.clone(),
    }
}

#[derive(Clone)]
struct Secured {
    dial: Arc<dyn Dial>,
    guard: Arc<dyn Guard>,
    access: Arc<Access>,
    /// Whether falling back to plaintext is forbidden.
    is_tls_only: bool,
    /// For each address, the token that closes the plaintext connections to it.
    plain: Arc<Mutex<BTreeMap<String, CancellationToken>>>,
}

impl Dial for Secured {
    fn process_label(&self) -> String {
        self.dial.process_label()
    }

    fn guard(&self, credentials: Credentials) -> Result<Arc<dyn Guard>, Error> {
        self.dial.guard(credentials)
    }

    fn dial_from(&self, addr: String, first: usize) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        Self { dial: kontiki_client::dial::rotated(self.dial.clone(), first), ..self.clone() }
            .dial(addr)
    }

    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let Self { dial, guard, access, is_tls_only, plain } = self.clone();
        Box::pin(async move {
            match (guard.connect(dial.dial(addr.clone()).await?, &addr).await, access.plaintext()) {
                // Do not fall back to plaintext for a peer with a wrong certificate.
                (Err(error), Some(ending))
                    if !is_tls_only && error.kind() != io::ErrorKind::PermissionDenied =>
                {
                    let upgraded = plain.lock().entry(addr.clone()).or_default().clone();
                    let ended = async move {
                        ending.run_until_cancelled(upgraded.cancelled()).await;
                    };
                    let link = Link::new(&addr, Proof::PLAIN);
                    let io = dial.dial(addr).await?;
                    Ok(Box::new(Connection::new(io, link, ended, None)) as Box<dyn Io>)
                }
                (Err(error), _) => Err(error),
                (Ok(io), _) => {
                    if let Some(upgraded) = plain.lock().remove(&addr) {
                        upgraded.cancel();
                    }
                    Ok(io)
                }
            }
        })
    }
}

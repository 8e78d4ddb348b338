//! The seam between connections and identities. Production uses TLS; a simulation sends names in the clear, because no
//! seed can replay the random numbers of cryptography.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use kontiki_types::StoreId;
use kontiki_types::access::{Fingerprint, Proof};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::certificates::Certificates;
use crate::secret::Secret;
use crate::token::UserToken;

/// The first byte of every guarded connection. Neither HTTP/1 nor HTTP/2 begins with it, so all share a port.
pub const TLS_FIRST_BYTE: u8 = 0x16;
/// The buffer below a guarded connection holds one TLS record: rustls itself reads 4 KiB at a time.
pub const READ_BUFFER_BYTES: usize = 16 * 1024;

/// A connection.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// What one end of a connection shows and trusts. It shows the first that it has of token, certificate and secret, and
/// trusts the authorities of all three.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The token of a user.
    pub token: Option<UserToken>,
    /// Certificates from files.
    pub certificates: Option<Certificates>,
    /// The cluster's secret.
    pub secret: Option<Secret>,
    /// The names that make a certificate that of a node; `*` stands for any text without a dot or slash. Empty: a
    /// certificate is that of a node if it is valid for a node's host.
    pub node_names: Vec<String>,
    /// Present if this end is a node.
    pub node: Option<NodeCredentials>,
}

impl Credentials {
    /// Whether there is nothing to make TLS with.
    pub fn is_empty(&self) -> bool {
        self.token.is_none() && self.certificates.is_none() && self.secret.is_none()
    }
}

/// What a node adds to its credentials.
#[derive(Clone)]
pub struct NodeCredentials {
    /// Its data directory.
    pub store: StoreId,
    /// Its own addresses, `host:port`.
    pub addrs: Vec<String>,
    /// The application protocols of its port, as ALPN names them, with commas between.
    pub protocol: &'static str,
    /// Its wall clock, in ms since the Unix epoch.
    pub wall_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
}

/// The credential that a guard shows at present.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Own {
    /// The key of its certificate, if that is from a file.
    pub key: Option<Fingerprint>,
    /// Its end, or that of an authority above it, in ms since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// The public key of the newest trusted authority that follows from a secret; empty: none.
    pub authority: Vec<u8>,
    /// What the operator should know: it expires soon, or its replacement was not taken.
    pub warning: Option<String>,
}

/// Secures connections. The caller sets the timeouts.
pub trait Guard: Send + Sync + 'static {
    /// Makes the handshake with the node at `addr`. If the other end is not trusted, the error holds a
    /// [`kontiki_types::Denied`]: with the kind `Unsupported` if it speaks no TLS, else with `PermissionDenied`.
    fn connect(&self, io: Box<dyn Io>, addr: &str) -> BoxFuture<'static, io::Result<Box<dyn Io>>>;

    /// Answers a handshake; `members` are the addresses of the cluster's nodes. Never fails because of the client's
    /// certificate: in TLS 1.3 the client would learn of that after its first request, and take a write for ambiguous.
    /// An error of the kind `PermissionDenied` says what the operator can correct.
    fn accept(&self, io: Box<dyn Io>, members: Vec<String>) -> BoxFuture<'static, io::Result<(Box<dyn Io>, Proof)>>;

    /// The credential that it shows.
    fn own(&self) -> Own;
}

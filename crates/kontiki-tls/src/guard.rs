//! The interface that secures connections and authenticates peers. Production uses TLS. Simulations
//! send identities in plain text, because cryptography uses random numbers that a simulation's seed
//! cannot reproduce.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use kontiki_types::StoreId;
use kontiki_types::access::{AuthorityId, Fingerprint, Proof};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::certificates::Certificates;
use crate::secret::Secret;
use crate::token::UserToken;

/// The first byte of every secured connection. Neither HTTP/1 nor HTTP/2 begins with it, so all
/// three can share a port.
pub const TLS_FIRST_BYTE: u8 = 0x16;
/// The size of the read buffer underneath a secured connection. It holds one TLS record, whereas
/// rustls itself reads only 4 KiB at a time.
pub const READ_BUFFER_BYTES: usize = 16 * 1024;

/// A connection.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// The credentials that one end of a connection presents and trusts. It presents its access token
/// if it has one, otherwise its certificate, and otherwise a certificate generated from the cluster
/// secret. It trusts the certificate authorities of all three.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The token of a user.
    pub token: Option<UserToken>,
    /// Certificates from files.
    pub certificates: Option<Certificates>,
    /// The cluster's secret.
    pub secret: Option<Secret>,
    /// The name patterns that mark a certificate as belonging to a node. `*` matches any text
    /// without a dot or slash. If the list is empty, a caller's certificate must name
    /// [`NODE_HOST`](crate::NODE_HOST). A server's may name the called host instead.
    pub node_names: Vec<String>,
    /// Present if this end is a node.
    pub node: Option<NodeCredentials>,
}

impl Credentials {
    /// Returns whether there are no credentials with which to set up TLS.
    pub fn is_empty(&self) -> bool {
        self.token.is_none() && self.certificates.is_none() && self.secret.is_none()
    }
}

/// The additional details that a node, unlike a client, has in its credentials.
#[derive(Clone)]
pub struct NodeCredentials {
    /// The id of its data directory.
    pub store: StoreId,
    /// Its own addresses, `host:port`.
    pub addrs: Vec<String>,
    /// The ALPN protocol names of its port, separated by commas.
    pub protocol: &'static str,
    /// Its wall clock, in ms since the Unix epoch.
    pub wall_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
}

/// Describes the credential (access token or certificate) that a `Guard` currently presents to
/// peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Own {
    /// The fingerprint of the certificate's public key, if the certificate was loaded from a file.
    pub key: Option<Fingerprint>,
    /// The earliest expiry of the credential and its issuing authorities, in ms since the Unix
    /// epoch.
    pub expires_ms: Option<u64>,
    /// The public key of the newest trusted certificate authority that is derived from a cluster
    /// secret. Empty if there is none.
    pub authority: Vec<u8>,
    /// A warning for the operator, if the credential expires soon or its replacement was rejected.
    pub warning: Option<String>,
}

/// What is known about a caller's certificate besides its [`Proof`], if it has a path to a trusted
/// authority.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Leaf {
    /// Its common name, exactly as written, unless name constraints forbid it. etcd identifies
    /// users by this name.
    pub common_name: Option<String>,
    /// What it proves when it is not regarded as a node's. `until_ms` is set only if it is a valid
    /// client certificate.
    pub as_client: Proof,
}

/// The result of a server handshake.
pub type Handshake = io::Result<(Box<dyn Io>, Proof, Option<Leaf>)>;

/// Secures connections. The caller sets the timeouts.
pub trait Guard: Send + Sync + 'static {
    /// Performs the client handshake with the node at `addr`. If the node is not trusted, the I/O
    /// error wraps a [`kontiki_types::Denied`]. Its kind is `Unsupported` if the node speaks no
    /// TLS, and otherwise `PermissionDenied`.
    fn connect(&self, io: Box<dyn Io>, addr: &str) -> BoxFuture<'static, io::Result<Box<dyn Io>>>;

    /// Performs the server handshake, and describes the client's certificate.
    ///
    /// The handshake never fails because of the client's certificate. In TLS 1.3, the client would
    /// learn of such a failure only after sending its first request, and could not tell whether a
    /// write had been applied. An error of the kind `PermissionDenied` describes a problem that the
    /// operator can fix.
    fn accept_with_leaf(&self, io: Box<dyn Io>) -> BoxFuture<'static, Handshake>;

    /// Returns whether the guard trusts the authority of a cluster secret.
    fn trusts(&self, authority: AuthorityId) -> bool;

    /// Returns the credential that the guard presents.
    fn own(&self) -> Own;

    /// Returns the time from which that credential should be replaced, in ms since the Unix epoch.
    fn due_ms(&self) -> Option<u64> {
        None
    }

    /// Lets this guard's later handshakes fall back to TLS 1.2, which is the newest version that
    /// some releases of etcd and of its clients speak. Never call it on a guard for Kontiki's own
    /// protocols.
    fn allow_tls12(&self) {}
}

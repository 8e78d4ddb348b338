//! TLS 1.3 for nodes and clients, and the credentials that it needs.
//!
//! ```text
//!   guard         the seam: wraps a connection, and says what its other end has proven
//!   tls           the guard of production: handshakes, renewal
//!   verify        whether a certificate is that of a node or of a user
//!   chain         the paths of signatures from a certificate to the listed authorities
//!   path          what the certificates on one path allow
//!   names         name constraints         signature   one signature, and weak keys
//!   certificates  PEM files, replaceable while they are in use
//!   secret token  one line of text each
//!   issue         makes certificates       x509   reads them       line   the text of secrets and tokens
//! ```
//!
//! **Invariant:** no other crate names rustls, aws-lc-rs or rcgen. Each configuration gets its provider: the host's
//! default is neither read nor set.

mod certificates;
mod chain;
mod guard;
mod issue;
mod line;
mod names;
mod path;
mod secret;
mod signature;
mod tls;
mod token;
mod verify;
mod x509;

pub use certificates::{Certificates, Pem};
pub use guard::{Credentials, Guard, Io, NodeCredentials, Own, READ_BUFFER_BYTES, TLS_FIRST_BYTE};
pub use issue::{Issued, NODE_HOST};
pub use secret::Secret;
pub use tls::Tls;
pub use token::UserToken;
pub use x509::sha256;

#[cfg(test)]
mod tests;

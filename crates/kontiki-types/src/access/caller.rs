//! Caller identities: what a peer has proven in its handshake, and on whose behalf a call is made.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::limits::{USER_NAME_BYTES_MAX, check_name};
use crate::{Reject, StoreId, encoding};

/// The user that has all rights, and always exists.
pub const ROOT: &str = "root";
/// The user name that stands for callers without an identity, for example in call counts.
pub const ANONYMOUS: &str = "anonymous";

/// The maximum size of an encoded [`OnBehalf`] in bytes. It leaves room for several callers with
/// several names each.
const ON_BEHALF_BYTES_MAX: usize = 2048;

/// Checks that `name` is a valid user name.
pub fn check_user_name(name: &str) -> Result<(), Reject> {
    check_name("user", name, USER_NAME_BYTES_MAX)
}

/// The SHA-256 of a public key (its `SubjectPublicKeyInfo` in DER). Prints as its first 16
/// hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fingerprint(pub [u8; 32]);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..8].iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A caller's identity, before it is looked up in the access rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// The caller presented no public key.
    Anonymous,
    /// The caller owns this public key, which no certificate authority has signed. Access tokens
    /// authenticate this way.
    Key(Fingerprint),
    /// A certificate authority vouches for these names. The first name that matches a user applies.
    Certified(Vec<String>),
    /// A certificate authority vouches that the caller is a node.
    Node {
        /// The fingerprint of the public key in the node's certificate.
        key: Fingerprint,
        /// The data directory named in the certificate, if the node generated the certificate
        /// itself.
        store: Option<StoreId>,
    },
    /// A caller with all rights restricts itself to this user's rights. The restriction applies
    /// even in a cluster without authentication.
    ActingAs(String),
}

/// The identity that the other end of a connection has proven in its handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// The caller.
    pub caller: Caller,
    /// Whether the connection is encrypted.
    pub is_encrypted: bool,
    /// What is wrong with the peer's certificate, if anything. It is included in the error when a
    /// call is denied.
    pub flaw: Option<String>,
    /// When the certificate stops being accepted, in ms since the Unix epoch. The node then closes
    /// the connection. It is set for every certificate that a trusted authority vouches for, even
    /// if the certificate names no user.
    pub until_ms: Option<u64>,
}

impl Proof {
    /// A connection without TLS.
    pub const PLAIN: Self =
        Self { caller: Caller::Anonymous, is_encrypted: false, flaw: None, until_ms: None };

    /// Creates the proof for an encrypted connection from `caller`.
    pub fn of(caller: Caller) -> Self {
        Self { caller, is_encrypted: true, flaw: None, until_ms: None }
    }
}

/// The chain of callers of a forwarded call, with the original caller last. A node that forwards a
/// call prepends the caller from which it received the call. The receiver trusts an entry only if
/// the preceding entry has all rights, so adding an entry never gains a right.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnBehalf {
    /// The callers.
    pub callers: Vec<Caller>,
    /// The version of the access rules on the forwarding node. The receiver never authorizes the
    /// call with older rules.
    pub rules_version: u64,
}

impl OnBehalf {
    /// Encodes the chain to be sent with a call.
    pub fn encode(&self) -> Vec<u8> {
        encoding::encode(self)
    }

    /// Decodes the chain that was sent with a call.
    pub fn decode(bytes: &[u8]) -> Result<Self, Reject> {
        let wrong = |why: String| {
            Reject::invalid(format!(
                "the caller that the call names cannot be read: {why}; leave it out"
            ))
        };
        if bytes.len() > ON_BEHALF_BYTES_MAX {
            return Err(wrong(format!(
                "it has {} bytes, the limit is {ON_BEHALF_BYTES_MAX}",
                bytes.len()
            )));
        }
        encoding::decode(bytes).map_err(|error| wrong(error.to_string()))
    }
}

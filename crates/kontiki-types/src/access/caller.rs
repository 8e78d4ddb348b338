//! Callers: what the other end of a connection has proven, and on whose behalf a call is made.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::limits::USER_NAME_BYTES_MAX;
use crate::{Reject, StoreId, encoding, key};

/// The user that has all rights, and always exists.
pub const ROOT: &str = "root";
/// The name under which callers without an identity are counted.
pub const ANONYMOUS: &str = "anonymous";

/// Bytes of an encoded [`OnBehalf`]: several callers, each with several names.
const ON_BEHALF_BYTES_MAX: usize = 2048;

/// Checks that a text can be the name of a user.
pub fn check_user_name(name: &str) -> Result<(), Reject> {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    if (1..=USER_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let name = key::display(name.as_bytes());
    Err(Reject::invalid(format!("`{name}` is no name of a user; give 1 to {USER_NAME_BYTES_MAX} characters of a-z 0-9 . _ -")))
}

/// The SHA-256 of a public key (its `SubjectPublicKeyInfo` in DER). Prints as its first 16 hexadecimal digits.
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

/// A caller, before the rules are asked about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// It has shown no key.
    Anonymous,
    /// It holds this key, for which no authority vouches: a token.
    Key(Fingerprint),
    /// An authority vouches for these names. The first that is a user counts.
    Certified(Vec<String>),
    /// An authority vouches that it is a node.
    Node {
        /// The key of its certificate.
        key: Fingerprint,
        /// The data directory that the certificate names, if the node has made it itself.
        store: Option<StoreId>,
    },
    /// A caller with all rights limits itself to those of this user, also in an open cluster.
    ActingAs(String),
}

/// What the other end of a connection has proven in its handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// The caller.
    pub caller: Caller,
    /// Whether the connection is encrypted.
    pub is_encrypted: bool,
    /// What is wrong with its certificate. A refusal repeats it.
    pub flaw: Option<String>,
    /// When the certificate stops being accepted, in ms since the Unix epoch. The node then ends the connection.
    pub until_ms: Option<u64>,
}

impl Proof {
    /// A connection without TLS.
    pub const PLAIN: Self = Self { caller: Caller::Anonymous, is_encrypted: false, flaw: None, until_ms: None };

    /// An encrypted connection of this caller.
    pub fn of(caller: Caller) -> Self {
        Self { caller, is_encrypted: true, flaw: None, until_ms: None }
    }
}

/// The callers that a call has passed through, the original one last. A node that forwards a call puts its own caller in
/// front. The receiver believes an entry only if the one before it has all rights, so naming a caller never adds a right.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnBehalf {
    /// The callers.
    pub callers: Vec<Caller>,
    /// The version of the rules on the forwarding node. The receiver judges by no older one.
    pub rules_version: u64,
}

impl OnBehalf {
    /// Whether a caller has limited itself to the rights of a user.
    pub fn is_limited(&self) -> bool {
        self.callers.iter().any(|caller| matches!(caller, Caller::ActingAs(_)))
    }

    /// The bytes that travel with a call.
    pub fn encode(&self) -> Vec<u8> {
        encoding::encode(self)
    }

    /// Reads the bytes that came with a call.
    pub fn decode(bytes: &[u8]) -> Result<Self, Reject> {
        let wrong = |why: String| Reject::invalid(format!("the caller that the call names cannot be read: {why}; leave it out"));
        if bytes.len() > ON_BEHALF_BYTES_MAX {
            return Err(wrong(format!("it has {} bytes, the limit is {ON_BEHALF_BYTES_MAX}", bytes.len())));
        }
        encoding::decode(bytes).map_err(|error| wrong(error.to_string()))
    }
}

//! The token of a user: its private key, and the public key by which it recognises the nodes. The token never leaves the
//! client; the cluster stores a hash of its public key.
//!
//! ```text
//!   seed of the key (32) ++ end in ms, 0: none (8, little endian) ++ public key of the authority (65, or nothing)
//! ```

use std::fmt;
use std::str::FromStr;

use kontiki_types::Error;
use kontiki_types::access::{Fingerprint, UserKey};
use rcgen::{KeyPair, PublicKeyData as _};

use crate::issue::{self, Issued};
use crate::line::{self, TOKEN};
use crate::x509::sha256;

/// Bytes of an uncompressed point of P-256.
const AUTHORITY_BYTES: usize = 65;

/// The credential of a user, as `kontiki user add` prints it. Prints as `...`.
#[derive(Clone, PartialEq, Eq)]
pub struct UserToken(String);

struct Content {
    key: KeyPair,
    expires_ms: Option<u64>,
    authority: Vec<u8>,
}

impl UserToken {
    /// A token with a new key. `authority`: the public key of the cluster's authority; if it is empty, the client needs
    /// the authority's certificate. The cluster enforces the end; the token holds it so that the client can warn.
    pub fn generate(authority: &[u8], expires_ms: Option<u64>) -> Result<Self, Error> {
        Ok(Self::from_bytes(line::random()?, authority, expires_ms))
    }

    /// As [`UserToken::generate`], with the key of these bytes, which must be random.
    pub fn from_bytes(bytes: [u8; 32], authority: &[u8], expires_ms: Option<u64>) -> Self {
        Self(TOKEN.write(&[&bytes[..], &expires_ms.unwrap_or(0).to_le_bytes(), authority].concat()))
    }

    /// Its text.
    pub fn expose(&self) -> &str {
        &self.0
    }

    fn read(&self) -> Result<Content, Error> {
        let mut lines = line::split(&self.0);
        let bytes = TOKEN.read(lines.next().ok_or_else(|| TOKEN.refuse("is empty"))?)?;
        if lines.next().is_some() {
            return Err(TOKEN.refuse("is followed by other text"));
        }
        let (seed, rest) = bytes.split_first_chunk().ok_or_else(|| TOKEN.damaged())?;
        let rest = rest.split_first_chunk().filter(|(_, authority)| [0, AUTHORITY_BYTES].contains(&authority.len()));
        let (end, authority) = rest.ok_or_else(|| TOKEN.damaged())?;
        let expires_ms = Some(u64::from_le_bytes(*end)).filter(|end| *end > 0);
        Ok(Content { key: issue::derive_key(seed, "user")?, expires_ms, authority: authority.to_vec() })
    }

    /// What the cluster stores of it.
    pub fn key(&self) -> Result<UserKey, Error> {
        let Content { key, expires_ms, .. } = self.read()?;
        Ok(UserKey { fingerprint: Fingerprint(sha256(&key.subject_public_key_info())), expires_ms })
    }

    /// The public key of the authority that it names; empty: none.
    pub fn authority(&self) -> Result<Vec<u8>, Error> {
        Ok(self.read()?.authority)
    }

    /// The same credential for tools that take files.
    pub fn to_pem(&self) -> Result<Issued, Error> {
        issue::self_signed(&self.read()?.key)
    }

    /// The authority as a trust anchor, in PEM. Only name and key of an anchor count, so the user's key may sign it.
    pub(crate) fn anchor(&self) -> Result<Option<String>, Error> {
        let Content { key, authority, .. } = self.read()?;
        (!authority.is_empty()).then(|| issue::certify_authority(&authority, &key)).transpose()
    }
}

impl fmt::Debug for UserToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("...")
    }
}

/// The text is checked when it is used; `parse` checks it at once.
impl<S: Into<String>> From<S> for UserToken {
    fn from(text: S) -> Self {
        Self(text.into())
    }
}

impl FromStr for UserToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let this = Self::from(text);
        this.read().map(|_| this)
    }
}

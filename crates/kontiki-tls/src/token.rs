//! Users' access tokens. A token holds the user's private key, and the public key of the
//! certificate authority that the client uses to verify nodes. The token never leaves the client.
//! The cluster stores only a hash of the user's public key.
//!
//! ```text
//!   key seed (32) ++ expiry in ms, or 0 for none (8, little endian) ++ public key of the authority (65, or nothing)
//! ```

use std::fmt;
use std::str::FromStr;

use kontiki_types::Error;
use kontiki_types::access::{Fingerprint, UserKey};
use rcgen::{KeyPair, PublicKeyData as _};

use crate::issue::{self, Issued};
use crate::line::{self, TOKEN};
use crate::x509::sha256;

/// The size of an uncompressed P-256 point in bytes.
const AUTHORITY_BYTES: usize = 65;

/// The credential of a user, as `kontiki user add` prints it. Its debug output is `...`.
#[derive(Clone, PartialEq, Eq)]
pub struct UserToken(String);

struct Content {
    key: KeyPair,
    expires_ms: Option<u64>,
    authority: Vec<u8>,
}

impl UserToken {
    /// Generates a token with a new key. `authority` is the public key of the cluster's certificate
    /// authority. If it is empty, the client also needs the authority's certificate. The expiry is
    /// enforced by the cluster. The token contains the expiry only so that the client can warn
    /// before the token expires.
    pub fn generate(authority: &[u8], expires_ms: Option<u64>) -> Result<Self, Error> {
        Ok(Self::from_bytes(line::random()?, authority, expires_ms))
    }

    /// Like [`UserToken::generate`], but derives the key from these bytes, which must be random.
    pub fn from_bytes(bytes: [u8; 32], authority: &[u8], expires_ms: Option<u64>) -> Self {
        Self(TOKEN.write(&[&bytes[..], &expires_ms.unwrap_or(0).to_le_bytes(), authority].concat()))
    }

    /// Returns the token's text.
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
        let rest = rest
            .split_first_chunk()
            .filter(|(_, authority)| [0, AUTHORITY_BYTES].contains(&authority.len()));
        let (end, authority) = rest.ok_or_else(|| TOKEN.damaged())?;
        let expires_ms = Some(u64::from_le_bytes(*end)).filter(|end| *end > 0);
        Ok(Content {
            key: issue::derive_key(seed, "user")?,
            expires_ms,
            authority: authority.to_vec(),
        })
    }

    /// Returns the key fingerprint, expiry and authority that the cluster stores for this token.
    pub fn key(&self) -> Result<UserKey, Error> {
        let Content { key, expires_ms, authority } = self.read()?;
        let fingerprint = Fingerprint(sha256(&key.subject_public_key_info()));
        Ok(UserKey { fingerprint, expires_ms, authority: issue::authority_id(&authority) })
    }

    /// Returns the authority's public key from the token, which is empty if the token has none.
    pub fn authority(&self) -> Result<Vec<u8>, Error> {
        Ok(self.read()?.authority)
    }

    /// Returns the same credential as a certificate and key in PEM, for tools that read credentials
    /// from files.
    pub fn to_pem(&self) -> Result<Issued, Error> {
        issue::self_signed(&self.read()?.key)
    }

    /// Returns the token's certificate authority as a trust anchor, in PEM. Only a trust anchor's
    /// name and key matter, so the certificate is signed with the user's key.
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

/// The text is validated only when it is used. Use `parse` to validate it immediately.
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

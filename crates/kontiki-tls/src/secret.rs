//! The cluster secret, 32 random bytes from which the key of the cluster's certificate authority is
//! derived. Passphrases and other arbitrary text are rejected, because an attacker could test
//! guesses offline against the authority's public key. Exactly 64 hexadecimal digits are accepted,
//! because tools such as `openssl rand -hex 32` print random bytes in that form.

use std::fmt;
use std::str::FromStr;

use kontiki_types::Error;
use rcgen::{KeyPair, PublicKeyData as _};

use crate::issue::{self, Holder, Issued};
use crate::line::{self, SECRET};

/// The maximum number of secrets in use at once. Each adds a certificate to every handshake.
const SECRETS_MAX: usize = 4;

/// The secret of one cluster, as `kontiki secret` or `openssl rand -hex 32` prints it. During a
/// rotation, it has the form `NEW,OLD`. Its holder has all rights. Its debug output is `...`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Generates a new random secret.
    pub fn generate() -> Result<Self, Error> {
        line::random().map(Self::from_bytes)
    }

    /// Creates a secret from these bytes, which must be random.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(SECRET.write(&bytes))
    }

    /// Returns the secret's text.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Parses the 32-byte key seed of each secret in the text, newest first. There is at least one.
    fn read(&self) -> Result<Vec<[u8; 32]>, Error> {
        let seeds = line::split(&self.0).map(seed);
        let mut seeds = seeds.collect::<Result<Vec<_>, _>>()?;
        seeds.dedup();
        match seeds.len() {
            0 => Err(SECRET.refuse("is empty")),
            1..=SECRETS_MAX => Ok(seeds),
            count => Err(line::config(format!(
                "{count} secrets are given, the limit is {SECRETS_MAX}; leave the oldest out"
            ))),
        }
    }

    fn keys(&self) -> Result<Vec<KeyPair>, Error> {
        self.read()?.iter().map(|seed| issue::derive_key(seed, "authority")).collect()
    }

    /// Returns the public keys of the certificate authorities derived from the secret, newest
    /// first.
    pub fn authorities(&self) -> Result<Vec<Vec<u8>>, Error> {
        Ok(self.keys()?.iter().map(|key| key.der_bytes().to_vec()).collect())
    }

    /// Returns the certificates of the secret's authorities in PEM, for tools that read certificate
    /// files. They are not secret.
    pub fn authority_pem(&self) -> Result<String, Error> {
        self.keys()?.iter().map(|key| issue::certify_authority(key.der_bytes(), key)).collect()
    }

    /// Issues a certificate for a node that must not hold the secret. `hosts` are for tools that
    /// check the host name. Times are in ms since the Unix epoch.
    pub fn issue_node(
        &self,
        name: &str,
        hosts: &[String],
        now_ms: u64,
        until_ms: u64,
    ) -> Result<Issued, Error> {
        self.issue(&Holder::Node { name, hosts, store: None }, now_ms, until_ms)
    }

    pub(crate) fn issue(
        &self,
        holder: &Holder<'_>,
        now_ms: u64,
        until_ms: u64,
    ) -> Result<Issued, Error> {
        let keys = self.keys()?;
        issue::issue(holder, &keys[0], &keys[1..], now_ms, until_ms)
    }
}

/// Parses one secret.
fn seed(line: &str) -> Result<[u8; 32], Error> {
    let Some(digits) = line.chars().map(|digit| digit.to_digit(16)).collect::<Option<Vec<_>>>()
    else {
        return SECRET.read(line)?.try_into().map_err(|_| SECRET.damaged());
    };
    if digits.len() != 64 {
        return Err(
            SECRET.refuse(&format!("has {} hexadecimal digits instead of 64", digits.len()))
        );
    }
    Ok(std::array::from_fn(|at| (digits[2 * at] * 16 + digits[2 * at + 1]) as u8))
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("...")
    }
}

/// The text is validated only when it is used. Use `parse` to validate it immediately.
impl<S: Into<String>> From<S> for Secret {
    fn from(text: S) -> Self {
        Self(text.into())
    }
}

impl FromStr for Secret {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let this = Self::from(text);
        this.read().map(|_| this)
    }
}

/// Compares two secrets in constant time, so that the timing does not reveal where they differ.
pub fn is_same_secret(given: &str, secret: &str) -> bool {
    aws_lc_rs::constant_time::verify_slices_are_equal(given.as_bytes(), secret.as_bytes()).is_ok()
}

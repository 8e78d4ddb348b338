//! The text format of secrets and tokens: a prefix that secret scanners can look for, then the
//! bytes and their CRC-32 in base64url.
//!
//! **Invariant:** no error message contains the text.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kontiki_types::{Error, ErrorKind};

/// A kind of one-line credential, either a cluster secret or an access token.
pub(crate) struct Kind {
    name: &'static str,
    prefix: &'static str,
    made_by: &'static str,
}

pub(crate) const SECRET: Kind =
    Kind { name: "secret", prefix: "kontiki_secret_", made_by: "kontiki secret" };
pub(crate) const TOKEN: Kind =
    Kind { name: "token", prefix: "kontiki_token_", made_by: "kontiki user add NAME" };

pub(crate) fn config(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Config, message)
}

/// Extracts the credential lines from a text, ignoring surrounding commas, quotes, comments and
/// byte order marks.
pub(crate) fn split(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().map(|line| line.split_once('#').map_or(line, |(before, _)| before));
    let is_between = |c: char| c.is_whitespace() || matches!(c, ',' | '"' | '\'' | '\u{feff}');
    lines.flat_map(move |line| line.split(is_between)).filter(|word| !word.is_empty())
}

pub(crate) fn random() -> Result<[u8; 32], Error> {
    let mut bytes = [0; 32];
    aws_lc_rs::rand::fill(&mut bytes)
        .map_err(|_| Error::new(ErrorKind::Internal, "the system gives no random numbers"))?;
    Ok(bytes)
}

impl Kind {
    pub(crate) fn write(&self, bytes: &[u8]) -> String {
        format!(
            "{}{}",
            self.prefix,
            URL_SAFE_NO_PAD.encode([bytes, &crc32fast::hash(bytes).to_le_bytes()].concat())
        )
    }

    pub(crate) fn read(&self, line: &str) -> Result<Vec<u8>, Error> {
        let Some(body) = line.strip_prefix(self.prefix) else {
            return Err(
                match [SECRET, TOKEN].iter().find(|other| line.starts_with(other.prefix)) {
                    Some(other) => self.refuse(&format!("is a {}", other.name)),
                    None => self.refuse(&format!("does not start with {}", self.prefix)),
                },
            );
        };
        let bytes = URL_SAFE_NO_PAD.decode(body).unwrap_or_default();
        match bytes.split_last_chunk() {
            Some((bytes, sum)) if crc32fast::hash(bytes) == u32::from_le_bytes(*sum) => {
                Ok(bytes.to_vec())
            }
            _ => Err(self.damaged()),
        }
    }

    pub(crate) fn damaged(&self) -> Error {
        self.refuse("is truncated or mistyped")
    }

    pub(crate) fn refuse(&self, what: &str) -> Error {
        config(format!(
            "the {} {what}; give the whole line that `{}` prints",
            self.name, self.made_by
        ))
    }
}

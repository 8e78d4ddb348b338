//! Parses the location of a backup, which is a local path or an `s3://` URL.

use std::ffi::OsStr;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::builder::{OsStringValueParser, TypedValueParser};
use kontiki_backup::Location;

use super::aws;
use crate::failure::Failure;
use crate::paths;
use crate::text::bare;

/// A location as it was typed.
#[derive(Clone)]
pub enum TypedLocation {
    Path(PathBuf),
    /// A URL that has not been checked yet. It is checked outside clap, because clap's errors quote
    /// the rejected value, and a URL may contain a credential.
    Url(String),
}

impl fmt::Debug for TypedLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Url(_) => f.write_str("a URL"),
        }
    }
}

impl TypedLocation {
    pub fn parser() -> impl TypedValueParser<Value = Self> {
        OsStringValueParser::new().try_map(|typed| {
            Self::url(&typed).map_or_else(|| paths::argument(&typed).map(Self::Path), Ok)
        })
    }

    /// Parses a setting. A path is relative to `folder`.
    pub fn setting(typed: &OsStr, folder: &Path) -> Result<Self, String> {
        Self::url(typed).map_or_else(|| paths::setting(typed, folder).map(Self::Path), Ok)
    }

    /// Returns the text as a URL, if it is an S3 URL or another URL that may carry credentials.
    fn url(typed: &OsStr) -> Option<Self> {
        let text = bare(typed.to_str()?);
        let (scheme, rest) = text.split_once("://").filter(|(scheme, _)| !scheme.contains('/'))?;
        (scheme.eq_ignore_ascii_case("s3") || rest.contains(['@', '?']))
            .then(|| Self::Url(text.to_owned()))
    }

    /// Checks a URL, and reads the credentials for it.
    pub fn location(self) -> Result<Location, Failure> {
        match self {
            Self::Path(path) => Ok(path.into()),
            Self::Url(url) => aws::location(&url),
        }
    }
}

//! Parses the query string, which selects a page and its contents, and builds the query strings of
//! links.

use std::fmt;

use bytes::Bytes;
use kontiki_client::{LeaseId, Version, key};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::text;

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');

/// The parameters of a request. Unknown ones are ignored, because a host application may add its
/// own.
#[derive(Debug, Default)]
pub(crate) struct Query {
    pub(crate) page: String,
    /// The name of a namespace. `None` means the namespace of the console's client.
    pub(crate) namespace: Option<String>,
    /// A key, a prefix or a name. Links pass its bytes in the parameter `key`, and forms pass its
    /// escaped text in `typed`.
    pub(crate) key: Bytes,
    /// Where a list continues. For keys, it is the next key without the listed prefix. Otherwise it
    /// is the last one shown.
    pub(crate) from: Bytes,
    /// The version at which keys are read. `None` means the newest.
    pub(crate) at: Option<Version>,
    /// The id of the lease to show, or the id at which a page of leases starts.
    pub(crate) lease: LeaseId,
    /// The page shows only audit log rows with a number below this one.
    pub(crate) before: Option<u64>,
    /// The index through which the rows of a table are read.
    pub(crate) index: Option<String>,
    /// The first elements of the rows' keys or indexed values, as they were typed.
    pub(crate) find: Option<String>,
    pub(crate) is_descending: bool,
    /// The state of the jobs to show.
    pub(crate) state: Option<String>,
}

impl Query {
    /// Returns the valid parameters, and what is wrong with the first invalid one.
    pub(crate) fn parse(query: &str) -> (Self, Option<String>) {
        let mut parsed = Self::default();
        let mut refused = None;
        for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            refused = refused.or(parsed.set(name, value).err());
        }
        (parsed, refused)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let bytes: Vec<u8> = percent_decode_str(&value.replace('+', " ")).collect();
        let word = String::from_utf8_lossy(&bytes).trim().to_owned();
        let wrong = |what: &str| format!("`{}` is not {what}", text::short(&bytes, 64));
        match name {
            "key" => self.key = bytes.into(),
            "typed" => self.key = key::unescape(&bytes).into(),
            "from" => self.from = bytes.into(),
            _ if word.is_empty() => {}
            "index" => self.index = Some(String::from_utf8_lossy(&bytes).into_owned()),
            "find" => self.find = Some(word),
            "order" => self.is_descending = word == "descending",
            "state" => self.state = Some(word),
            "page" => self.page = word,
            "namespace" => self.namespace = Some(word),
            "at" => {
                let what = "a version or a time; give a number, or a time in UTC such as \
                            2030-01-31 14:05:00";
                self.at = Some(version(&word).ok_or_else(|| wrong(what))?);
            }
            "lease" => {
                self.lease = word
                    .parse()
                    .map_err(|_| wrong("a lease id; give up to 16 hexadecimal digits"))?
            }
            "before" => {
                self.before = Some(word.parse().map_err(|_| wrong("the number of an audit row"))?)
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns a link to a page in the same namespace.
    pub(crate) fn link(&self, page: &str) -> Link {
        match &self.namespace {
            Some(name) => Link::to(page).with("namespace", name.as_bytes()),
            None => Link::to(page),
        }
    }

    /// Returns a link to a page about a key or a prefix, in the same namespace and at the same
    /// version.
    pub(crate) fn link_to_key(&self, page: &str, key: &[u8]) -> Link {
        let link = self.link(page).with("key", key);
        match self.at {
            Some(version) => link.at(version),
            None => link,
        }
    }

    /// Returns a link to the first page of the same rows of a table.
    pub(crate) fn link_to_rows(&self) -> Link {
        let order = self.is_descending.then_some("descending");
        let parameters =
            [("index", self.index.as_deref()), ("find", self.find.as_deref()), ("order", order)];
        let table = self.link("table").with("key", &self.key);
        parameters.into_iter().fold(table, |link, (name, value)| {
            link.with(name, value.unwrap_or_default().as_bytes())
        })
    }
}

fn version(word: &str) -> Option<Version> {
    if let Ok(number) = word.parse() {
        return Some(Version(number));
    }

    // A time without a zone is in UTC, as the console shows it.
    let time: jiff::Timestamp = word.parse().or_else(|_| format!("{word}Z").parse()).ok()?;
    Some(Version::from_ms(time.as_millisecond().try_into().ok()?))
}

/// A relative link that consists of a query string.
pub(crate) struct Link(String);

impl Link {
    pub(crate) fn to(page: &str) -> Self {
        Self(format!("?page={page}"))
    }

    pub(crate) fn with(self, name: &str, value: &[u8]) -> Self {
        if value.is_empty() {
            self
        } else {
            Self(format!("{self}&{name}={}", percent_encode(value, ENCODED)))
        }
    }

    pub(crate) fn at(self, version: Version) -> Self {
        self.with("at", version.to_string().as_bytes())
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

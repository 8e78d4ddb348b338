//! The settings file: TOML, with the names of the flags. Values are written in the syntax of the
//! flags, or as TOML numbers and lists.

use std::fmt;
use std::path::Path;

use serde::de::{DeserializeOwned, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::failure::Failure;
use crate::text;

/// Reads a settings file.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Result<T, Failure> {
    let shown = path.display();
    let bytes = crate::paths::read_small(path)
        .map_err(|error| Failure::file(format!("reading the settings {shown}"), &error))?;
    let text = text::decode(&bytes)
        .map_err(|why| Failure::config(format!("the settings {shown} cannot be read: {why}")))?;
    toml::from_str(&text).map_err(|error| {
        let error = error.to_string().replace("\r\n", "\n");
        // The error quotes the offending line, which may contain a secret.
        if is_confidential(&error) {
            return Failure::config(format!(
                "the settings {shown} hold a secret or key; put it into a file of its own, and \
                 give secret_file or tls_key"
            ));
        }
        if may_hold_s3_credentials(&error) {
            return Failure::config(format!(
                "the settings {shown} do not parse at a line about S3; write backup_to = \
                 \"s3://BUCKET/PREFIX\", and give the credentials in the AWS_ variables or their \
                 files"
            ));
        }
        Failure::config(format!(
            "the settings {shown} do not parse: {}\n\
             (settings are TOML, such as listen = \"127.0.0.1:7601\")",
            error.trim_end()
        ))
    })
}

/// Whether a text holds a secret, a token or a private key.
pub(super) fn is_confidential(text: &str) -> bool {
    let is_body = |rest: &str| {
        rest.chars().take_while(|c| c.is_ascii_alphanumeric() || "-_".contains(*c)).count() >= 40
    };
    let is_hex_secret =
        |word: &str| word.len() == 64 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    text.contains("PRIVATE KEY")
        || text.split(|c: char| c.is_whitespace() || ",=\"'`".contains(c)).any(is_hex_secret)
        || ["kontiki_secret_", "kontiki_token_"]
            .iter()
            .any(|prefix| text.split(prefix).skip(1).any(is_body))
}

/// Whether the message of a parser quotes a line that may hold credentials for S3.
fn may_hold_s3_credentials(error: &str) -> bool {
    let error = error.to_lowercase().replace('-', "_");
    ["s3://", "aws_", "access_key", "secret_key", "session_token"]
        .iter()
        .any(|word| error.contains(word))
}

/// A single value, in the syntax of its flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingValue(pub String);

/// Several values, either joined as in a flag or as a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingList {
    /// One string, with the separators of the command line.
    Joined(String),
    /// A list with one string per value.
    Single(Vec<String>),
}

struct Values;

impl<'de> Visitor<'de> for Values {
    type Value = SettingList;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("text, a number, or a list of them")
    }

    fn visit_str<E>(self, value: &str) -> Result<SettingList, E> {
        Ok(SettingList::Joined(value.to_owned()))
    }

    fn visit_bool<E>(self, value: bool) -> Result<SettingList, E> {
        Ok(SettingList::Joined(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<SettingList, E> {
        Ok(SettingList::Joined(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<SettingList, E> {
        Ok(SettingList::Joined(value.to_string()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<SettingList, A::Error> {
        let mut each = Vec::new();
        while let Some(SettingValue(value)) = values.next_element()? {
            each.push(value);
        }
        Ok(SettingList::Single(each))
    }

    /// Accepts members as a table from node id to address.
    fn visit_map<A: MapAccess<'de>>(self, mut values: A) -> Result<SettingList, A::Error> {
        let mut each = Vec::new();
        while let Some((name, SettingValue(value))) = values.next_entry::<String, _>()? {
            each.push(format!("{name}={value}"));
        }
        Ok(SettingList::Single(each))
    }
}

impl<'de> Deserialize<'de> for SettingList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Values)
    }
}

impl<'de> Deserialize<'de> for SettingValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match SettingList::deserialize(deserializer)? {
            SettingList::Joined(value) => Ok(Self(value)),
            SettingList::Single(_) => {
                Err(serde::de::Error::custom("one value is expected here, not several"))
            }
        }
    }
}

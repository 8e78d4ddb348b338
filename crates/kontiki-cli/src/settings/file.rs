//! The settings file: TOML, with the names of the flags. Values are written in the syntax of the
//! flags, or as TOML numbers and lists.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fmt;
use std::path::{Path, PathBuf};

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::flags::{Kind, SETTINGS};
use crate::failure::Failure;
use crate::text;
use crate::text::secrets::{NOT_SHOWN, is_confidential, may_hold_credential};

/// A place where a setting or an argument is given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mention {
    /// Its name, as in the settings file.
    pub name: String,
    /// The place, as a message names it.
    pub source: String,
    /// Whether it has no value there.
    pub is_empty: bool,
}

/// The contents of a settings file. An unknown name is an error, because a typo would otherwise
/// silently leave a setting at its default.
#[derive(Debug, Default)]
pub struct SettingsFile {
    pub values: BTreeMap<&'static str, SettingList>,
    pub mentions: Vec<Mention>,
}

impl SettingsFile {
    /// Reads the file that `--config` names, if it names one, and also returns its path.
    pub(super) fn named(config: Option<&OsStr>) -> Result<(Self, PathBuf), Failure> {
        let Some(config) = config.filter(|config| !config.is_empty()) else {
            return Ok(Default::default());
        };
        let path = crate::paths::setting(config, Path::new("")).map_err(Failure::config)?;
        Ok((read(&path)?, path))
    }

    /// Returns the value of a setting, in the syntax of its flag.
    pub(super) fn line(&self, name: &str) -> Option<String> {
        self.values.get(name).map(SettingList::line)
    }
}

/// Lists the settings that a file may hold: those of `server`, and some global options.
pub(super) fn known() -> impl Iterator<Item = (&'static str, Kind)> {
    let own = SETTINGS.iter().map(|(name, kind, _)| (*name, *kind));
    let global = ["tls_cert", "tls_key", "tls_ca", "secret_file", "log", "log_format"];
    own.filter(|(name, _)| *name != "config")
        .chain(global.map(|name| (name, Kind::One(""))))
        .chain([("node_names", Kind::List(""))])
}

/// Reads a settings file, and lists the settings that it mentions.
pub(super) fn read(path: &Path) -> Result<SettingsFile, Failure> {
    let shown = path.display();
    let bytes = crate::paths::read_small(path)
        .map_err(|error| Failure::file(format!("reading the settings {shown}"), &error))?;
    let text = text::decode(&bytes)
        .map_err(|why| Failure::config(format!("the settings {shown} cannot be read: {why}")))?;

    let refused = |error: toml::de::Error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let number = before.matches('\n').count();
        let line = text.lines().nth(number).unwrap_or_default();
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
        if may_hold_credential(line) {
            return Failure::config(format!(
                "the settings {shown} do not parse at line {}, which {NOT_SHOWN}",
                number + 1
            ));
        }
        let hint = text::lookalike(line).map_or_else(
            || "settings are TOML, such as listen = \"127.0.0.1:7601\"".to_owned(),
            |lookalike| format!("the line has {lookalike}"),
        );
        Failure::config(format!(
            "the settings {shown} do not parse: {}\n({hint})",
            error.trim_end()
        ))
    };

    let file = toml::from_str(&text).map_err(refused)?;
    let all: BTreeMap<String, SettingList> = toml::from_str(&text).map_err(refused)?;
    let mention = |(name, value): (String, SettingList)| Mention {
        name: name.replace('-', "_"),
        source: format!("{name} in {shown}"),
        is_empty: text::is_blank(&value.line()),
    };
    Ok(SettingsFile { mentions: all.into_iter().map(mention).collect(), ..file })
}

/// Whether the message of a parser quotes a line that may hold credentials for S3.
fn may_hold_s3_credentials(error: &str) -> bool {
    let error = error.to_lowercase().replace('-', "_");
    ["s3://", "aws_", "access_key", "secret_key", "session_token"]
        .iter()
        .any(|word| error.contains(word))
}

/// A single value, in the syntax of its flag.
struct SettingValue(String);

/// Several values, either joined as in a flag or as a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingList {
    /// One string, with the separators of the command line.
    Joined(String),
    /// A list with one string per value.
    Single(Vec<String>),
}

impl SettingList {
    /// Returns the values as one string.
    pub fn line(&self) -> String {
        match self {
            Self::Joined(line) => line.clone(),
            Self::Single(lines) => lines.join(","),
        }
    }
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

/// The name of a known setting, which may be spelled with underscores or with dashes.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Name((&'static str, Kind));

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(spelled: String) -> Result<Self, String> {
        let spellings = |name: &str| BTreeSet::from([name.replace('_', "-"), name.to_owned()]);
        let found = known().find(|(name, _)| spellings(name).contains(&spelled));
        found.map(Self).ok_or_else(|| {
            let all: Vec<_> = known().flat_map(|(name, _)| spellings(name)).collect();
            format!("unknown field `{spelled}`, expected one of `{}`", all.join("`, `"))
        })
    }
}

impl<'de> Visitor<'de> for SettingsFile {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("settings")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut lines: A) -> Result<Self, A::Error> {
        while let Some(Name((name, kind))) = lines.next_key()? {
            let value = match kind {
                Kind::List(_) | Kind::Repeated(_) => lines.next_value()?,
                _ => SettingList::Joined(lines.next_value::<SettingValue>()?.0),
            };
            if self.values.insert(name, value).is_some() {
                return Err(serde::de::Error::duplicate_field(name));
            }
        }
        Ok(self)
    }
}

impl<'de> Deserialize<'de> for SettingsFile {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

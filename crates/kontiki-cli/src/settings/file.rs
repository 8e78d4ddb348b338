//! The settings file: TOML, with the names of the flags. Values are written as the flags take them, or as TOML numbers
//! and lists.

use std::fmt;
use std::path::Path;

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::failure::Failure;
use crate::text;

/// The contents of a settings file. An unknown name is an error, because a typo would otherwise silently leave a setting at
/// its default.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SettingsFile {
    pub data: Option<Line>,
    #[serde(alias = "node-id")]
    pub node_id: Option<Line>,
    pub listen: Option<Line>,
    pub advertise: Option<Line>,
    pub http: Option<Line>,
    #[serde(alias = "console-hosts")]
    pub console_hosts: Option<Lines>,
    pub etcd: Option<Line>,
    #[serde(alias = "etcd-advertise")]
    pub etcd_advertise: Option<Line>,
    #[serde(alias = "etcd-namespace")]
    pub etcd_namespace: Option<Line>,
    #[serde(alias = "etcd-version")]
    pub etcd_version: Option<Line>,
    #[serde(alias = "etcd-progress-every")]
    pub etcd_progress_every: Option<Line>,
    #[serde(alias = "etcd-compact-after")]
    pub etcd_compact_after: Option<Line>,
    pub members: Option<Lines>,
    pub join: Option<Lines>,
    pub zone: Option<Line>,
    pub replicas: Option<Line>,
    #[serde(alias = "dead-after")]
    pub dead_after: Option<Line>,
    pub heartbeat: Option<Line>,
    pub retention: Option<Line>,
    #[serde(alias = "snapshot-rate")]
    pub snapshot_rate: Option<Line>,
    #[serde(alias = "disk-reserve")]
    pub disk_reserve: Option<Line>,
    pub memory: Option<Line>,
    #[serde(alias = "cache-size")]
    pub cache_size: Option<Line>,
    #[serde(alias = "background-jobs")]
    pub background_jobs: Option<Line>,
    #[serde(alias = "level-max")]
    pub level_max: Option<Line>,
    pub partitions: Option<Line>,
    pub boundaries: Option<Lines>,
    #[serde(alias = "cluster-name")]
    pub cluster_name: Option<Line>,
    #[serde(alias = "tls-cert")]
    pub tls_cert: Option<Line>,
    #[serde(alias = "tls-key")]
    pub tls_key: Option<Line>,
    #[serde(alias = "tls-ca")]
    pub tls_ca: Option<Line>,
    #[serde(alias = "node-names")]
    pub node_names: Option<Lines>,
    #[serde(alias = "secret-file")]
    pub secret_file: Option<Line>,
    #[serde(alias = "http-open")]
    pub http_open: Option<Line>,
    #[serde(alias = "rules-max-age")]
    pub rules_max_age: Option<Line>,
    #[serde(alias = "slow-call")]
    pub slow_call: Option<Line>,
    #[serde(alias = "check-period")]
    pub check_period: Option<Line>,
    pub otlp: Option<Line>,
    #[serde(alias = "trace-ratio")]
    pub trace_ratio: Option<Line>,
    pub log: Option<Line>,
    #[serde(alias = "log-format")]
    pub log_format: Option<Line>,
}

impl SettingsFile {
    /// Reads a file.
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let shown = path.display();
        let bytes = std::fs::read(path).map_err(|error| Failure::file(format!("reading the settings {shown}"), &error))?;
        let text = text::decode(&bytes).map_err(|why| Failure::config(format!("the settings {shown} cannot be read: {why}")))?;
        toml::from_str(&text).map_err(|error| {
            let error = error.to_string();
            // The error quotes the offending line, which may contain a secret.
            if super::credentials::is_confidential(&error) {
                return Failure::config(format!(
                    "the settings {shown} hold a secret or key; put it into a file of its own, and give secret_file or tls_key"
                ));
            }
            Failure::config(format!(
                "the settings {shown} do not parse: {}\n(settings are TOML, such as listen = \"127.0.0.1:7601\")",
                error.trim_end()
            ))
        })
    }
}

/// A single value, in the syntax of its flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line(pub String);

/// Several values, either joined as in a flag or as a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lines {
    /// One string, with the separators of the command line.
    Joined(String),
    /// A list with one string per value.
    Single(Vec<String>),
}

struct Values;

impl<'de> Visitor<'de> for Values {
    type Value = Lines;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("text, a number, or a list of them")
    }

    fn visit_str<E>(self, value: &str) -> Result<Lines, E> {
        Ok(Lines::Joined(value.to_owned()))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Lines, E> {
        Ok(Lines::Joined(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Lines, E> {
        Ok(Lines::Joined(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Lines, E> {
        Ok(Lines::Joined(value.to_string()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Lines, A::Error> {
        let mut each = Vec::new();
        while let Some(Line(value)) = values.next_element()? {
            each.push(value);
        }
        Ok(Lines::Single(each))
    }

    /// Accepts members as a table from node id to address.
    fn visit_map<A: MapAccess<'de>>(self, mut values: A) -> Result<Lines, A::Error> {
        let mut each = Vec::new();
        while let Some((name, Line(value))) = values.next_entry::<String, _>()? {
            each.push(format!("{name}={value}"));
        }
        Ok(Lines::Single(each))
    }
}

impl<'de> Deserialize<'de> for Lines {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Values)
    }
}

impl<'de> Deserialize<'de> for Line {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Lines::deserialize(deserializer)? {
            Lines::Joined(value) => Ok(Self(value)),
            Lines::Single(_) => Err(serde::de::Error::custom("one value is expected here, not several")),
        }
    }
}

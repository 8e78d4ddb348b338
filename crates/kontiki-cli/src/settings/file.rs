//! The settings file: TOML, with the names of the flags. Values are written in the syntax of the flags, or as TOML numbers and
//! lists.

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
    pub data: Option<SettingValue>,
    #[serde(alias = "node-id")]
    pub node_id: Option<SettingValue>,
    pub listen: Option<SettingValue>,
    pub advertise: Option<SettingValue>,
    pub http: Option<SettingValue>,
    #[serde(alias = "console-hosts")]
    pub console_hosts: Option<SettingList>,
    pub etcd: Option<SettingList>,
    #[serde(alias = "etcd-advertise")]
    pub etcd_advertise: Option<SettingList>,
    #[serde(alias = "etcd-namespace")]
    pub etcd_namespace: Option<SettingValue>,
    #[serde(alias = "etcd-version")]
    pub etcd_version: Option<SettingValue>,
    #[serde(alias = "etcd-progress-every")]
    pub etcd_progress_every: Option<SettingValue>,
    #[serde(alias = "etcd-compact-after")]
    pub etcd_compact_after: Option<SettingValue>,
    #[serde(alias = "etcd-keep-revisions")]
    pub etcd_keep_revisions: Option<SettingValue>,
    #[serde(alias = "etcd-max-txn-ops")]
    pub etcd_max_txn_ops: Option<SettingValue>,
    #[serde(alias = "etcd-max-request-bytes")]
    pub etcd_max_request_bytes: Option<SettingValue>,
    #[serde(alias = "etcd-tls-min-version")]
    pub etcd_tls_min_version: Option<SettingValue>,
    #[serde(alias = "etcd-cors")]
    pub etcd_cors: Option<SettingList>,
    #[serde(alias = "etcd-token-ttl")]
    pub etcd_token_ttl: Option<SettingValue>,
    #[serde(alias = "etcd-any-password")]
    pub etcd_any_password: Option<SettingValue>,
    #[serde(alias = "etcd-any-certificate")]
    pub etcd_any_certificate: Option<SettingValue>,
    pub members: Option<SettingList>,
    pub join: Option<SettingList>,
    pub zone: Option<SettingValue>,
    pub replicas: Option<SettingValue>,
    #[serde(alias = "dead-after")]
    pub dead_after: Option<SettingValue>,
    pub heartbeat: Option<SettingValue>,
    pub retention: Option<SettingValue>,
    #[serde(alias = "snapshot-rate")]
    pub snapshot_rate: Option<SettingValue>,
    #[serde(alias = "disk-reserve")]
    pub disk_reserve: Option<SettingValue>,
    pub memory: Option<SettingValue>,
    #[serde(alias = "cache-size")]
    pub cache_size: Option<SettingValue>,
    #[serde(alias = "background-jobs")]
    pub background_jobs: Option<SettingValue>,
    #[serde(alias = "level-max")]
    pub level_max: Option<SettingValue>,
    pub partitions: Option<SettingValue>,
    pub boundaries: Option<SettingList>,
    #[serde(alias = "cluster-name")]
    pub cluster_name: Option<SettingValue>,
    #[serde(alias = "tls-cert")]
    pub tls_cert: Option<SettingValue>,
    #[serde(alias = "tls-key")]
    pub tls_key: Option<SettingValue>,
    #[serde(alias = "tls-ca")]
    pub tls_ca: Option<SettingValue>,
    #[serde(alias = "node-names")]
    pub node_names: Option<SettingList>,
    #[serde(alias = "secret-file")]
    pub secret_file: Option<SettingValue>,
    #[serde(alias = "http-open")]
    pub http_open: Option<SettingValue>,
    #[serde(alias = "rules-max-age")]
    pub rules_max_age: Option<SettingValue>,
    #[serde(alias = "slow-call")]
    pub slow_call: Option<SettingValue>,
    #[serde(alias = "check-period")]
    pub check_period: Option<SettingValue>,
    pub otlp: Option<SettingValue>,
    #[serde(alias = "trace-ratio")]
    pub trace_ratio: Option<SettingValue>,
    #[serde(alias = "backup-to")]
    pub backup_to: Option<SettingValue>,
    #[serde(alias = "backup-every")]
    pub backup_every: Option<SettingValue>,
    #[serde(alias = "backup-full-every")]
    pub backup_full_every: Option<SettingValue>,
    #[serde(alias = "backup-keep")]
    pub backup_keep: Option<SettingValue>,
    pub log: Option<SettingValue>,
    #[serde(alias = "log-format")]
    pub log_format: Option<SettingValue>,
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
            if is_confidential(&error) {
                return Failure::config(format!(
                    "the settings {shown} hold a secret or key; put it into a file of its own, and give secret_file or tls_key"
                ));
            }
            if may_hold_s3_credentials(&error) {
                return Failure::config(format!(
                    "the settings {shown} do not parse at a line about S3; write backup_to = \"s3://BUCKET/PREFIX\", and give the \
                     credentials in the AWS_ variables or their files"
                ));
            }
            Failure::config(format!(
                "the settings {shown} do not parse: {}\n(settings are TOML, such as listen = \"127.0.0.1:7601\")",
                error.trim_end()
            ))
        })
    }
}

/// Whether a text holds a secret, a token or a private key.
pub(super) fn is_confidential(text: &str) -> bool {
    let is_body = |rest: &str| rest.chars().take_while(|c| c.is_ascii_alphanumeric() || "-_".contains(*c)).count() >= 40;
    text.contains("PRIVATE KEY")
        || ["kontiki_secret_", "kontiki_token_"].iter().any(|prefix| text.split(prefix).skip(1).any(is_body))
}

/// Whether the message of a parser quotes a line that may hold credentials for S3.
fn may_hold_s3_credentials(error: &str) -> bool {
    let error = error.to_lowercase().replace('-', "_");
    ["s3://", "aws_", "access_key", "secret_key", "session_token"].iter().any(|word| error.contains(word))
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
            SettingList::Single(_) => Err(serde::de::Error::custom("one value is expected here, not several")),
        }
    }
}

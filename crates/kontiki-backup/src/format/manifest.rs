//! The manifest of a complete backup. It is JSON, followed by a line with the CRC-32 of all
//! preceding lines.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::PathBuf;

use bytes::Bytes;
use kontiki_types::access::{Fingerprint, Mode, Rules, Users};
use kontiki_types::logins::Logins;
use kontiki_types::namespace::{self, Namespace};
use kontiki_types::{ClusterId, Error, NamespaceId, NodeId, Version, key};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::part::{Header, Part};
use super::row::Pinned;
use super::settings::SavedSettings;
use super::tenancy::{SavedLogins, SavedNamespace, SavedRules};
use super::{MANIFEST, PARTS, WRITER};
use crate::error::{Detail, bad_file, internal};
use crate::store::Location;

/// The default cluster name.
const DEFAULT_NAME: &str = "kontiki";
/// The format of new backups. The lower ones have fewer fields, and uncompressed parts.
const FORMAT: u32 = 10;

/// A reference to the base of an incremental backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Base {
    /// The snapshot version of the base backup.
    #[serde(serialize_with = "as_text", deserialize_with = "version")]
    pub version: Version,
    /// The checksum of the base's manifest, which identifies the base regardless of its location.
    pub manifest_crc32: u32,
    /// The base's location when the incremental backup was made. A relative path is relative to the
    /// incremental backup.
    pub directory: PathBuf,
}

impl Base {
    /// Returns the name of the base, if it was recorded as a sibling of the incremental backup.
    pub(crate) fn sibling(&self) -> Option<&str> {
        self.directory.to_str()?.strip_prefix("../").filter(|name| !name.contains('/'))
    }
}

/// Describes a backup and its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Manifest {
    format: u32,
    /// The Kontiki release that made the backup.
    pub made_by: String,
    /// The id of the cluster that was backed up.
    #[serde(serialize_with = "as_text", deserialize_with = "cluster_id")]
    pub cluster: ClusterId,
    /// The cluster's name, unless it is the default name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster_name: Option<String>,
    /// The version of the snapshot that the backup holds.
    #[serde(serialize_with = "as_text", deserialize_with = "version")]
    pub version: Version,
    /// The base, if the backup is incremental.
    pub base: Option<Base>,
    /// The namespaces in the backup, ordered by id. If this list is present, each key is prefixed
    /// with the id of its namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    namespaces: Option<Vec<SavedNamespace>>,
    /// Whether the user asked to back up a single namespace rather than all namespaces.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    of_one: bool,
    /// The users, if the cluster had any or required authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rules: Option<SavedRules>,
    /// etcd's accounts and roles, if the cluster had any or etcd's authentication was enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    logins: Option<SavedLogins>,
    /// The replication factors and the split limits.
    #[serde(default, skip_serializing_if = "SavedSettings::is_default")]
    pub settings: SavedSettings,
    /// The split keys of the namespace `default`, in hex.
    #[serde(serialize_with = "as_hex", deserialize_with = "hex_keys")]
    pub boundaries: Vec<Bytes>,
    /// The backup's data files (parts), in key order.
    pub parts: Vec<Part>,
}

impl Manifest {
    /// The manifest of a backup that holds nothing yet.
    pub(crate) fn new(
        cluster: ClusterId,
        version: Version,
        base: Option<Base>,
        boundaries: Vec<Bytes>,
    ) -> Self {
        let made_by = env!("CARGO_PKG_VERSION").to_owned();
        Self { format: FORMAT, made_by, cluster, version, base, boundaries, ..Self::default() }
    }

    /// Records the cluster's name, which a restored cluster inherits.
    #[must_use]
    pub(crate) fn of_cluster_called(mut self, name: String) -> Self {
        if name != DEFAULT_NAME && !name.is_empty() {
            self.cluster_name = Some(name);
        }
        self
    }

    /// Records the namespaces in the backup. `of_one` means that a single namespace was requested.
    /// If a whole cluster is backed up and has only the namespace `default`, without quotas,
    /// nothing is recorded.
    #[must_use]
    pub(crate) fn of_namespaces(mut self, namespaces: &[Namespace], of_one: bool) -> Self {
        if of_one || namespaces != self.namespaces() {
            self.namespaces = Some(namespaces.iter().map(Into::into).collect());
            self.of_one = of_one;
        }
        self
    }

    /// Records the revision at which each pinned (etcd-compatible) namespace is read.
    #[must_use]
    pub(crate) fn with_pinned(mut self, pinned: &Pinned) -> Self {
        for saved in self.namespaces.iter_mut().flatten() {
            saved.revision = pinned.get(&NamespaceId(saved.id)).copied();
        }
        self
    }

    /// Returns the pinned (etcd-compatible) namespaces with their revisions.
    pub(crate) fn pinned(&self) -> Pinned {
        self.namespaces
            .iter()
            .flatten()
            .filter_map(|saved| Some((NamespaceId(saved.id), saved.revision?)))
            .collect()
    }

    /// Returns whether the backup holds only the changes of a pinned namespace, instead of all its
    /// keys.
    pub(crate) fn continues_pinned(&self, id: NamespaceId) -> bool {
        self.namespaces
            .iter()
            .flatten()
            .any(|saved| saved.id == id.0 && saved.after_revision.is_some())
    }

    /// Returns the single namespace that was requested, or `None` if all were.
    pub(crate) fn only(&self) -> Option<Namespace> {
        self.of_one.then(|| self.namespaces().pop())?
    }

    /// Removes a namespace from the list. Readers then skip its entries.
    pub(crate) fn leave_out(&mut self, id: NamespaceId) {
        self.namespaces.iter_mut().for_each(|all| all.retain(|saved| saved.id != id.0));
    }

    /// Records the users, which a restored cluster inherits.
    #[must_use]
    pub(crate) fn with_users(mut self, users: Users) -> Self {
        if users.mode == Mode::Closed || !users.users.is_empty() {
            self.rules = Some(users.into());
        }
        self
    }

    /// Records the revoked public keys of removed nodes, so that a restored cluster rejects them
    /// too. Call this after [`Manifest::with_users`].
    #[must_use]
    pub(crate) fn with_revoked(mut self, revoked: &BTreeMap<Fingerprint, NodeId>) -> Self {
        if !revoked.is_empty() {
            self.rules.get_or_insert_default().revoke(revoked);
        }
        self
    }

    /// Records etcd's accounts and roles, which a restored cluster inherits.
    #[must_use]
    pub(crate) fn with_logins(mut self, logins: &Logins) -> Self {
        if logins.is_used() {
            self.logins = Some(logins.into());
        }
        self
    }

    /// Returns etcd's accounts and roles.
    pub(crate) fn logins(&self) -> Logins {
        self.logins.as_ref().map_or_default(Logins::from)
    }

    /// Returns the namespaces in the backup, ordered by id.
    pub(crate) fn namespaces(&self) -> Vec<Namespace> {
        let only_default = || vec![Namespace::new(NamespaceId::DEFAULT, namespace::DEFAULT_NAME)];
        self.namespaces
            .as_ref()
            .map_or_else(only_default, |saved| saved.iter().map(Into::into).collect())
    }

    /// Returns the ids of the namespaces in the backup.
    pub(crate) fn namespace_ids(&self) -> BTreeSet<NamespaceId> {
        self.namespaces().iter().map(|namespace| namespace.id).collect()
    }

    /// Returns the users, and whether the cluster required authentication.
    #[cfg_attr(
        not(any(test, feature = "rocksdb")),
        expect(dead_code, reason = "only a new cluster gets the users")
    )]
    pub(crate) fn rules(&self) -> Option<Rules> {
        self.rules.as_ref().map(Into::into)
    }

    /// Returns whether the keys in the part files are internal keys, prefixed with a namespace id.
    /// If not, they are plain keys of the namespace `default`.
    pub(crate) fn has_internal_keys(&self) -> bool {
        self.namespaces.is_some()
    }

    /// Converts a key as stored in the parts to an internal key.
    pub(crate) fn internal(&self, stored: Bytes) -> Bytes {
        if self.has_internal_keys() { stored } else { key::internal(NamespaceId::DEFAULT, &stored) }
    }

    /// The name of the cluster.
    pub(crate) fn cluster_name(&self) -> &str {
        self.cluster_name.as_deref().unwrap_or(DEFAULT_NAME)
    }

    /// Returns the version of the base, or zero if there is none. The backup contains only later
    /// writes.
    pub(crate) fn after(&self) -> Version {
        self.base.as_ref().map_or(Version::ZERO, |base| base.version)
    }

    /// The header of part `number`.
    pub(crate) fn header(&self, number: u32) -> Header {
        Header { cluster: self.cluster, after: self.after(), version: self.version, number }
    }

    /// Returns the total number of rows, deleted keys and bytes in all parts.
    pub(crate) fn totals(&self) -> (u64, u64, u64) {
        let sum = |of: fn(&Part) -> u64| self.parts.iter().map(of).sum();
        (sum(|part| part.rows), sum(|part| part.removed), sum(|part| part.bytes))
    }

    /// Records that the backup holds only the changes of a pinned namespace since the revision
    /// `after`.
    pub(crate) fn continue_pinned(&mut self, id: NamespaceId, after: i64) {
        if let Some(saved) = self.namespaces.iter_mut().flatten().find(|saved| saved.id == id.0) {
            saved.after_revision = Some(after);
        }
    }

    /// Whether a directory holds a complete backup.
    pub(crate) fn is_in(dir: &Location) -> Result<bool, Error> {
        dir.join(MANIFEST).exists()
    }

    /// Reads the manifest of a directory, and its checksum.
    pub(crate) fn load(dir: &Location) -> Result<(Self, u32), Error> {
        let file = dir.join(MANIFEST);
        match file.read()? {
            Some(bytes) => Self::unseal(&file, bytes),
            None if dir.join(WRITER).exists()?
                || (dir.local().is_some() && dir.join(PARTS).exists()?) =>
            {
                Err(bad_file(format!(
                    "the backup in {dir} is not complete: it is still being written, or was \
                     interrupted"
                )))
            }
            None => Err(bad_file(format!("{dir} is not a backup: it has no {MANIFEST}"))),
        }
    }

    /// Returns the text of the manifest file, including its checksum.
    pub(super) fn sealed(&self) -> Result<String, Error> {
        let json =
            serde_json::to_string_pretty(self).map_err(|error| internal(error.to_string()))? + "\n";
        let line = checksum_line(&json);
        Ok(json + &line)
    }

    /// Parses the text of a manifest that was found in `file`, and also returns its checksum.
    pub(super) fn unseal(file: &Location, bytes: Vec<u8>) -> Result<(Self, u32), Error> {
        let damaged = |why: &str| {
            Detail::Damaged
                .because(format!("{file} is damaged: {why}; use another copy of this backup"))
        };
        let text = String::from_utf8(bytes).map_err(|_| damaged("it is not text"))?;
        let Some(checksum_at) = text.rfind("crc32 ") else {
            return Err(damaged("it has no checksum: it is truncated"));
        };
        let (json, line) = text.split_at(checksum_at);
        if line != checksum_line(json) {
            return Err(damaged("its checksum does not match"));
        }
        // Check the format first, because a newer program may have written different fields.
        let format = serde_json::from_str::<Formatted>(json)
            .map_err(|error| damaged(&error.to_string()))?
            .format;
        if format > FORMAT {
            return Err(bad_file(format!(
                "{file} has format {format}, this program knows {FORMAT}; use a newer one"
            )));
        }
        let manifest = serde_json::from_str(json).map_err(|error| damaged(&error.to_string()))?;
        Ok((manifest, crc32fast::hash(json.as_bytes())))
    }

    /// Writes the manifest, which marks the backup as complete, unless the directory already has
    /// one.
    pub(crate) fn save(&self, dir: &Location) -> Result<(), Error> {
        create_once(&dir.join(MANIFEST), self.sealed()?.as_bytes())?
            .ok_or_else(|| complete_already(dir))
    }
}

/// Returns the error for a directory that already holds a complete backup.
pub(crate) fn complete_already(dir: &Location) -> Error {
    bad_file(format!("{dir} holds a complete backup already; give a new directory"))
}

/// Writes a file unless it exists, and returns whether the file now has these bytes.
pub(crate) fn create_once(file: &Location, bytes: &[u8]) -> Result<bool, Error> {
    let created = file.create_new(bytes);
    // An object store may have carried out a request whose response was lost. A retry then finds
    // the file of the first attempt.
    if !matches!(created, Ok(true))
        && file.local().is_none()
        && let Ok(Some(found)) = file.read()
    {
        return Ok(found == bytes);
    }
    created
}

fn checksum_line(json: &str) -> String {
    format!("crc32 {:08x}\n", crc32fast::hash(json.as_bytes()))
}

#[derive(Deserialize)]
struct Formatted {
    format: u32,
}

/// Serializes a value as a string. Versions need that, because they exceed the 53-bit integer
/// precision of many JSON readers.
fn as_text<S: Serializer>(value: &impl Display, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(value)
}

fn version<'de, D: Deserializer<'de>>(from: D) -> Result<Version, D::Error> {
    String::deserialize(from)?.parse().map(Version).map_err(de::Error::custom)
}

fn cluster_id<'de, D: Deserializer<'de>>(from: D) -> Result<ClusterId, D::Error> {
    let text = String::deserialize(from)?;
    ClusterId::parse(&text)
        .ok_or_else(|| de::Error::custom(format!("`{text}` is not a cluster id")))
}

fn as_hex<S: Serializer>(keys: &[Bytes], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(keys.iter().map(hex::encode))
}

fn hex_keys<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Bytes>, D::Error> {
    let keys = Vec::<String>::deserialize(from)?;
    keys.iter().map(|key| hex::decode(key).map(Bytes::from).map_err(de::Error::custom)).collect()
}

//! The representation of namespaces, users, grants and roles in a manifest.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_types::access::{
    AuthorityId, Fingerprint, Grant, Mode, Right, Rules, User, UserKey, Users,
};
use kontiki_types::logins::{Account, Logins, Password, Permission};
use kontiki_types::namespace::{Namespace, Quotas};
use kontiki_types::{NamespaceId, NodeId};
use serde::{Deserialize, Serialize};

/// A namespace. An omitted quota means unlimited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedNamespace {
    pub id: u32,
    name: String,
    aliases: Vec<String>,
    bytes: Option<u64>,
    reads: Option<u64>,
    writes: Option<u64>,
    weight: u32,
    /// For a pinned (etcd-compatible) namespace, the revision at which its key-value pairs were
    /// read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// The base's revision, if the backup holds only the changes of a pinned namespace since then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_revision: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_bytes: Option<u64>,
}

impl From<&Namespace> for SavedNamespace {
    fn from(Namespace { id, name, aliases, quotas, .. }: &Namespace) -> Self {
        let [bytes, reads, writes, total_bytes] =
            [quotas.bytes, quotas.reads, quotas.writes, quotas.total_bytes]
                .map(|quota| (quota != Quotas::UNLIMITED).then_some(quota));
        Self {
            id: id.0,
            name: name.clone(),
            aliases: aliases.clone(),
            bytes,
            reads,
            writes,
            weight: quotas.weight,
            revision: None,
            after_revision: None,
            total_bytes,
        }
    }
}

impl From<&SavedNamespace> for Namespace {
    fn from(saved: &SavedNamespace) -> Self {
        let mut namespace = Self::new(NamespaceId(saved.id), &saved.name);
        let quotas = &mut namespace.quotas;
        [quotas.bytes, quotas.reads, quotas.writes, quotas.total_bytes] =
            [saved.bytes, saved.reads, saved.writes, saved.total_bytes]
                .map(|quota| quota.unwrap_or(Quotas::UNLIMITED));
        quotas.weight = saved.weight;
        namespace.aliases = saved.aliases.clone();
        namespace
    }
}

/// The users, and whether the cluster required authentication. Contains hashes of public keys, but
/// no secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedRules {
    closed: bool,
    users: BTreeMap<String, SavedUser>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    revoked: Vec<RevokedKey>,
}

impl SavedRules {
    /// Adds the revoked public keys of removed nodes.
    pub(crate) fn revoke(&mut self, keys: &BTreeMap<Fingerprint, NodeId>) {
        self.revoked
            .extend(keys.iter().map(|(key, node)| RevokedKey { sha256: key.0, node: node.0 }));
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RevokedKey {
    #[serde(with = "as_hex")]
    sha256: [u8; 32],
    node: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedUser {
    keys: Vec<SavedKey>,
    grants: Vec<SavedGrant>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedKey {
    #[serde(with = "as_hex")]
    sha256: [u8; 32],
    expires_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    authority: Option<SavedAuthority>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SavedAuthority(#[serde(with = "as_hex")] [u8; 8]);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedGrant {
    right: Right,
    /// The namespace of the grant, or `None` for the whole store.
    namespace: Option<u32>,
    /// The key prefix of the grant. An empty prefix covers the whole namespace.
    #[serde(with = "as_hex")]
    prefix: Vec<u8>,
}

impl From<Users> for SavedRules {
    fn from(all: Users) -> Self {
        let key = |key: UserKey| SavedKey {
            sha256: key.fingerprint.0,
            expires_ms: key.expires_ms,
            authority: key.authority.map(|id| SavedAuthority(id.0)),
        };
        let grant = |grant: Grant| SavedGrant {
            right: grant.right(),
            namespace: grant.namespace().map(|id| id.0),
            prefix: grant.prefix().map_or_default(|prefix| prefix.to_vec()),
        };
        let user = |User { keys, grants }| SavedUser {
            keys: keys.into_iter().map(key).collect(),
            grants: grants.into_iter().map(grant).collect(),
        };
        let users = all.users.into_iter().map(|(name, one)| (name, user(one))).collect();
        Self { closed: all.mode == Mode::Closed, users, revoked: Vec::new() }
    }
}

impl From<&SavedRules> for Rules {
    fn from(saved: &SavedRules) -> Self {
        let key = |key: &SavedKey| UserKey {
            fingerprint: Fingerprint(key.sha256),
            expires_ms: key.expires_ms,
            authority: key.authority.map(|id| AuthorityId(id.0)),
        };
        let grant = |SavedGrant { right, namespace, prefix }: &SavedGrant| {
            let grant =
                if prefix.is_empty() { right.everywhere() } else { right.on_prefix(prefix) };
            namespace.map_or(grant.clone(), |id| grant.within(NamespaceId(id)))
        };
        let user = |one: &SavedUser| User {
            keys: one.keys.iter().map(key).collect(),
            grants: one.grants.iter().map(grant).collect(),
        };
        let users = saved.users.iter().map(|(name, one)| (name.clone(), user(one))).collect();
        let mut rules = Self {
            users,
            ..Self::empty(Self::ASSUMED, if saved.closed { Mode::Closed } else { Mode::Open })
        };
        rules.head.revoked =
            saved.revoked.iter().map(|key| (Fingerprint(key.sha256), NodeId(key.node))).collect();
        rules
    }
}

/// etcd's accounts and roles, and whether etcd's authentication was enabled. Contains password
/// hashes, but not the key that signs tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedLogins {
    enabled: bool,
    accounts: BTreeMap<String, SavedAccount>,
    roles: BTreeMap<String, Vec<SavedPermission>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedAccount {
    password: Password,
    roles: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedPermission {
    #[serde(with = "as_hex")]
    key: Vec<u8>,
    #[serde(with = "as_hex")]
    end: Vec<u8>,
    reads: bool,
    writes: bool,
}

impl From<&Logins> for SavedLogins {
    fn from(logins: &Logins) -> Self {
        let account = |one: &Account| SavedAccount {
            password: one.password.clone(),
            roles: one.roles.clone(),
        };
        let permission = |one: &Permission| SavedPermission {
            key: one.key.to_vec(),
            end: one.end.to_vec(),
            reads: one.reads,
            writes: one.writes,
        };
        Self {
            enabled: logins.enabled,
            accounts: logins
                .accounts
                .iter()
                .map(|(name, one)| (name.clone(), account(one)))
                .collect(),
            roles: logins
                .roles
                .iter()
                .map(|(name, all)| (name.clone(), all.iter().map(permission).collect()))
                .collect(),
        }
    }
}

impl From<&SavedLogins> for Logins {
    fn from(saved: &SavedLogins) -> Self {
        let permission =
            |one: &SavedPermission| Permission::new(&one.key, &one.end, one.reads, one.writes);
        let mut logins = Self::default();
        logins.enabled = saved.enabled;
        logins.roles = saved
            .roles
            .iter()
            .map(|(name, all)| (name.clone(), all.iter().map(permission).collect()))
            .collect();
        for (name, one) in &saved.accounts {
            let account = logins.accounts.entry(name.clone()).or_default();
            account.password = one.password.clone();
            account.roles = one.roles.clone();
        }
        logins
    }
}

mod as_hex {
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(crate) fn serialize<S: Serializer>(
        bytes: &impl AsRef<[u8]>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(bytes))
    }

    pub(crate) fn deserialize<
        'de,
        D: Deserializer<'de>,
        T: hex::FromHex<Error = hex::FromHexError>,
    >(
        from: D,
    ) -> Result<T, D::Error> {
        T::from_hex(String::deserialize(from)?).map_err(de::Error::custom)
    }
}

//! The passwords and roles that etcd's `Auth` service manages. They extend the cluster's access
//! rules: they are stored and sent with the rules, and a role's permissions are added to the grants
//! of its users.
//!
//! ```text
//!   user ── account ─┬─ password
//!                    └─ roles ── permissions, which apply in every pinned namespace
//! ```
//!
//! An account belongs to the cluster's user of the same name. If the account's name is not valid
//! for a user of the cluster, the account has no such user, and can be used only on the etcd port.

mod change;
mod refusal;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::change::LoginChange;
pub use self::refusal::LoginRefusal;
use crate::access::ROOT;
use crate::encoding::{self, DecodeError};
use crate::{KeyRange, NamespaceId, key};

const ACCOUNT: &[u8] = b"/user/";
const ROLE: &[u8] = b"/role/";

/// The accounts and roles of a cluster, and whether etcd's authentication is enabled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Logins {
    /// Whether etcd's authentication is enabled.
    pub enabled: bool,
    /// The accounts by user name.
    pub accounts: BTreeMap<String, Account>,
    /// The roles by name, each with its sorted permissions.
    pub roles: BTreeMap<String, Vec<Permission>>,
    head: Head,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Head {
    /// The number of changes so far, not counting those that enabled authentication.
    changes: u64,
    token_key: TokenKey,
    /// The pinned namespaces. They are recorded here because a node's partition map may be older
    /// than its rules.
    pinned: BTreeSet<NamespaceId>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct TokenKey([u8; 32]);

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("...")
    }
}

/// The password and the roles of one user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Account {
    /// The user's password.
    pub password: Password,
    /// The user's roles. The role `root` need not exist, and grants `admin` on the whole store.
    pub roles: BTreeSet<String>,
    /// Identifies the change that set the password. Tokens are bound to it, so a new password
    /// revokes them.
    pub stamp: u64,
}

/// A stored password. Its debug output omits the hash.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Password {
    /// No password has been set, for example because an import could not read it.
    #[default]
    Unset,
    /// The user was created to authenticate by certificate only.
    Never,
    /// A bcrypt hash, in its usual text form.
    Bcrypt(String),
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unset => "Unset",
            Self::Never => "Never",
            Self::Bcrypt(_) => "Bcrypt(...)",
        })
    }
}

/// A role's rights on a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Permission {
    /// The first key.
    pub key: Bytes,
    /// The exclusive end, in etcd's notation: empty for a single key, and one zero byte for a range
    /// without an upper bound.
    pub end: Bytes,
    /// Whether the keys may be read.
    pub reads: bool,
    /// Whether the keys may be written.
    pub writes: bool,
}

impl Permission {
    /// Creates a permission. It copies the bounds, so that it does not keep a request's buffer
    /// alive.
    pub fn new(key: &[u8], end: &[u8], reads: bool, writes: bool) -> Self {
        Self { key: Bytes::copy_from_slice(key), end: Bytes::copy_from_slice(end), reads, writes }
    }

    /// Returns the internal keys that the permission covers in a namespace.
    pub(crate) fn range(&self, namespace: NamespaceId) -> KeyRange {
        // etcd has no empty key, so its lowest key is one zero byte. A range from that key covers
        // the start of the namespace.
        let start: &[u8] = if self.key[..] == [0] { &[] } else { &self.key };
        match &self.end[..] {
            [] => KeyRange::in_namespace(namespace, start, &key::successor(&self.key)),
            [0] => KeyRange::in_namespace(namespace, start, b""),
            end => KeyRange::in_namespace(namespace, start, end),
        }
    }
}

impl Logins {
    /// Returns whether there is anything to store.
    pub fn is_used(&self) -> bool {
        *self != Self::default()
    }

    /// Returns what etcd calls the auth revision.
    pub fn revision(&self) -> u64 {
        self.head.changes + 1
    }

    /// Returns the key that signs tokens. It is replaced each time authentication is enabled.
    pub fn token_key(&self) -> &[u8; 32] {
        &self.head.token_key.0
    }

    /// Returns the namespaces in which the roles apply, and which authentication protects.
    pub fn pinned(&self) -> &BTreeSet<NamespaceId> {
        &self.head.pinned
    }

    /// Records the namespaces that are pinned, or reserved to be pinned.
    pub fn set_pinned(&mut self, pinned: BTreeSet<NamespaceId>) {
        self.head.pinned = pinned;
    }

    /// Returns a copy with only what a caller may see. The copy never includes the token key, and
    /// only an administrator sees accounts and roles.
    pub fn shown(&self, is_admin: bool) -> Self {
        let (accounts, roles) =
            if is_admin { (self.accounts.clone(), self.roles.clone()) } else { Default::default() };
        Self { enabled: self.enabled, accounts, roles, head: Head::default() }
    }

    /// Removes the account of a user that has been removed from the cluster.
    pub fn remove_account(&mut self, user: &str) {
        self.head.changes += u64::from(self.accounts.remove(user).is_some());
    }

    /// Returns the changes that copy these accounts and roles into another cluster. If
    /// authentication is enabled here, the first change enables it in that cluster.
    pub fn changes(&self) -> Vec<LoginChange> {
        let roles = self.roles.iter().map(|(role, permissions)| LoginChange::SetRole {
            role: role.clone(),
            permissions: permissions.clone(),
        });
        let accounts = self.accounts.iter().map(|(user, Account { password, roles, .. })| {
            LoginChange::SetAccount {
                user: user.clone(),
                password: password.clone(),
                roles: roles.clone(),
            }
        });
        self.enabled
            .then_some(LoginChange::Protect)
            .into_iter()
            .chain(roles)
            .chain(accounts)
            .collect()
    }

    /// Returns the records to store, by the suffixes of their keys. There is one for each account
    /// and role, so that a change rewrites only the records that it affects.
    pub fn records(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let head =
            self.is_used().then(|| (Vec::new(), encoding::encode(&(self.enabled, &self.head))));
        let accounts = self
            .accounts
            .iter()
            .map(|(name, one)| ([ACCOUNT, name.as_bytes()].concat(), encoding::encode(one)));
        let roles = self
            .roles
            .iter()
            .map(|(name, one)| ([ROLE, name.as_bytes()].concat(), encoding::encode(one)));
        head.into_iter().chain(accounts).chain(roles).collect()
    }

    /// Adds one of the [`Logins::records`].
    pub fn add_record(&mut self, suffix: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        if let Some(name) = suffix.strip_prefix(ACCOUNT) {
            self.accounts.insert(text(name), encoding::decode(value)?);
        } else if let Some(name) = suffix.strip_prefix(ROLE) {
            self.roles.insert(text(name), encoding::decode(value)?);
        } else {
            (self.enabled, self.head) = encoding::decode::<(bool, Head)>(value)?;
        }
        Ok(())
    }

    /// Returns whether a user has the role `root`.
    pub(crate) fn is_admin(&self, user: &str) -> bool {
        self.accounts.get(user).is_some_and(|account| account.roles.contains(ROOT))
    }

    /// Returns the permissions of all roles of a user.
    pub(crate) fn permissions(&self, user: &str) -> impl Iterator<Item = &Permission> {
        let roles = self.accounts.get(user).into_iter().flat_map(|account| &account.roles);
        roles.filter_map(|role| self.roles.get(role)).flatten()
    }
}

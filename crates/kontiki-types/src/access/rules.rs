//! The access rules of a cluster: whether it is closed (requires authentication), its users, and
//! the public keys of its nodes. The system partition stores the rules, and every node has a copy.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::caller::Fingerprint;
use super::grant::Grant;
use crate::NodeId;

/// The maximum number of public keys remembered for one node. Several are kept because replaced
/// certificates may still be valid.
const NODE_KEYS_MAX: usize = 4;

/// Whether a cluster enforces its rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// Every caller may do everything.
    #[default]
    Open,
    /// A dry run. Like `Open`, but nodes count the calls that they would refuse in `Closed` mode.
    Rehearsing,
    /// Callers need TLS, an access token or certificate, and permission for each call.
    Closed,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Open => "open",
            Self::Rehearsing => "rehearsing",
            Self::Closed => "closed",
        })
    }
}

/// One user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The public keys of the user's access tokens. A user that authenticates by certificate needs
    /// none.
    pub keys: Vec<UserKey>,
    /// The user's grants, sorted.
    pub grants: Vec<Grant>,
}

/// The public key of one access token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserKey {
    /// The hash of the public key.
    pub fingerprint: Fingerprint,
    /// When the key expires, in ms since the Unix epoch, or `None` if it never expires.
    pub expires_ms: Option<u64>,
    /// The authority of the secret under which the token was issued. A node accepts the key only
    /// while it trusts that authority. It is encoded apart from the other fields, because older
    /// records lack it.
    #[serde(skip)]
    pub authority: Option<AuthorityId>,
}

/// Identifies the certificate authority of a cluster secret: the first 8 bytes of the SHA-256 of
/// its public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityId(pub [u8; 8]);

/// Returns the authority of each key, or `None` if no key has one.
pub fn authorities_of<'k>(
    keys: impl Iterator<Item = &'k UserKey>,
) -> Option<Vec<Option<AuthorityId>>> {
    let all: Vec<_> = keys.map(|key| key.authority).collect();
    all.iter().any(Option::is_some).then_some(all)
}

/// Gives decoded keys the result of [`authorities_of`].
pub fn set_authorities<'k>(
    keys: impl Iterator<Item = &'k mut UserKey>,
    authorities: Vec<Option<AuthorityId>>,
) {
    keys.zip(authorities).for_each(|(key, authority)| key.authority = authority);
}

/// The part of the access rules other than the users. Every change to the rules rewrites it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RulesHead {
    /// The version of the rules, which grows by one with each change.
    pub version: u64,
    /// Whether the rules are enforced.
    pub mode: Mode,
    /// For each node, the fingerprints of the public keys in the certificate files that it has
    /// used, newest last.
    pub node_keys: BTreeMap<NodeId, Vec<Fingerprint>>,
    /// The public keys of removed nodes, each with the node that used it.
    pub revoked: BTreeMap<Fingerprint, NodeId>,
    /// The most recent changes, as pairs of the resulting rules version and the change's hash. They
    /// make retries idempotent.
    pub recent: Vec<(u64, u64)>,
}

impl RulesHead {
    /// Records that a member node uses a public key.
    pub fn bind(&mut self, node: NodeId, key: Fingerprint) {
        let keys = self.node_keys.entry(node).or_default();
        if !keys.contains(&key) {
            keys.push(key);
            keys.drain(..keys.len().saturating_sub(NODE_KEYS_MAX));
        }
    }

    /// Revokes a node's public keys, except those that it shares with current members. Returns
    /// whether the node had any keys.
    pub fn revoke(&mut self, node: NodeId, is_member: impl Fn(NodeId) -> bool) -> bool {
        let Some(keys) = self.node_keys.remove(&node) else { return false };
        let own = keys.into_iter().filter(|key| {
            self.node_keys.iter().all(|(other, keys)| !is_member(*other) || !keys.contains(key))
        });
        self.revoked.extend(own.map(|key| (key, node)));
        true
    }
}

/// All rules, at one version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    /// The rules' version, the access mode, and the nodes' public keys.
    pub head: RulesHead,
    /// The users by name.
    pub users: BTreeMap<String, User>,
}

impl Rules {
    /// The version of the placeholder rules that a node uses until it receives its cluster's rules.
    pub const ASSUMED: u64 = 0;
    /// The rules version of a cluster that has never stored rules, and therefore has no
    /// authentication. Stored rules have higher versions.
    pub const UNWRITTEN: u64 = 1;

    /// Rules without users.
    pub fn empty(version: u64, mode: Mode) -> Self {
        Self { head: RulesHead { version, mode, ..RulesHead::default() }, users: BTreeMap::new() }
    }
}

//! The rules of a cluster: whether it is closed, its users, and the keys of its nodes. The system partition holds them,
//! and every node a copy.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::caller::Fingerprint;
use super::grant::Grant;
use crate::NodeId;

/// Keys that are remembered for one node: certificates that it has replaced may still be valid.
const NODE_KEYS_MAX: usize = 4;

/// Whether a cluster enforces its rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// Every caller may do everything.
    #[default]
    Open,
    /// As `Open`, but nodes count what they would refuse if the cluster were closed.
    Rehearsing,
    /// Callers need TLS, a key, and the right for what they ask.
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
    /// The keys of its tokens. A certificate that names the user needs none.
    pub keys: Vec<UserKey>,
    /// Its grants, sorted.
    pub grants: Vec<Grant>,
}

/// The key of one token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserKey {
    /// The hash of the public key.
    pub fingerprint: Fingerprint,
    /// Its end, in ms since the Unix epoch; `None`: it has none.
    pub expires_ms: Option<u64>,
}

/// The rules without the users: the part that every change writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RulesHead {
    /// Grows by one with each change.
    pub version: u64,
    /// Whether the rules are enforced.
    pub mode: Mode,
    /// The keys of the certificate files that each node has used, the newest last.
    pub node_keys: BTreeMap<NodeId, Vec<Fingerprint>>,
    /// The keys of nodes that were removed.
    pub revoked: BTreeMap<Fingerprint, NodeId>,
    /// The last changes, each as the version that it made and its hash, so that a retry is applied once.
    pub recent: Vec<(u64, u64)>,
}

impl RulesHead {
    /// Notes that a member uses a key.
    pub fn bind(&mut self, node: NodeId, key: Fingerprint) {
        let keys = self.node_keys.entry(node).or_default();
        if !keys.contains(&key) {
            keys.push(key);
            keys.drain(..keys.len().saturating_sub(NODE_KEYS_MAX));
        }
    }

    /// Revokes the keys of a node, except those that it shares with members. Returns whether it had any.
    pub fn revoke(&mut self, node: NodeId, is_member: impl Fn(NodeId) -> bool) -> bool {
        let Some(keys) = self.node_keys.remove(&node) else { return false };
        let own =
            keys.into_iter().filter(|key| self.node_keys.iter().all(|(other, keys)| !is_member(*other) || !keys.contains(key)));
        self.revoked.extend(own.map(|key| (key, node)));
        true
    }
}

/// All rules, at one version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    /// Version, mode and nodes.
    pub head: RulesHead,
    /// The users by name.
    pub users: BTreeMap<String, User>,
}

impl Rules {
    /// The version of what a node assumes until it hears from its cluster.
    pub const ASSUMED: u64 = 0;
    /// The version of a cluster that has never stored any rules: it is open. Stored rules have higher ones.
    pub const UNWRITTEN: u64 = 1;

    /// Rules without users.
    pub fn empty(version: u64, mode: Mode) -> Self {
        Self { head: RulesHead { version, mode, ..RulesHead::default() }, users: BTreeMap::new() }
    }
}

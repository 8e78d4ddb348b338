//! What nodes tell administrators about access: their state, the users, refusals, and audit rows.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::caller::Fingerprint;
use super::rules::{Mode, User};

/// Logs and the command line warn of a certificate or token from this long before its end: 30 days.
pub const EXPIRY_WARNING_MS: u64 = 30 * 24 * 3600 * 1000;

/// The state of encryption and rules on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessStatus {
    /// Whether the node has a secret or a certificate.
    pub has_tls: bool,
    /// The mode by which it judges.
    pub mode: Mode,
    /// The version of its rules; 0: it has not heard any.
    pub rules_version: u64,
    /// How long ago its rules were known to be the newest, in ms; `None`: not since it started.
    pub rules_age_ms: Option<u64>,
    /// The end of its certificate or of the authorities above it, whichever is first, in ms since the Unix epoch.
    pub certificate_expires_ms: Option<u64>,
    /// The key of its certificate, if that is from a file.
    pub certificate_key: Option<Fingerprint>,
    /// Why another member does not take this node's certificate for that of a node.
    pub distrusted: Option<String>,
}

/// The users of a cluster, from the leader of its system partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Users {
    /// The version of the rules.
    pub version: u64,
    /// Whether they are enforced.
    pub mode: Mode,
    /// All users for an administrator; for any other user, itself.
    pub users: BTreeMap<String, User>,
    /// The public key of the authority that the cluster's secret gives, for tokens; empty if there is none.
    pub authority: Bytes,
    /// The leader's wall clock, in ms since the Unix epoch.
    pub now_ms: u64,
}

/// What one node has refused since it started, or since the mode changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusals {
    /// The calls; during a rehearsal, those that it would refuse.
    pub calls: Vec<Refusal>,
    /// The hosts that have called without a key. Only a node with TLS lists them.
    pub keyless: Vec<Keyless>,
}

/// The refusals of one user, host, method and reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The user.
    pub user: String,
    /// The host of the connection; for a forwarded call that of the forwarding node.
    pub host: String,
    /// The gRPC method, or what the replica was asked.
    pub method: String,
    /// `unauthenticated` or `permission_denied`.
    pub reason: String,
    /// How many there were.
    pub count: u64,
    /// The time of the last one, in ms since the Unix epoch.
    pub last_ms: u64,
    /// The message of the last one.
    pub message: String,
}

/// A host that has called without a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyless {
    /// Its address.
    pub host: String,
    /// Such connections that are open now.
    pub connections: u64,
    /// When the last one was made, in ms since the Unix epoch.
    pub last_ms: u64,
}

/// One administrative change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRow {
    /// Counts the rows from 1, without gaps.
    pub number: u64,
    /// The leader's wall clock, in ms since the Unix epoch.
    pub at_ms: u64,
    /// The user that made the change.
    pub user: String,
    /// The change, in words.
    pub change: String,
}

/// A time as seen from `now_ms`, rounded: "in 12 days", "3 hours ago".
pub fn relative_time(at_ms: u64, now_ms: u64) -> String {
    let seconds = at_ms.abs_diff(now_ms) / 1000;
    let units = [(86_400, "days"), (3600, "hours"), (60, "minutes")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2 * size).unwrap_or((1, "s"));
    let count = (seconds + size / 2) / size;
    if at_ms > now_ms { format!("in {count} {unit}") } else { format!("{count} {unit} ago") }
}

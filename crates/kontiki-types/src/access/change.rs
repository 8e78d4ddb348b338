//! Administrative changes to the access rules, and the limits on them.

use std::fmt;

use serde::Serialize;

use super::caller::{ANONYMOUS, Fingerprint, ROOT, check_user_name};
use super::grant::Grant;
use super::rules::{Mode, Rules, User, UserKey};
use crate::limits::{RULES_BYTES_MAX, USER_GRANTS_MAX, USER_KEYS_MAX, USERS_MAX};
use crate::namespace::Namespaces;
use crate::{Reject, encoding};

/// One change to the access rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum AccessChange {
    /// Creates the user if it does not exist, and adds the public key of an access token to it.
    AddUser {
        /// The user's name.
        user: String,
        /// The key to add, or `None` for a user that authenticates by certificate.
        key: Option<UserKey>,
    },
    /// Removes a user with its keys and grants.
    RemoveUser {
        /// The user's name.
        user: String,
    },
    /// Removes one of a user's public keys.
    RemoveKey {
        /// The user.
        user: String,
        /// The key.
        key: Fingerprint,
    },
    /// Adds grants.
    Grant {
        /// The user.
        user: String,
        /// The grants to add.
        grants: Vec<Grant>,
    },
    /// Revokes grants. Each must match an existing grant exactly.
    Revoke {
        /// The user.
        user: String,
        /// The grants to revoke.
        grants: Vec<Grant>,
    },
    /// Turns enforcement of the access rules on (a closed cluster) or off (an open cluster).
    SetMode {
        /// The new mode.
        mode: Mode,
        /// Whether to turn enforcement on even if a member does not respond.
        force: bool,
    },
}

impl AccessChange {
    /// Returns the user that the change affects.
    pub fn user(&self) -> Option<&str> {
        match self {
            Self::AddUser { user, .. }
            | Self::RemoveUser { user }
            | Self::RemoveKey { user, .. }
            | Self::Grant { user, .. }
            | Self::Revoke { user, .. } => Some(user),
            Self::SetMode { .. } => None,
        }
    }

    /// Returns the grants that the change adds or revokes.
    pub fn grants(&self) -> &[Grant] {
        match self {
            Self::Grant { grants, .. } | Self::Revoke { grants, .. } => grants,
            _ => &[],
        }
    }

    /// Describes the change for the audit log, using the namespace names in `table`.
    pub fn described(&self, table: &Namespaces) -> String {
        let listed =
            self.grants().iter().map(|grant| grant.described(table)).collect::<Vec<_>>().join(", ");
        match self {
            Self::AddUser { user, key: Some(key) } => {
                format!("add user {user} with key {}", key.fingerprint)
            }
            Self::AddUser { user, key: None } => format!("add user {user}"),
            Self::RemoveUser { user } => format!("remove user {user}"),
            Self::RemoveKey { user, key } => format!("remove key {key} of {user}"),
            Self::Grant { user, .. } => format!("grant {listed} to {user}"),
            Self::Revoke { user, .. } => format!("revoke {listed} from {user}"),
            Self::SetMode { mode: Mode::Open, .. } => "open the cluster".to_owned(),
            Self::SetMode { mode: Mode::Rehearsing, .. } => {
                "rehearse closing the cluster".to_owned()
            }
            Self::SetMode { mode: Mode::Closed, force: false } => "close the cluster".to_owned(),
            Self::SetMode { mode: Mode::Closed, force: true } => {
                "close the cluster by force".to_owned()
            }
        }
    }

    /// Runs the checks that do not depend on the current rules.
    pub fn check(&self) -> Result<(), Reject> {
        if let Some(name) = self.user() {
            check_user_name(name)?;
            if [ROOT, ANONYMOUS].contains(&name) {
                return Err(Reject::invalid(format!(
                    "the user {name} is built in and cannot be changed; choose another name"
                )));
            }
        }
        let (Self::Grant { grants, .. } | Self::Revoke { grants, .. }) = self else {
            return Ok(());
        };
        if !(1..=USER_GRANTS_MAX).contains(&grants.len()) {
            return Err(Reject::invalid(format!(
                "the change has {} grants; give 1 to {USER_GRANTS_MAX}",
                grants.len()
            )));
        }
        grants.iter().try_for_each(Grant::check)
    }

    /// Returns the rules after this change, without incrementing their version. `now_ms` determines
    /// which users' keys have expired.
    pub fn apply(&self, mut rules: Rules, now_ms: u64) -> Result<Rules, Reject> {
        self.check()?;
        match self {
            Self::AddUser { user, key } => add_user(&mut rules, user, *key, now_ms)?,
            Self::RemoveUser { user } => {
                drop(rules.users.remove(user).ok_or_else(|| unknown(user))?)
            }
            Self::RemoveKey { user, key } => {
                let keys = &mut existing(&mut rules, user)?.keys;
                let missing = || {
                    Reject::invalid(format!(
                        "{user} has no key {key}; `kontiki user list` shows its keys"
                    ))
                };
                keys.remove(
                    keys.iter().position(|known| known.fingerprint == *key).ok_or_else(missing)?,
                );
            }
            Self::Grant { user, grants } => {
                let held = &mut existing(&mut rules, user)?.grants;
                held.extend_from_slice(grants);
                held.sort();
                held.dedup();
                within(
                    held.len(),
                    USER_GRANTS_MAX,
                    &format!("grants of {user}"),
                    "grant a common prefix instead",
                )?;
            }
            Self::Revoke { user, grants } => {
                let held = &mut existing(&mut rules, user)?.grants;
                // Revoking a grant that the user does not hold is an error. Success would mislead
                // the administrator into thinking that the grant's keys are now excluded from a
                // wider grant.
                if let Some(grant) = grants.iter().find(|grant| !held.contains(grant)) {
                    let remedy = if held.contains(&grant.right().everywhere()) {
                        "it has that right in all namespaces, which --all-namespaces revokes"
                    } else {
                        "revoke a grant exactly as `kontiki user list` shows it"
                    };
                    return Err(Reject::invalid(format!("{user} has no grant {grant}; {remedy}")));
                }
                held.retain(|grant| !grants.contains(grant));
            }
            Self::SetMode { mode: Mode::Rehearsing, .. } if rules.head.mode == Mode::Closed => {
                return Err(Reject::invalid(
                    "the cluster is closed, and a rehearsal would open it; if that is intended, \
                     open it first",
                ));
            }
            Self::SetMode { mode, force: _ } => rules.head.mode = *mode,
        }

        within(
            encoding::encode(&rules.users).len(),
            RULES_BYTES_MAX,
            "bytes of users and grants",
            "remove some",
        )?;
        Ok(rules)
    }
}

fn add_user(
    rules: &mut Rules,
    name: &str,
    key: Option<UserKey>,
    now_ms: u64,
) -> Result<(), Reject> {
    rules.users.entry(name.to_owned()).or_default();
    within(rules.users.len(), USERS_MAX, "users", "remove one first")?;
    let Some(key) = key else { return Ok(()) };
    let is_same = |known: &UserKey| known.fingerprint == key.fingerprint;
    if rules.users.iter().any(|(other, user)| other != name && user.keys.iter().any(is_same)) {
        return Err(Reject::invalid(format!(
            "the key {} belongs to another user; make a new one",
            key.fingerprint
        )));
    }
    let keys = &mut existing(rules, name)?.keys;
    keys.retain(|known| !is_same(known));
    if keys.len() == USER_KEYS_MAX {
        keys.retain(|known| known.expires_ms.is_none_or(|end| end > now_ms));
    }
    keys.push(key);
    within(
        keys.len(),
        USER_KEYS_MAX,
        &format!("keys of {name}"),
        "remove one first (kontiki user remove NAME --key KEY)",
    )
}

fn existing<'r>(rules: &'r mut Rules, name: &str) -> Result<&'r mut User, Reject> {
    rules.users.get_mut(name).ok_or_else(|| unknown(name))
}

fn unknown(name: &str) -> Reject {
    Reject::invalid(format!("there is no user {name}; `kontiki user list` lists the users"))
}

pub(super) fn within(count: usize, limit: usize, what: &str, remedy: &str) -> Result<(), Reject> {
    if count > limit {
        return Err(Reject::invalid(format!(
            "that would make {count} {what}, the limit is {limit}; {remedy}"
        )));
    }
    Ok(())
}

impl fmt::Display for AccessChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.described(&Namespaces::default()))
    }
}

//! The changes to accounts and roles. Where etcd refuses a change, the rejection has etcd's exact
//! message.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Account, LoginRefusal, Logins, Password, Permission, TokenKey};
use crate::access::change::within;
use crate::access::{ANONYMOUS, ROOT, Rules, check_user_name};
use crate::limits::{
    GRANT_PREFIX_BYTES_MAX, LOGIN_BYTES_MAX, LOGIN_NAME_BYTES_MAX, LOGIN_PERMISSIONS_MAX, USERS_MAX,
};
use crate::{Reject, encoding, key};

/// One change to the accounts and roles. Its `Display` output is the entry in the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(
    missing_docs,
    reason = "the fields are the names of the user and the role, and what they get"
)]
pub enum LoginChange {
    /// Enables authentication. The user `root` must have the role `root`.
    Enable,
    /// Disables authentication. The cluster's access mode stays as it is.
    Disable,
    /// Enables authentication before an import or a restore adds the users. It is rejected if it
    /// would lock out its caller.
    Protect,
    /// Changes nothing, but is rejected if `Protect` would be.
    MayProtect,
    /// Creates an account, and also the cluster's user of that name if there is none.
    AddUser { user: String, password: Password },
    /// Removes a user with its account, keys and grants.
    RemoveUser { user: String },
    /// Replaces a user's password, which revokes its tokens.
    SetPassword { user: String, password: Password },
    /// Gives a user a role.
    GrantRole { user: String, role: String },
    /// Revokes a role from a user.
    RevokeRole { user: String, role: String },
    /// Creates a role without permissions.
    AddRole { role: String },
    /// Removes a role, and revokes it from all users.
    RemoveRole { role: String },
    /// Adds a permission, or replaces the one on the same range.
    GrantPermission { role: String, permission: Permission },
    /// Removes the permission on exactly this range.
    RevokePermission { role: String, key: Bytes, end: Bytes },
    /// Creates or replaces a role.
    SetRole { role: String, permissions: Vec<Permission> },
    /// Creates or replaces an account. With `Password::Unset`, an existing account keeps its
    /// password.
    SetAccount { user: String, password: Password, roles: BTreeSet<String> },
}

fn require(holds: bool, otherwise: LoginRefusal) -> Result<(), Reject> {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

impl LoginChange {
    /// Applies the change, and returns whether it had any effect. `token_key` must be random, and
    /// is used if the change enables authentication. After an error, `logins` and `rules` must be
    /// discarded.
    pub fn apply(
        &self,
        logins: &mut Logins,
        rules: &mut Rules,
        token_key: [u8; 32],
    ) -> Result<bool, Reject> {
        let before = logins.clone();
        let user_count = rules.users.len();
        match self {
            Self::Enable | Self::Protect if logins.enabled => return Ok(false),
            Self::Enable | Self::Protect => {
                if *self == Self::Enable {
                    require(logins.accounts.contains_key(ROOT), LoginRefusal::NoRootUser)?;
                    require(logins.is_admin(ROOT), LoginRefusal::NoRootRole)?;
                }
                logins.enabled = true;
                logins.head.token_key = TokenKey(token_key);
                return Ok(true);
            }
            Self::Disable => logins.enabled = false,
            _ => self.change_user(logins, rules).and_then(|()| self.change_role(logins))?,
        }

        if *logins == before && rules.users.len() == user_count {
            return Ok(false);
        }

        logins.head.changes += 1;
        let users = logins.accounts.keys();
        let granted =
            users.flat_map(|user| logins.permissions(user)).take(LOGIN_PERMISSIONS_MAX + 1).count();
        within(
            rules.users.len().max(logins.accounts.len()),
            USERS_MAX,
            "users",
            "remove one first",
        )?;
        within(
            granted,
            LOGIN_PERMISSIONS_MAX,
            "or more permissions of all users together",
            "grant wider ranges instead",
        )?;
        within(
            encoding::encode(&*logins).len(),
            LOGIN_BYTES_MAX,
            "bytes of accounts and roles",
            "remove some",
        )?;
        Ok(true)
    }

    fn change_user(&self, logins: &mut Logins, rules: &mut Rules) -> Result<(), Reject> {
        let stamp = logins.revision();
        let is_enabled = logins.enabled;
        match self {
            Self::AddUser { user, password } => {
                require(!logins.accounts.contains_key(user), LoginRefusal::UserExists)?;
                *create(logins, rules, user)? =
                    Account { password: password.clone(), roles: BTreeSet::new(), stamp };
            }
            Self::RemoveUser { user } => {
                require(!is_enabled || user != ROOT, LoginRefusal::NotAllowed)?;
                existing(logins, rules, user)?;
                logins.accounts.remove(user);
                rules.users.remove(user);
            }
            Self::SetPassword { user, password } => {
                let account = existing(logins, rules, user)?;
                account.password = password.clone();
                account.stamp = stamp;
            }
            Self::GrantRole { user, role } => {
                existing(logins, rules, user)?.roles.insert(role.clone());
                require(role == ROOT || logins.roles.contains_key(role), LoginRefusal::NoRole)?;
            }
            Self::RevokeRole { user, role } => {
                require(!is_enabled || user != ROOT || role != ROOT, LoginRefusal::NotAllowed)?;
                require(
                    existing(logins, rules, user)?.roles.remove(role),
                    LoginRefusal::RoleNotGranted,
                )?;
            }
            Self::SetAccount { user, password, roles } => {
                require(
                    roles.iter().all(|role| role == ROOT || logins.roles.contains_key(role)),
                    LoginRefusal::NoRole,
                )?;
                let account = create(logins, rules, user)?;
                account.roles = roles.clone();
                account.roles.extend((is_enabled && user == ROOT).then(|| ROOT.to_owned()));
                if *password != Password::Unset && *password != account.password {
                    account.password = password.clone();
                    account.stamp = stamp;
                }
            }
            _ => {}
        }

        Ok(())
    }

    fn change_role(&self, logins: &mut Logins) -> Result<(), Reject> {
        match self {
            Self::AddRole { role } => {
                check_name("role", role, LoginRefusal::EmptyRoleName)?;
                require(
                    logins.roles.insert(role.clone(), Vec::new()).is_none(),
                    LoginRefusal::RoleExists,
                )?;
            }
            Self::RemoveRole { role } => {
                require(!logins.enabled || role != ROOT, LoginRefusal::NotAllowed)?;
                require(logins.roles.remove(role).is_some(), LoginRefusal::NoRole)?;
                for account in logins.accounts.values_mut() {
                    account.roles.remove(role);
                }
            }
            Self::GrantPermission { role, permission } => {
                check_permission(permission)?;
                let held = logins.roles.get_mut(role).ok_or(LoginRefusal::NoRole)?;
                held.retain(|other| other.key != permission.key || other.end != permission.end);
                held.push(permission.clone());
                held.sort();
            }
            Self::RevokePermission { role, key, end } => {
                let held = logins.roles.get_mut(role).ok_or(LoginRefusal::NoRole)?;
                let count = held.len();
                held.retain(|other| other.key != *key || other.end != *end);
                require(held.len() < count, LoginRefusal::PermissionNotGranted)?;
            }
            Self::SetRole { role, permissions } => {
                check_name("role", role, LoginRefusal::EmptyRoleName)?;
                permissions.iter().try_for_each(check_permission)?;
                let mut sorted = permissions.clone();
                sorted.sort();
                logins.roles.insert(role.clone(), sorted);
            }
            _ => {}
        }

        Ok(())
    }
}

/// Returns a user's account, and creates the account and the cluster's user if necessary.
fn create<'l>(
    logins: &'l mut Logins,
    rules: &mut Rules,
    user: &str,
) -> Result<&'l mut Account, Reject> {
    check_name("user", user, LoginRefusal::EmptyUserName)?;
    if check_user_name(user).is_ok() && ![ROOT, ANONYMOUS].contains(&user) {
        rules.users.entry(user.to_owned()).or_default();
    }
    Ok(logins.accounts.entry(user.to_owned()).or_default())
}

/// Returns the account of an existing user. A user of the cluster gets its account on first use.
fn existing<'l>(
    logins: &'l mut Logins,
    rules: &Rules,
    user: &str,
) -> Result<&'l mut Account, Reject> {
    require(
        logins.accounts.contains_key(user) || rules.users.contains_key(user),
        LoginRefusal::NoUser,
    )?;
    Ok(logins.accounts.entry(user.to_owned()).or_default())
}

/// Checks the name of a user or role. Names appear unescaped in logs and in the labels of metrics.
fn check_name(kind: &str, name: &str, if_empty: LoginRefusal) -> Result<(), Reject> {
    require(!name.is_empty(), if_empty)?;
    if name.len() > LOGIN_NAME_BYTES_MAX
        || name.contains(|one: char| one.is_control() || matches!(one, '"' | '\\'))
    {
        return Err(Reject::invalid(format!(
            "`{}` is not a valid {kind} name; give at most {LOGIN_NAME_BYTES_MAX} bytes, without \
             control characters, double quotes and backslashes",
            key::display(name.as_bytes())
        )));
    }
    Ok(())
}

fn check_permission(Permission { key, end, reads, writes }: &Permission) -> Result<(), Reject> {
    require(
        !key.is_empty() && (end.is_empty() || end[..] == [0] || key < end) && (*reads || *writes),
        LoginRefusal::NotAllowed,
    )?;
    within(
        key.len().max(end.len()),
        GRANT_PREFIX_BYTES_MAX,
        "bytes in a bound of the permission",
        "shorten it",
    )
}

/// Describes a range without truncating its bounds, because long bounds must be distinguishable in
/// the audit log.
fn keys(key: &[u8], end: &[u8]) -> String {
    match end {
        [] => format!("`{}`", key.escape_ascii()),
        [0] => format!("the keys from `{}`", key.escape_ascii()),
        _ => format!("the keys from `{}` to `{}`", key.escape_ascii(), end.escape_ascii()),
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rights = [(self.reads, "read"), (self.writes, "write")]
            .into_iter()
            .filter_map(|(has, right)| has.then_some(right));
        write!(f, "{} on {}", rights.collect::<Vec<_>>().join(","), keys(&self.key, &self.end))
    }
}

impl fmt::Display for LoginChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let with = |password: &Password| {
            if matches!(password, Password::Bcrypt(_)) { "with" } else { "without" }
        };
        match self {
            Self::Enable | Self::Protect | Self::MayProtect => {
                f.write_str("enable etcd's authentication")
            }
            Self::Disable => f.write_str("disable etcd's authentication"),
            Self::AddUser { user, password } => {
                write!(f, "add user {user} {} a password", with(password))
            }
            Self::RemoveUser { user } => write!(f, "remove user {user}"),
            Self::SetPassword { user, .. } => write!(f, "change the password of {user}"),
            Self::GrantRole { user, role } => write!(f, "grant the role {role} to {user}"),
            Self::RevokeRole { user, role } => write!(f, "revoke the role {role} from {user}"),
            Self::AddRole { role } => write!(f, "add the role {role}"),
            Self::RemoveRole { role } => write!(f, "remove the role {role}"),
            Self::GrantPermission { role, permission } => {
                write!(f, "grant {permission} to the role {role}")
            }
            Self::RevokePermission { role, key, end } => {
                write!(f, "revoke {} from the role {role}", keys(key, end))
            }
            Self::SetRole { role, permissions } => {
                write!(f, "copy the role {role} with {} permissions", permissions.len())
            }
            Self::SetAccount { user, password, roles } => {
                let roles = roles.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
                write!(
                    f,
                    "copy user {user} {} a password, with the roles [{roles}]",
                    with(password)
                )
            }
        }
    }
}

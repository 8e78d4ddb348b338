//! The refusals of changes to accounts and roles for which etcd has an error of its own.
//!
//! A refusal travels as a `Reject::Invalid` with etcd's exact message. etcd's clients and nodes of
//! other releases identify it by that message, so **the messages must not change.**

use crate::Reject;

/// Why a change is refused, in etcd's terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum LoginRefusal {
    NoRootUser,
    NoRootRole,
    NotAllowed,
    UserExists,
    NoUser,
    EmptyUserName,
    RoleExists,
    NoRole,
    EmptyRoleName,
    RoleNotGranted,
    PermissionNotGranted,
}

impl LoginRefusal {
    const ALL: [Self; 11] = [
        Self::NoRootUser,
        Self::NoRootRole,
        Self::NotAllowed,
        Self::UserExists,
        Self::NoUser,
        Self::EmptyUserName,
        Self::RoleExists,
        Self::NoRole,
        Self::EmptyRoleName,
        Self::RoleNotGranted,
        Self::PermissionNotGranted,
    ];

    /// Returns etcd's message.
    pub fn message(self) -> &'static str {
        match self {
            Self::NoRootUser => "etcdserver: root user does not exist",
            Self::NoRootRole => "etcdserver: root user does not have root role",
            Self::NotAllowed => "etcdserver: invalid auth management",
            Self::UserExists => "etcdserver: user name already exists",
            Self::NoUser => "etcdserver: user name not found",
            Self::EmptyUserName => "etcdserver: user name is empty",
            Self::RoleExists => "etcdserver: role name already exists",
            Self::NoRole => "etcdserver: role name not found",
            Self::EmptyRoleName => "etcdserver: role name is empty",
            Self::RoleNotGranted => "etcdserver: role is not granted to the user",
            Self::PermissionNotGranted => "etcdserver: permission is not granted to the role",
        }
    }

    /// Returns the refusal that a rejection carries, if any.
    pub fn of(reject: &Reject) -> Option<Self> {
        Self::ALL.into_iter().find(|refusal| Reject::from(*refusal) == *reject)
    }
}

impl From<LoginRefusal> for Reject {
    fn from(refusal: LoginRefusal) -> Self {
        Self::invalid(refusal.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_is_found_in_its_rejection_alone() {
        for refusal in LoginRefusal::ALL {
            assert_eq!(LoginRefusal::of(&refusal.into()), Some(refusal));
        }
        assert_eq!(LoginRefusal::of(&Reject::invalid("etcdserver: invalid name")), None);
    }
}

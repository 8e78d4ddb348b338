//! Detects versions and sessions that may come from an earlier namespace with the same name.
//! Versions and sessions do not themselves identify a namespace.

use crate::{Reject, RequestId, Version};

/// A version or request id that a caller has kept from an earlier call and sends with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Remembered {
    /// The version at which the caller reads.
    Snapshot(Version),
    /// The version after which the caller requests changes. Zero requests all changes.
    After(Version),
    /// The id of a write, which may be a retry.
    Request(RequestId),
}

impl Remembered {
    /// Rejects a version or session that is older than
    /// [`Namespace::named_at`](super::Namespace::named_at).
    pub fn check(self, named_at: Version) -> Result<(), Reject> {
        match self {
            Self::After(Version::ZERO) => Ok(()),
            Self::Snapshot(version) | Self::After(version) if version < named_at => {
                Err(Reject::VersionTooOld { version, oldest: named_at })
            }
            // A session's writes have versions above the version at which it was opened. A session
            // opened at or after `named_at` therefore cannot have written to the earlier namespace
            // of this name.
            Self::Request(RequestId { session, sequence, .. }) if session.opened < named_at => {
                Err(Reject::SessionExpired { session, sequence })
            }
            Self::Snapshot(_) | Self::After(_) | Self::Request(_) => Ok(()),
        }
    }
}

//! Distinguishes a lease from an earlier lease with the same id and home key.
//!
//! When a lease expires or is revoked, its keys in other partitions are deleted slightly later. If
//! the id is granted again in between, the new lease must not inherit those keys. A lease therefore
//! records the version of its grant. The partition with its home key takes part in every write that
//! attaches a key to it, so none of the lease's own keys is older than that version.

use bytes::Bytes;
use kontiki_types::Version;
use kontiki_types::lease::{LeaseId, LeaseRef};

use super::Table;
use crate::engine::Batch;

impl Table {
    /// Whether new leases record the version of their grant.
    pub fn tracks_grants(&self) -> bool {
        self.tracks_grants
    }

    /// Makes new leases record the version of their grant from now on.
    pub(crate) fn track_grants(&mut self, batch: &mut Batch) {
        self.tracks_grants = true;
        self.update_lease_clock(batch, |_| {});
    }

    /// Returns the version at which a local lease was granted. Returns zero if the lease no longer
    /// exists, or if the version was not recorded.
    pub fn granted_at(&self, lease: &LeaseRef) -> Version {
        self.leases
            .get(&lease.id)
            .filter(|known| known.at == lease.at)
            .map_or(Version::ZERO, |known| known.granted_at)
    }

    /// Returns the keys that a local or remote lease has in this partition and that were written at
    /// or below `version`.
    pub fn keys_up_to(&self, lease: LeaseId, version: Version) -> impl Iterator<Item = &Bytes> {
        self.keys_of(lease)
            .filter(move |key| self.lease_of(key).is_some_and(|(_, own)| own <= version))
    }

    /// Returns the local leases that hold keys of an earlier lease with the same id, for example
    /// after a merge. The search scans all leased keys, so it runs only after a change that could
    /// have left keys of an earlier lease.
    pub fn leases_with_older_keys(&mut self) -> Vec<LeaseRef> {
        if !self.may_have_older_keys {
            return Vec::new();
        }
        let has_older_keys = |id, granted_at: Version| {
            granted_at
                .0
                .checked_sub(1)
                .is_some_and(|before| self.keys_up_to(id, Version(before)).next().is_some())
        };
        let found = self.leases.iter().filter(|(id, lease)| has_older_keys(**id, lease.granted_at));
        let found: Vec<_> =
            found.map(|(id, lease)| LeaseRef { id: *id, at: lease.at.clone() }).collect();
        self.may_have_older_keys = !found.is_empty();
        found
    }
}

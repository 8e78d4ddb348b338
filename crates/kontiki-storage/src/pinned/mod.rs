//! The storage of a pinned namespace (an etcd-compatible namespace in a single partition): its
//! key-value pairs, its transactions, and its history by revision.
//!
//! ```text
//!   Data      one record for each change of a key, whose version is the revision
//!   History   for each revision the keys that it has changed, in the order of its operations
//!   Pinned    the [`Head`]
//! ```
//!
//! The partition's horizon is the compacted revision. Engine compactions drop the data below it,
//! and `Trim` steps drop the history below it.

mod counts;
mod history;
mod pairs;
mod total;
mod txn;

use kontiki_types::Version;
use kontiki_types::pinned::{Member, Revision};
use serde::{Deserialize, Serialize};

pub(crate) use self::counts::Counts;
pub(crate) use self::history::{
    RECENT_BYTES_MAX, Recent, read_history, trim_history, write_history,
};
pub(crate) use self::pairs::{Pairs, Pending};
pub use self::total::Recount;
pub(crate) use self::total::Total;
pub(crate) use self::txn::{Stage, TxnOutcome, run};

/// The metadata that a pinned (etcd-compatible) partition keeps in addition to its keys and leases.
/// Stored as is.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Head {
    /// No history is left below this revision.
    pub(crate) trimmed: Revision,
    /// Identifies the source store of the import in progress, if there is one.
    pub(crate) importing: Option<u64>,
    /// The member records that are shown to etcd clients, sorted by id.
    pub(crate) members: Vec<Member>,
}

/// Converts an etcd revision to the version under which its rows are stored.
pub(crate) fn version_of(revision: Revision) -> Version {
    Version(revision.max(0).cast_unsigned())
}

/// Converts a version of a pinned (etcd-compatible) partition to its etcd revision.
pub(crate) fn revision_of(version: Version) -> Revision {
    version.0.cast_signed()
}

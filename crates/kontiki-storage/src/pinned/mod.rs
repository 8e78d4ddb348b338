//! A pinned namespace in the engine: its pairs, its transactions, and its history by revision.
//!
//! ```text
//!   Data      one record for each change of a key, whose version is the revision
//!   History   for each revision the keys that it has changed, in the order of its operations
//!   Pinned    the [`Head`]
//! ```
//!
//! The partition's horizon is the compacted revision. Compactions of the engine drop the data below it, and `Trim` steps
//! the history.

mod counts;
mod history;
mod pairs;
mod txn;

use kontiki_types::Version;
use kontiki_types::pinned::{Member, Revision};
use serde::{Deserialize, Serialize};

pub(crate) use self::counts::Counts;
pub(crate) use self::history::{RECENT_BYTES_MAX, Recent, read_history, trim_history, write_history};
pub(crate) use self::pairs::{Pairs, Pending};
pub(crate) use self::txn::{Ran, Stage, run};

/// What a pinned partition keeps beside keys and leases. Stored as it is.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Head {
    /// No history is left below this revision.
    pub(crate) trimmed: Revision,
    /// The source of the import that is under way.
    pub(crate) importing: Option<u64>,
    /// By number.
    pub(crate) members: Vec<Member>,
}

/// The version of the rows of a revision.
pub(crate) fn version_of(revision: Revision) -> Version {
    Version(revision.max(0).cast_unsigned())
}

/// The revision of a version of a pinned partition.
pub(crate) fn revision_of(version: Version) -> Revision {
    version.0.cast_signed()
}

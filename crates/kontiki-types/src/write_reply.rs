//! The reply to one write, and the results of its operations.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::version::Version;

/// The reply to one applied write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteReply {
    /// The version of the write. A retry returns the original version.
    pub version: Version,
    /// One result for each operation, in order.
    pub results: Vec<OpResult>,
}

/// The outcome of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResult {
    /// A put. It reads nothing, so it has nothing to report.
    Put,
    /// A delete.
    Deleted {
        /// Whether the key had a value.
        existed: bool,
    },
    /// A range delete. An add returns this variant too: read the counter's new value with
    /// [`OpResult::number`].
    DeletedRange {
        /// How many keys were removed.
        count: u64,
        /// Where the next page of a paged delete starts. It is always `None` for a batch.
        resume: Option<Bytes>,
    },
}

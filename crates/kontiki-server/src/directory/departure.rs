//! The file DEPARTURE, which records that the cluster has accepted the node's own request to leave. The map does not show who has
//! asked for a decommission, and only a node that has left of its own accord may return without a readmission.
//!
//! **Invariant:** a node whose file is missing or damaged waits for a readmission, like one that an operator has removed.

use std::io;

use serde::{Deserialize, Serialize};

use crate::base::env::DataDir;
use crate::base::layout::DEPARTURE_FILE;
use crate::base::small_file;

/// How far a node has come in leaving its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Departure {
    /// The node may still hold replicas.
    Begun,
    /// The node is no longer a member.
    Completed {
        /// The addresses of the remaining members.
        members: Vec<String>,
    },
}

impl Departure {
    /// Reads the directory's departure, if it has one. Blocking.
    pub(crate) fn read(dir: &dyn DataDir) -> Option<Self> {
        small_file::read(dir, DEPARTURE_FILE, "it is ignored").ok()
    }

    /// Stores the departure durably. Blocking.
    pub(crate) fn keep(&self, dir: &dyn DataDir) -> io::Result<()> {
        small_file::write(dir.root()?.as_ref(), DEPARTURE_FILE, self)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::encoding;

    use super::*;

    #[test]
    fn the_file_keeps_its_bytes() {
        assert_eq!(encoding::encode(&Departure::Begun), b"\x01\x00");
        assert_eq!(encoding::encode(&Departure::Completed { members: vec!["a:1".to_owned()] }), b"\x01\x01\x01\x03a:1");
    }
}

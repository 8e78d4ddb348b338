//! The file DEPARTURE, which records that the cluster has accepted the node's own request to leave.
//! The map does not show who has asked for a decommission, and only a node that has left of its own
//! accord may return without a readmission.
//!
//! The file names the store that wrote it. Versions before 0.1.11 leave it in place at a
//! readmission, so it can outlive that store.
//!
//! **Invariant:** a node whose file is missing, damaged or another store's waits for a readmission,
//! like one that an operator has removed.

use std::io;

use kontiki_types::StoreId;
use serde::{Deserialize, Serialize};

use crate::base::env::DataDir;
use crate::base::layout::DEPARTURE_FILE;
use crate::base::small_file;

/// What follows a store id to make it an address that never resolves (RFC 6761).
const STORE_SUFFIX: &str = ".invalid:1";

/// How far a node has come in leaving its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Departure {
    /// The node may still hold replicas.
    Begun,
    /// The node is no longer a member.
    Completed {
        /// The addresses of the remaining members.
        members: Vec<String>,
    },
    /// Version 0.1.11 has recorded a completed departure, of this store or of a predecessor.
    Unclaimed {
        /// As in `Completed`.
        members: Vec<String>,
    },
}

/// The contents of the file. Those of version 0.1.11 name no store.
#[derive(Serialize, Deserialize)]
enum Stored {
    Begun,
    /// The last address names the store. A field of its own would keep a node from joining again
    /// after a rollback to 0.1.11.
    Completed(Vec<String>),
    BegunBy(StoreId),
}

impl Departure {
    /// Reads the departure of a store, if the directory has one. Blocking.
    pub(crate) fn read(dir: &dyn DataDir, store: StoreId) -> Option<Self> {
        Self::from_stored(small_file::read(dir, DEPARTURE_FILE, "it is ignored").ok()?, store)
    }

    /// Stores the departure of a store durably. Blocking.
    pub(crate) fn keep(self, dir: &dyn DataDir, store: StoreId) -> io::Result<()> {
        small_file::write(dir, DEPARTURE_FILE, &self.into_stored(store))
    }

    fn from_stored(stored: Stored, store: StoreId) -> Option<Self> {
        match stored {
            Stored::Begun => Some(Self::Begun),
            Stored::BegunBy(writer) => (writer == store).then_some(Self::Begun),
            Stored::Completed(mut members) => {
                match members.pop_if(|last| last.ends_with(STORE_SUFFIX)) {
                    Some(writer) => {
                        (writer == as_address(store)).then_some(Self::Completed { members })
                    }
                    None => Some(Self::Unclaimed { members }),
                }
            }
        }
    }

    fn into_stored(self, store: StoreId) -> Stored {
        match self {
            Self::Begun => Stored::BegunBy(store),
            Self::Completed { mut members } => {
                members.push(as_address(store));
                Stored::Completed(members)
            }
            Self::Unclaimed { members } => Stored::Completed(members),
        }
    }
}

fn as_address(store: StoreId) -> String {
    format!("{store}{STORE_SUFFIX}")
}

#[cfg(test)]
mod tests {
    use kontiki_types::encoding;

    use super::*;

    const WRITER: StoreId = StoreId([7; 16]);
    const SUCCESSOR: StoreId = StoreId([8; 16]);

    fn read(bytes: &[u8], store: StoreId) -> Option<Departure> {
        Departure::from_stored(encoding::decode(bytes).expect("decodes"), store)
    }

    fn completed() -> Departure {
        Departure::Completed { members: vec!["a:1".to_owned()] }
    }

    #[test]
    fn the_file_keeps_its_bytes_and_counts_only_for_its_writer() {
        let begun_bytes = [&b"\x01\x02"[..], &WRITER.0].concat();
        let completed_bytes =
            b"\x01\x01\x02\x03a:1\x2e07070707-0707-0707-0707-070707070707.invalid:1".to_vec();

        for (departure, bytes) in [(Departure::Begun, begun_bytes), (completed(), completed_bytes)]
        {
            assert_eq!(encoding::encode(&departure.clone().into_stored(WRITER)), bytes);
            assert_eq!(read(&bytes, WRITER), Some(departure));
            assert_eq!(read(&bytes, SUCCESSOR), None);
        }
    }

    #[test]
    fn a_file_that_names_no_store_is_read() {
        assert_eq!(read(b"\x01\x00", WRITER), Some(Departure::Begun));
        assert_eq!(
            read(b"\x01\x01\x01\x03a:1", WRITER),
            Some(Departure::Unclaimed { members: vec!["a:1".to_owned()] })
        );
    }
}

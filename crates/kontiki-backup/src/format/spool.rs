//! Keeps entries in a temporary file, which has the format of a part.

use std::io::Read;
use std::path::Path;

use kontiki_types::{ClusterId, Error, Version};

use super::part::{Entry, Header, PartReader, PartWriter};
use crate::store::local;

/// The header of every temporary file. It allows entries of any version except 0.
const HEADER: Header =
    Header { cluster: ClusterId([0; 16]), after: Version::ZERO, version: Version::MAX, number: 1 };

/// A temporary file that is being written. It has no name, so a crash leaves nothing behind.
pub(crate) struct Spool {
    writer: PartWriter,
    reader: Box<dyn Read + Send>,
}

impl Spool {
    /// Creates the file in `scratch`, or else in the system's temporary folder.
    pub(crate) fn create(scratch: Option<&Path>) -> Result<Self, Error> {
        let (sink, reader) = local::spill(scratch)?;
        Ok(Self { writer: PartWriter::over(Box::new(sink), &HEADER)?, reader: Box::new(reader) })
    }

    /// Appends an entry. Version 0, which the entries of pinned (etcd-compatible) namespaces may
    /// have, is stored as version 1.
    pub(crate) fn push(&mut self, entry: Entry) -> Result<(), Error> {
        self.writer.push(&Entry { version: entry.version.max(Version(1)), ..entry })
    }

    /// Finishes the file, and iterates over its entries.
    pub(crate) fn into_entries(
        self,
    ) -> Result<Box<dyn Iterator<Item = Result<Entry, Error>> + Send>, Error> {
        let part = self.writer.finish()?;
        Ok(Box::new(PartReader::over(
            (self.reader, part.bytes),
            "a temporary file".to_owned(),
            &part,
            HEADER,
        )?))
    }
}

//! The errors that arise when programs of different versions share stored values.

use kontiki_types::{Error, ErrorKind};

/// The cause of an `ErrorKind::Invalid` that a table or a watched value has raised because programs
/// differ in their versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SchemaError {
    /// A higher version has upgraded the table, so this one may no longer write.
    #[error("the table has a higher version")]
    Outdated,
    /// The index may lack rows until [`Table::upgrade`](crate::Table::upgrade) has finished.
    #[error("the index is not finished")]
    UnfinishedIndex,
    /// The stored value has content that this program's type does not know, and the write cannot
    /// keep it. The message has its path.
    #[error("the stored value has content that this program does not know")]
    NewerRow,
    /// The table has rows that an earlier [`Table::upgrade`](crate::Table::upgrade) must convert
    /// first.
    #[error("the upgrade would skip a version")]
    SkippedVersion,
}

impl SchemaError {
    /// Returns the cause of an error, if it is one of these.
    pub fn of(error: &Error) -> Option<Self> {
        error.downcast_ref().copied()
    }

    /// Returns the refusal to replace `value`, which has unknown content at `path`.
    pub(crate) fn newer_row(value: &str, path: &str, remedy: &str) -> Error {
        let why = format!(
            "{value} has content at `{path}` that this program does not know, and the write would \
             lose it; make the change with the program that knows it, or {remedy}"
        );
        Error::with_source(ErrorKind::Invalid, why, Self::NewerRow)
    }
}

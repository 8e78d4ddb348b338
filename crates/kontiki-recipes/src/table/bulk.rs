//! The errors of calls that work on many rows.

use kontiki_types::Error;

use super::entries::UniqueViolation;
use super::layout::{RawTable, UndecodableRow};
use crate::schema_error::SchemaError;

/// Returns an error with the same kind and the same typed cause, but another message.
pub(super) fn reworded(error: &Error, message: String) -> Error {
    let kind = error.kind();
    if let Some(cause) = UniqueViolation::of(error) {
        Error::with_source(kind, message, cause.clone())
    } else if let Some(cause) = UndecodableRow::of(error) {
        Error::with_source(kind, message, cause.clone())
    } else if let Some(cause) = SchemaError::of(error) {
        Error::with_source(kind, message, cause)
    } else if let Some(cause) = error.reject() {
        Error::with_source(kind, message, cause.clone())
    } else {
        Error::with_source(kind, message, error.clone())
    }
}

/// Marks the error of a call that has already changed `rows` rows in the way that `verb` says.
pub(super) fn after_rows(error: Error, rows: u64, verb: &str) -> Error {
    match rows {
        0 => error,
        1 => error.partly_applied(format_args!("1 row was {verb}")),
        _ => error.partly_applied(format_args!("{rows} rows were {verb}")),
    }
}

impl RawTable {
    /// Adds the row at which a call has stopped to an error that names none.
    pub(super) fn at_row(&self, row_key: &[u8], error: Error) -> Error {
        if error.message().starts_with("the row ") {
            return error;
        }
        reworded(&error, format!("at {}: {}", self.describe(row_key), error.message()))
    }
}

//! What the function and the options of an upgrade mean for one row.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::{Error, Row, limits};

use crate::schema_error::SchemaError;
use crate::table::entries::{Action, Edit};
use crate::table::layout::{RawIndex, RawTable};
use crate::unknown_fields;

/// Passes a stored row through the table's type and the application's function.
pub(in crate::table) type Change<'a> = Arc<dyn Fn(&Row) -> Result<Bytes, Error> + Send + Sync + 'a>;

/// What the application has asked for.
#[derive(Clone)]
pub(super) struct Plan<'a> {
    pub(super) table: &'a RawTable,
    pub(super) change: Change<'a>,
    /// The oldest version whose rows `change` accepts, if the call names one.
    pub(super) from: Option<u32>,
    pub(super) removed: Vec<String>,
    /// The fields that the call removes or keeps.
    pub(super) named: Vec<String>,
}

impl Plan<'_> {
    /// Returns the value to store. Like a put, it keeps all unknown content that is not to be
    /// removed, including any that was written after the rehearsal. The rows before
    /// `changed_until` have their new values already.
    pub(super) fn new_value(&self, row: &Row, changed_until: &Bytes) -> Result<Bytes, Error> {
        if row.key < changed_until {
            return Ok(row.value.clone());
        }

        let mut value = (self.change)(row)?;
        if let Some(recode) = self.table.recode.filter(|_| value != row.value) {
            let merged = unknown_fields::keep_except(&row.value, &value, recode, &self.removed)
                .map_err(|path| {
                    let remedy = format!("name it in `.removing([\"{}\"])`", field(&path));
                    SchemaError::newer_row(&self.table.describe(&row.key), &path, &remedy)
                })?;
            value = merged.map_or(value, Bytes::from);
        }

        let size = value.len();
        let limit = limits::VALUE_BYTES_MAX;
        if size > limit {
            let why = format!("would have {size} bytes, and the limit is {limit}; store less");
            return Err(self.table.invalid(&row.key, &why));
        }
        Ok(value)
    }

    /// Returns what a new value means for the entries of a row. It leaves out those that stay in an
    /// index for which `is_proven` holds.
    pub(super) fn edits(
        &self,
        row: &Row,
        value: &Bytes,
        is_proven: impl Fn(&RawIndex) -> bool,
    ) -> Result<Vec<Edit>, Error> {
        if *value == row.value {
            let unproven = self.table.seal().iter().filter(|index| !is_proven(index));
            return self.table.kept_entries(unproven, &row.key, value);
        }

        let (mut edits, _) = self.table.edits(&row.key, Some(&row.value), Some(value))?;
        edits.retain(|edit| edit.action != Action::Keep || !is_proven(&edit.index));
        Ok(edits)
    }

    /// Fails if a row has content that neither the type nor the call names. It may be meant to go,
    /// or its new name may have been forgotten.
    pub(super) fn check_named(&self, row: &Row) -> Result<(), Error> {
        let Some(recode) = self.table.recode else { return Ok(()) };
        let Some(path) = unknown_fields::find_except(&row.value, recode, &self.named) else {
            return Ok(());
        };
        let remedy = format!(
            "name it in `.removing([\"{0}\"])` or `.keeping([\"{0}\"])` after `upgrade`",
            field(&path)
        );
        Err(SchemaError::newer_row(&self.table.describe(&row.key), &path, &remedy))
    }
}

/// Returns a path as the application names it.
fn field(path: &str) -> &str {
    path.strip_prefix('.').unwrap_or(path)
}

//! What the function and the options of an upgrade mean for one row.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::{Error, Row, limits};

use crate::schema_error::SchemaError;
use crate::table::change::{Change, NewRow, Write};
use crate::table::expiry::Expiry;
use crate::table::layout::RawTable;
use crate::unknown_fields;

/// Passes a stored row through the table's type and the application's function.
pub(in crate::table) type Convert<'a> =
    Arc<dyn Fn(&Row) -> Result<NewRow, Error> + Send + Sync + 'a>;

/// What the application has asked for.
#[derive(Clone)]
pub(super) struct Plan<'a> {
    pub(super) table: &'a RawTable,
    pub(super) convert: Convert<'a>,
    /// The oldest version whose rows `convert` accepts, if the call names one.
    pub(super) from: Option<u32>,
    pub(super) removed: Vec<String>,
    /// The fields that the call removes or keeps.
    pub(super) named: Vec<String>,
}

impl Plan<'_> {
    /// Returns the writes for a row, which keeps its TTL. Its entries get none. The rows before
    /// `changed_until` have their new values already. If it `checks_names`, it refuses unnamed
    /// fields instead of keeping them.
    pub(super) fn change(
        &self,
        row: &Row,
        changed_until: &Bytes,
        checks_names: bool,
    ) -> Result<Change, Error> {
        let table = self.table;
        let mut new =
            if row.key < changed_until { table.indexed(row)? } else { (self.convert)(row)? };
        if new.value != row.value {
            if checks_names {
                self.check_named(row)?;
            }
            self.keep_unknown(row, &mut new)?;
        }

        let size = new.value.len();
        let limit = limits::VALUE_BYTES_MAX;
        if size > limit {
            let why = format!("would have {size} bytes, and the limit is {limit}; store less");
            return Err(table.invalid(&row.key, &why));
        }

        let is_same = new.value == row.value;
        let change = table.change(&row.key, Some(row), Some(new), Expiry::Unchanged)?;
        let write = if is_same { Write::Nothing } else { change.write };
        // The upgrade has deleted the entries that the old row does not account for.
        Ok(Change { write, expiry: Expiry::Never, is_complete: true, ..change })
    }

    /// Like a put, an upgrade keeps all unknown content that is not to be removed, including any
    /// that was written after the rehearsal.
    fn keep_unknown(&self, old: &Row, new: &mut NewRow) -> Result<(), Error> {
        let ignored = |recode| unknown_fields::find_ignored(&old.value, recode, &self.removed);
        if self.table.recode.is_some_and(|recode| ignored(recode).is_none()) {
            return Ok(());
        }
        self.table.keep_unknown_except(old, new, &self.removed, |path| match field(path) {
            "" => "name the fields that may go in `.removing`".to_owned(),
            field => format!("name it in `.removing([\"{field}\"])`"),
        })
    }

    /// Fails if a row has content that the type ignores, and that the call does not name. It may be
    /// meant to go, or its new name may have been forgotten.
    fn check_named(&self, row: &Row) -> Result<(), Error> {
        let Some(recode) = self.table.recode else { return Ok(()) };
        let Some(path) = unknown_fields::find_ignored(&row.value, recode, &self.named) else {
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

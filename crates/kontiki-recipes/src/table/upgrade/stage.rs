//! Decides from the schema record whether an upgrade is done, has begun, or may begin.
//!
//! **Invariant:** an upgrade begins only if its function accepts the oldest version whose rows the
//! table may hold.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use kontiki_client::Key;
use kontiki_types::{Error, ErrorKind, Reject, Row, Version};

use super::plan::Plan;
use crate::schema_error::SchemaError;
use crate::table::layout::{RawTable, Span};
use crate::table::record::Schema;
use crate::table::source::Source;
use crate::table::witness::is_position;

/// The content of `NAME/.upgrade`. It is not part of the schema record, because each change of that
/// conflicts with all writers.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::table) struct Position {
    /// The row at which the next batch starts.
    pub(in crate::table) next: Bytes,
    /// The rows before this key have been changed. It is ahead of `next` if they are visited again
    /// for another index.
    pub(super) changed_until: Bytes,
}

impl Position {
    pub(super) fn encode(&self) -> Key {
        Key::tuple((&self.next, &self.changed_until))
    }

    fn decode(table: &RawTable, row: &Row) -> Result<Self, Error> {
        let damaged = |_| {
            let name = &table.name;
            Reject::invalid(format!(
                "the key `{name}/.upgrade` is damaged; delete it and `{name}/.schema`, and upgrade \
                 again"
            ))
        };
        let (next, changed_until) = Key::decode(&row.value).map_err(damaged)?;
        Ok(Self { next, changed_until })
    }
}

/// The schema record and the position of the upgrade, from one state of the store.
#[derive(Clone, Default, PartialEq, Eq)]
pub(in crate::table) struct Stage {
    pub(in crate::table) schema: Option<Schema>,
    pub(in crate::table) position: Option<Position>,
    /// The row version of the position.
    pub(super) moved: Version,
}

impl Stage {
    pub(in crate::table) async fn read(
        table: &RawTable,
        mut source: Source<'_>,
    ) -> Result<Self, Error> {
        let keys = vec![table.schema_key.clone(), table.position_key.clone()];
        Self::of(table, &source.get(keys).await?)
    }

    /// Parses the record and the position, in this order.
    pub(in crate::table) fn of(table: &RawTable, rows: &[Option<Row>]) -> Result<Self, Error> {
        let moved = rows[1].as_ref().map_or(Version::ZERO, |row| row.version);
        let [Some(record), position] = rows else { return Ok(Self { moved, ..Self::default() }) };
        let schema = Some(table.parse_schema(record)?);
        let position = position.as_ref().filter(|row| is_position(row));
        let position = position.map(|row| Position::decode(table, row)).transpose()?;
        Ok(Self { schema, position, moved })
    }

    /// Returns the oldest version whose rows the table may hold. It is 0 for a plain table.
    pub(in crate::table) fn oldest_version(&self, table: &RawTable) -> u32 {
        let Some(schema) = &self.schema else { return 0 };
        let is_converting = |position: &Position| position.changed_until < table.rows.range().1;
        schema.version.saturating_sub(self.position.as_ref().is_some_and(is_converting).into())
    }

    /// Returns whether an upgrade to this version has nothing left to do.
    pub(super) fn is_done(&self, table: &RawTable, version: u32) -> bool {
        self.schema.as_ref().is_some_and(|schema| {
            let is_indexed = table.seal().iter().all(|index| schema.is_finished(index));
            let is_finished = schema.min_version == version && self.position.is_none();
            schema.version > version || (is_finished && is_indexed)
        })
    }

    /// Returns whether an upgrade to this version has shut out the older writers.
    pub(super) fn has_shut_out(&self, version: u32) -> bool {
        self.schema.as_ref().is_some_and(|schema| schema.min_version >= version)
    }

    /// Returns whether an upgrade to this version only has to be resumed.
    pub(super) fn is_under_way(&self, table: &RawTable, version: u32) -> bool {
        let has_begun = |schema: &Schema| {
            schema.min_version == version
                && table.seal().iter().all(|index| schema.listed(index).is_some())
        };
        self.position.is_some() && self.schema.as_ref().is_some_and(has_begun)
    }

    /// Returns the key before which all rows have passed through this version's function.
    pub(super) fn changed_until(&self, table: &RawTable, version: u32) -> Bytes {
        let (start, end) = table.rows.range();
        if !self.has_shut_out(version) {
            return start;
        }
        self.position.as_ref().map_or(end, |position| position.changed_until.clone())
    }
}

impl Plan<'_> {
    /// Reads the stage. Fails if the upgrade would skip a version, or is done for other indexes.
    pub(super) async fn stage(&self) -> Result<Stage, Error> {
        let table = self.table;
        let version = table.version_for("an upgrade")?;
        let stage = Stage::read(table, table.latest()).await?;
        self.check_step(&stage, version, table.latest()).await?;

        if let Some(schema) = &stage.schema
            && schema.version == version
            && stage.is_done(table, version)
        {
            for index in table.seal() {
                if !index.is_trusted.load(Relaxed)
                    && !table.agrees_with_sample(index, schema).await?
                {
                    let why = format!(
                        "the index `{}` of the table `{}` lacks rows, although version {version} \
                         has finished it; raise the version if its function has changed, or call \
                         `rebuild` on it after writes to raw keys",
                        index.name, table.name
                    );
                    let cause = SchemaError::UnfinishedIndex;
                    return Err(Error::with_source(ErrorKind::Invalid, why, cause));
                }
                index.is_trusted.store(true, Relaxed);
            }
        }
        Ok(stage)
    }

    /// Fails if the upgrade would skip a version, unless the table is empty.
    pub(super) async fn check_step(
        &self,
        stage: &Stage,
        version: u32,
        mut source: Source<'_>,
    ) -> Result<(), Error> {
        let stored = stage.oldest_version(self.table);
        // A plain table has counted no versions, so a program may regard it as its first.
        let is_plain = stage.schema.as_ref().is_none_or(|schema| schema.version == 0);
        let passes_for = if is_plain && self.removed.is_empty() { 1 } else { stored };
        let is_next = passes_for >= self.from.unwrap_or(version - 1);
        let rows = Span::prefix(&self.table.rows).options();
        if is_next || stage.has_shut_out(version) || source.is_vacant(rows).await? {
            return Ok(());
        }

        let why = format!(
            "the table `{}` has rows of version {stored}, so the upgrade to version {version} \
             would skip a step; first finish the upgrade to version {}, or add \
             `.starting_from({stored})` if this function converts those rows too",
            self.table.name,
            stored + 1
        );
        Err(Error::with_source(ErrorKind::Invalid, why, SchemaError::SkippedVersion))
    }
}

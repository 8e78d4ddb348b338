//! Writes rows into the table files of a stopped node, on the thread that reads them. Rows that
//! need a running node are set aside in a temporary file, so that their source is read only once.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use kontiki::admin::offline::Loader;
use kontiki::env::Env;
use kontiki_types::{Error, NamespaceId, key};
use tokio_util::sync::CancellationToken;

use super::place::TargetDir;
use crate::blocking::blocking;
use crate::error::cancelled;
use crate::format::part::Entry;
use crate::format::row::SavedRow;
use crate::format::spool::Spool;
use crate::report::{Copied, Reporter};

/// Progress is reported whenever this many more bytes have been written.
const REPORT_EVERY_BYTES: u64 = 1024 * 1024;

/// Receives the rows of a new data directory. Its methods block.
pub struct Intake {
    loader: Loader,
    /// Maps the old id to the new id of each namespace whose rows are written directly into table
    /// files.
    ids: BTreeMap<NamespaceId, NamespaceId>,
    /// The rows of the namespaces that are not in `ids`, if there are any.
    rest: Option<Spool>,
    scratch: PathBuf,
    copied: Copied,
    reporter: Reporter,
    abandoned: CancellationToken,
}

impl Intake {
    /// Accepts rows in key order, each with the id of its namespace in the old cluster. Stops at
    /// the first error, or when the rebuild is abandoned.
    pub fn send(
        &mut self,
        rows: impl Iterator<Item = Result<(NamespaceId, SavedRow), Error>>,
    ) -> Result<(), Error> {
        let mut report_at = self.copied.bytes;
        for found in rows {
            let (old, row) = found?;
            if self.abandoned.is_cancelled() {
                return Err(cancelled());
            }
            let Some(&new) = self.ids.get(&old) else {
                self.set_aside(old, row)?;
                continue;
            };
            self.loader.put(new, &row.key, &row.value, row.ttl_ms.map(Duration::from_millis))?;
            self.copied += row.size();
            if self.copied.bytes >= report_at {
                self.reporter.progress(self.copied);
                report_at = self.copied.bytes + REPORT_EVERY_BYTES;
            }
        }
        Ok(())
    }

    /// Returns a function that tells whether rows are still wanted.
    pub(crate) fn is_wanted(&self) -> impl Fn() -> bool + use<> {
        let abandoned = self.abandoned.clone();
        move || !abandoned.is_cancelled()
    }

    fn set_aside(&mut self, old: NamespaceId, row: SavedRow) -> Result<(), Error> {
        let rest = match self.rest.take() {
            Some(rest) => rest,
            None => Spool::create(Some(self.scratch.as_path()))?,
        };
        self.rest.insert(rest).push(Entry { key: key::internal(old, &row.key), ..row.into() })
    }
}

/// Stores the rows that `read` sends for the namespaces in `ids`. Returns their number and size,
/// and the rows of all other namespaces, with internal keys. If the future is dropped, the reading
/// thread stops at its next row.
pub(super) async fn write(
    place: &TargetDir,
    ids: BTreeMap<NamespaceId, NamespaceId>,
    reporter: Reporter,
    read: impl FnOnce(&mut Intake) -> Result<(), Error> + Send + 'static,
) -> Result<(Copied, Option<Spool>), Error> {
    let node = place.node();
    let scratch = place.scratch();
    let abandoned = CancellationToken::new();
    let _abandon_on_drop = abandoned.clone().drop_guard();
    let writing = blocking(move || {
        let loader = Loader::open(&Env::production(), &node)?;
        let mut intake = Intake {
            loader,
            ids,
            rest: None,
            scratch,
            copied: Copied::default(),
            reporter,
            abandoned,
        };
        read(&mut intake)?;
        if intake.abandoned.is_cancelled() {
            return Err(cancelled());
        }
        intake.loader.finish()?;
        intake.reporter.progress(intake.copied);
        Ok((intake.copied, intake.rest))
    });
    writing.await
}

//! Passes rows in key order from a thread that reads files to the task that writes the rows. Only a
//! few MiB are buffered.

use futures::future::BoxFuture;
use kontiki_types::{Error, NamespaceId};
use tokio::sync::mpsc;

use super::row::SavedRow;
use crate::blocking::blocking;

/// The size at which a group of rows is passed on.
const GROUP_BYTES: usize = 256 * 1024;
/// The minimum size that is counted for a row, because a small row keeps the whole block that it
/// was read from in memory.
const ROW_BYTES_MIN: usize = 1024;
/// The maximum number of groups that are waiting to be written.
const GROUPS_WAITING_MAX: usize = 2;

type Group = Vec<(NamespaceId, SavedRow)>;

/// The reading thread's end of the channel.
#[derive(Debug)]
pub(crate) struct Feed(mpsc::Sender<Group>);

impl Feed {
    /// Passes on rows in key order, each with the id of its namespace in the old cluster. Stops at
    /// the first error, or when the writer has given up. Blocks while the writer is behind.
    pub(crate) fn send(
        &self,
        rows: impl Iterator<Item = Result<(NamespaceId, SavedRow), Error>>,
    ) -> Result<(), Error> {
        let mut group = Group::new();
        let mut bytes = 0;
        for found in rows {
            let (namespace, row) = found?;
            bytes += ROW_BYTES_MIN.max(row.key.len() + row.value.len());
            group.push((namespace, row));
            if bytes >= GROUP_BYTES {
                bytes = 0;
                if self.0.blocking_send(std::mem::take(&mut group)).is_err() {
                    return Ok(());
                }
            }
        }
        let _ = self.0.blocking_send(group);
        Ok(())
    }

    /// Returns whether the writer still waits for rows.
    pub(crate) fn is_open(&self) -> bool {
        !self.0.is_closed()
    }
}

/// A sorted stream of rows.
pub(crate) struct Rows {
    groups: mpsc::Receiver<Group>,
    group: std::vec::IntoIter<(NamespaceId, SavedRow)>,
    reading: Option<BoxFuture<'static, Result<(), Error>>>,
}

impl Rows {
    /// Starts `read` on the blocking pool.
    pub(crate) fn read(read: impl FnOnce(&Feed) -> Result<(), Error> + Send + 'static) -> Self {
        let (sender, groups) = mpsc::channel(GROUPS_WAITING_MAX);
        Self {
            groups,
            group: Group::new().into_iter(),
            reading: Some(blocking(move || read(&Feed(sender)))),
        }
    }

    /// Returns the next row, or `None` once the reading thread has ended without an error.
    pub(crate) async fn next(&mut self) -> Result<Option<(NamespaceId, SavedRow)>, Error> {
        loop {
            if let Some(row) = self.group.next() {
                return Ok(Some(row));
            }
            let Some(group) = self.groups.recv().await else { break };
            self.group = group.into_iter();
        }
        if let Some(reading) = self.reading.take() {
            reading.await?;
        }
        Ok(None)
    }
}

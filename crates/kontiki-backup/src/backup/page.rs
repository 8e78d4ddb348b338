//! The unit in which rows pass from the readers of a backup to its writer.

use bytes::Bytes;
use futures::stream::BoxStream;
use kontiki_types::pinned::Revision;
use kontiki_types::{Error, NamespaceId};

use crate::format::part::Entry;

/// A page to be written: its entries, and the start key of the next page (empty after the last
/// page).
#[derive(Default)]
pub(super) struct Page {
    pub changes: Vec<Entry>,
    pub next: Bytes,
    /// A namespace that was deleted during the backup and must be left out.
    pub deleted: Option<NamespaceId>,
    /// A pinned namespace and the base's revision, if the page holds only the changes since that
    /// revision.
    pub continues: Option<(NamespaceId, Revision)>,
}

pub(super) type Pages = BoxStream<'static, Result<Page, Error>>;

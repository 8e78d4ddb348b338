//! The paged reads for a caller that has only an engine, and so no replica's hints. They visit every deleted key, which makes
//! them the reference in tests of the hints. They are part of the released API.

use bytes::Bytes;
use kontiki_types::read::{Change, Changes, Scan};
use kontiki_types::{Fault, Version};

use super::changes::changes_with;
use super::history::{Between, Events, history_with};
use super::scan::{Page, page_with};
use crate::engine::Engine;

/// Returns one page of a scan at a version.
pub fn page(engine: &dyn Engine, scan: &Scan, at: Version) -> Result<Page, Fault> {
    page_with(engine, None, scan, at)
}

/// Returns one page of the changes visible at a version, and where the next page starts.
pub fn changes(engine: &dyn Engine, asked: &Changes, at: Version) -> Result<(Vec<Change>, Option<Bytes>), Fault> {
    changes_with(engine, None, asked, at)
}

/// Returns one page of events, in key order.
pub fn history(engine: &dyn Engine, asked: &Between) -> Result<Events, Fault> {
    history_with(engine, None, asked)
}

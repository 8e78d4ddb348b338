//! Finds the names for `table list` and `queue list`. Most come at once, and the rest as a search
//! of all other keys meets them.

use std::time::Duration;

use bytes::Bytes;
use kontiki::Client;
use kontiki_recipes::inspect::{Kind, Search};
use tokio::time::Instant;

use crate::args::OutputFormat;
use crate::log::note;
use crate::output::{Output, Stop};

/// How long names are collected before they are printed.
const COLLECT_FOR: Duration = Duration::from_millis(400);
/// When the user is told why the command has not ended.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);

/// A search for the names of one kind.
pub struct Names {
    search: Search,
    kind: Kind,
    explain_at: Option<Instant>,
}

impl Names {
    /// Reads nothing yet.
    pub fn new(client: &Client, output: Output, kind: Kind, prefix: &[u8]) -> Self {
        let explain_at =
            (output.format == OutputFormat::Table).then(|| Instant::now() + EXPLAIN_AFTER);
        Self { search: Search::new(client, prefix), kind, explain_at }
    }

    /// Returns further names, sorted and maybe none, or `None` once all are found.
    pub async fn next(&mut self) -> Result<Option<Vec<Bytes>>, Stop> {
        if self.search.is_complete() {
            return Ok(None);
        }
        if self.explain_at.take_if(|at| Instant::now() >= *at).is_some() {
            note(
                "looking through the other keys for further names; --prefix narrows the \
                 search",
            );
        }

        let found = self.search.next_within(COLLECT_FOR).await?;
        Ok(Some(
            found
                .into_iter()
                .filter(|found| found.kind == self.kind)
                .map(|found| found.name)
                .collect(),
        ))
    }
}

//! Prepares the tables in a range of keys for the deletion or replacement of that range.

use std::time::Duration;

use kontiki_client::Client;
use kontiki_client::toolkit::check_delete;
use kontiki_types::{Error, ErrorKind};

use super::search::{Kind, Search};
use crate::table::view::TableView;

/// Closes the indexes of the tables that lie wholly in `[start, end)`. Their entries sort first, so
/// an interruption would otherwise leave rows that no lookup finds. An empty `end` is no bound.
pub async fn close_indexes_in(client: &Client, start: &[u8], end: &[u8]) -> Result<(), Error> {
    let found = match Search::between(client, start, end).next_within(Duration::MAX).await {
        // A caller who may write a range but not read it cannot know its tables.
        Err(error) if error.kind() == ErrorKind::Denied => return Ok(()),
        found => found?,
    };
    let tables: Vec<_> = found.into_iter().filter(|found| found.kind == Kind::Table).collect();
    if !tables.is_empty() {
        check_delete(client, start, end).await?;
    }

    for found in tables {
        let table = TableView::new(client, &String::from_utf8_lossy(&found.name))?;
        let entries = format!("{}/.index/", table.name());
        if start <= entries.as_bytes() && (end.is_empty() || &table.schema_key()[..] < end) {
            table.close_indexes().await?;
        }
    }
    Ok(())
}

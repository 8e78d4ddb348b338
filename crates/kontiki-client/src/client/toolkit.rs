//! What the recipes need of a client, beyond what applications do.

use kontiki_types::{Error, KeyRange, Version};

use super::Client;
use super::batch::WriteBatch;
use crate::endpoint::request::CheckWrite;

/// Creates a write that changes no key, and only advances the clock of the partition that contains
/// `start`. Its single condition always holds.
pub fn moving_clock_at(start: &[u8]) -> WriteBatch {
    WriteBatch::new()
        .if_version_below(if start.is_empty() { &[0][..] } else { start }, Version::MAX)
}

/// Fails if the caller may not delete all of `[start, end)`. An empty bound is no bound.
pub async fn check_delete(client: &Client, start: &[u8], end: &[u8]) -> Result<(), Error> {
    client.ask(CheckWrite { range: KeyRange::in_namespace(client.namespace, start, end) }).await
}

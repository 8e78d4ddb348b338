//! The calls that a worker's parts share: reading the start of a range, and writing until the
//! outcome is certain.

use futures::{FutureExt as _, TryStreamExt as _};
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_types::{Error, Row, Version};
use tokio::time::sleep;

use crate::calls::RETRY_AFTER;

/// A read stops after about this many bytes, so that its rows fit in one write.
pub(super) const READ_BYTES_MAX: u32 = 256 * 1024;

/// Reads up to `limit` rows, in however many partitions they are. Also returns whether there may be
/// more.
pub(super) async fn first_rows(
    client: &Client,
    range: ScanOptions,
    limit: usize,
) -> Result<(Vec<Row>, bool), Error> {
    let mut pages =
        client.scan_pages(range.limit(limit as u64).page(u32::MAX, READ_BYTES_MAX).not_resumable());
    let mut rows = Vec::new();
    let mut size_bytes = 0;
    while let Some(page) = pages.try_next().await? {
        size_bytes += page.rows.iter().map(|row| row.key.len() + row.value.len()).sum::<usize>();
        rows.extend(page.rows);
        if rows.len() >= limit
            || (page.resume.is_some() && size_bytes >= READ_BYTES_MAX as usize / 2)
        {
            return Ok((rows, true));
        }
    }
    Ok((rows, false))
}

/// Repeats a write through outages. Its conditions must keep it from being applied twice. If a try
/// may have been applied, and so have made the conditions of the next one fail, the error is that
/// try's.
pub(super) async fn write(client: &Client, batch: WriteBatch) -> Result<Version, Error> {
    write_despite(client, batch, Error::is_transient).await
}

/// Like [`write()`], for the errors that `may_pass` selects.
pub(super) async fn write_despite(
    client: &Client,
    batch: WriteBatch,
    mut may_pass: impl FnMut(&Error) -> bool,
) -> Result<Version, Error> {
    let mut doubt = None;
    let mut tries = 0u64;
    loop {
        let error = match client.write(batch.clone()).boxed().await {
            Ok(reply) => return Ok(reply.version),
            Err(error) if may_pass(&error) => error,
            Err(error) => return Err(doubt.unwrap_or(error)),
        };
        tries += 1;
        if tries.is_power_of_two() {
            tracing::warn!(%error, tries, "a worker of a queue cannot write, and tries again");
        }
        doubt = doubt.or(error.may_have_applied().then_some(error));
        sleep(RETRY_AFTER).await;
    }
}

//! The calls that a worker's parts share: reading the start of a range, and writing until the outcome is certain.

use std::time::Duration;

use futures::{FutureExt as _, TryStreamExt as _};
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind, Row, Version};
use tokio::time::sleep;

use crate::calls::RETRY_AFTER;

/// A read stops after about this many bytes, so that its rows fit in one write.
pub(super) const READ_BYTES_MAX: u32 = 256 * 1024;
const FULL_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Reads up to `limit` rows, in however many partitions they are. Also returns whether there may be more.
pub(super) async fn first_rows(client: &Client, range: ScanOptions, limit: usize) -> Result<(Vec<Row>, bool), Error> {
    let mut pages = client.scan_pages(range.limit(limit as u64).page(u32::MAX, READ_BYTES_MAX).not_resumable());
    let mut rows = Vec::new();
    let mut size_bytes = 0;
    while let Some(page) = pages.try_next().await? {
        size_bytes += page.rows.iter().map(|row| row.key.len() + row.value.len()).sum::<usize>();
        rows.extend(page.rows);
        if rows.len() >= limit || (page.resume.is_some() && size_bytes >= READ_BYTES_MAX as usize / 2) {
            return Ok((rows, true));
        }
    }
    Ok((rows, false))
}

/// The error of a write's last try.
pub(super) struct Refusal {
    pub(super) error: Error,
    /// Whether an earlier try may have been applied, and so have made the conditions fail.
    pub(super) may_have_applied: bool,
}

/// Repeats a write through outages. Its conditions must keep it from being applied twice.
pub(super) async fn write(client: &Client, batch: WriteBatch) -> Result<Version, Refusal> {
    let mut may_have_applied = false;
    loop {
        match client.write(batch.clone()).boxed().await {
            Ok(reply) => return Ok(reply.version),
            Err(error) if error.is_transient() => {
                tracing::debug!(%error, "a worker repeats a write");
                may_have_applied |= error.may_have_applied();
            }
            Err(error) => return Err(Refusal { error, may_have_applied }),
        }
        sleep(RETRY_AFTER).await;
    }
}

/// Like [`write`](fn@write), but also waits while the store is full.
pub(super) async fn write_when_room(client: &Client, batch: WriteBatch) -> Result<Version, Refusal> {
    loop {
        match write(client, batch.clone()).await {
            Err(Refusal { error, .. }) if error.kind() == ErrorKind::QuotaExceeded => {
                tracing::warn!(%error, "a worker cannot record the failure of a job, and tries again");
            }
            written => return written,
        }
        sleep(FULL_RETRY_AFTER).await;
    }
}

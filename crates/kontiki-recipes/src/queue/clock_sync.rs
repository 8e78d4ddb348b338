//! Keeps a worker's clock up to date while the queue has jobs.
//!
//! While versions stand still, the workers also store readings, so that a wait does not begin again
//! with each worker. A stored reading is an empty key with a TTL. TTLs keep running whatever the
//! wall clocks do, so the time that the key has left tells how long ago its version was reached.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_client::{ScanOptions, Ttl, WriteBatch};
use kontiki_types::{Error, Version, limits};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::clock::{self, thinned};
use super::context::Context;
use super::report::TICK;
use super::stored::appended;

const KEPT_FOR: Duration = Duration::from_millis(limits::TTL_MS_MAX);
/// The second reading comes early, so that even a short-lived worker notices a standstill.
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// Never ends. A failure only postpones the next reading.
pub(super) async fn run(context: &Context<'_>) -> Result<(), Error> {
    let mut stored = BTreeMap::new();
    let mut pause = FIRST_PAUSE;
    loop {
        if let Err(error) = sync(context, &mut stored).await {
            tracing::debug!(queue = context.reporter.queue, %error, "a worker reads no time");
        }
        sleep(std::mem::replace(&mut pause, TICK)).await;
    }
}

/// `stored` has the stored readings that the worker knows.
async fn sync(context: &Context<'_>, stored: &mut BTreeMap<Version, Instant>) -> Result<(), Error> {
    let Context { client, keys, clock, .. } = context;
    let (jobs, prefix) = (keys.below("jobs/"), keys.below("clock/"));
    let keys_below = |prefix| ScanOptions::prefix(prefix).keys_only().not_resumable();
    if client.scan(keys_below(jobs.clone()).limit(1)).fetch().await?.is_empty() {
        return Ok(());
    }

    let rows = client.scan(keys_below(prefix.clone())).fetch().await?;
    let now = (clock::read(client, &jobs).await?, Instant::now());
    clock.observe(now.0);

    stored.retain(|version, _| rows.iter().any(|row| row.version == *version));
    let mut has_learned = false;
    for row in &rows {
        // A restore or an import gives a key another version, which its TTL says nothing about.
        let written = appended(&row.key[prefix.len()..]).map(|(version, _)| version);
        if written == Some(row.version)
            && !stored.contains_key(&row.version)
            && let Some(Ttl::Remaining(left)) = client.ttl(row.key.clone()).await?
            && let Some(at) = Instant::now().checked_sub(KEPT_FOR.saturating_sub(left))
        {
            stored.insert(row.version, at);
            clock.merge((row.version, at));
            has_learned |= at < context.joined;
        }
    }
    // A reading from before the worker's own may shorten the waits that its shards have computed.
    if has_learned {
        context.wakes.iter().for_each(Notify::notify_one);
    }

    let needed = thinned(stored.iter().map(|(version, at)| (*version, *at)).chain([now]));
    let mut batch = rows
        .iter()
        .filter(|row| needed.iter().all(|(version, _)| *version != row.version))
        .fold(WriteBatch::new(), |batch, row| batch.delete(&row.key));
    if clock.stands_still() && stored.values().all(|at| at.elapsed() >= TICK / 2) {
        batch = batch.append_for(KEPT_FOR, prefix, "");
    }
    if !batch.is_empty() {
        client.write(batch).await?;
    }
    Ok(())
}

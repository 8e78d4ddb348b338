//! Preallocates the log's next segments ahead of the writer, in small pieces. Filling a whole
//! segment with zeros takes far longer than an fsync, and would delay the log's own syncs on the
//! same device.

use std::sync::Arc;

use kontiki_storage::log::Preallocation;
use kontiki_types::Fault;
use tokio::sync::mpsc;
use tokio::time::{Duration, Instant, timeout_at};

use crate::base::failures::Failures;
use crate::log::exec::{Exec, run_blocking};

/// The pause after preallocating one piece of a segment, as a multiple of the time that the piece
/// took. On a disk that writes 400 MB per second, a whole segment can then be ready in two seconds,
/// if the log needs it that soon.
const PAUSE_FACTOR: u32 = 8;
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The pause after deleting a surplus log segment. Deletion is slow on purpose: many segments can
/// become surplus at once, each deletion may make the disk discard 64 MiB, and a busy log can reuse
/// the remaining ones in the meantime.
const SURPLUS_PAUSE: Duration = Duration::from_secs(2);

/// Up to this many spare segments are kept while the log takes or returns one within the given
/// time. A log that many groups fill is trimmed at half of its size limit. It frees that many at
/// once, and would have to fill new ones with zeros.
const REUSED_SPARES_MAX: usize = 8;
const REUSED_WITHIN: Duration = Duration::from_secs(30);

/// The pause after a segment did not fit on the disk. Each attempt briefly takes all remaining
/// space, which the log and the engine may need at that moment.
const FULL_PAUSE: Duration = Duration::from_secs(10);

/// The task that prepares segments.
pub(crate) struct Preallocator {
    preallocation: Preallocation,
    /// Receives the writer's requests for preallocation.
    wanted: mpsc::Receiver<()>,
}

impl Preallocator {
    pub(crate) fn new(preallocation: Preallocation, wanted: mpsc::Receiver<()>) -> Self {
        Self { preallocation, wanted }
    }

    /// Prepares segments until the writer is dropped.
    pub(crate) async fn run(mut self, exec: Arc<dyn Exec>) {
        let failures = Failures::default();
        while self.wanted.recv().await.is_some() {
            let prepared = self.prepare(exec.as_ref()).await;
            if let Some(fault) = failures.first("preallocating", None, &prepared) {
                tracing::warn!(
                    %fault,
                    "no spare log segment could be prepared; the log continues without one, a \
                     little slower"
                );
            }
            if prepared.is_err() && !self.pause(FULL_PAUSE).await {
                return;
            }
        }
    }

    /// Pauses for the given time. Returns `false` as soon as the writer is dropped.
    async fn pause(&mut self, long: Duration) -> bool {
        let until = Instant::now() + long;
        // Requests that arrive during the pause are served after it.
        while let Ok(asked) = timeout_at(until, self.wanted.recv()).await {
            if asked.is_none() {
                return false;
            }
        }
        true
    }

    /// Prepares all segments that are currently needed, pausing between pieces.
    async fn prepare(&mut self, exec: &dyn Exec) -> Result<(), Fault> {
        let mut spares = 0;
        let mut used_at = Instant::now();
        while self.preallocation.wanted() {
            let preallocation = self.preallocation.clone();
            let since = Instant::now();
            let has_surplus = preallocation.has_surplus();

            if spares != preallocation.ready() {
                spares = preallocation.ready();
                used_at = since;
            }

            if has_surplus && spares <= REUSED_SPARES_MAX && since - used_at < REUSED_WITHIN {
                if !self.pause(SURPLUS_PAUSE).await {
                    return Ok(());
                }
                continue;
            }

            // If the executor or the writer is gone, the node is shutting down.
            let Some(prepared) = run_blocking(exec, move || preallocation.prepare()).await else {
                return Ok(());
            };
            prepared?;
            spares = self.preallocation.ready();

            let pause = if has_surplus {
                SURPLUS_PAUSE
            } else {
                (since.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)
            };
            if !self.pause(pause).await {
                return Ok(());
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kontiki_storage::disk::FileDisk;
    use kontiki_storage::log::{Log, LogOptions, Record};
    use kontiki_types::{PartitionId, StoreId};

    use super::*;
    use crate::testing::Threads;

    #[tokio::test(start_paused = true)]
    async fn spare_segments_wait_for_reuse_before_they_are_removed() {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = Arc::new(FileDisk::open(dir.path()).expect("a directory"));
        let options = LogOptions { segment_bytes: 4096, ..LogOptions::default() };
        let (mut log, _) = Log::open(disk, StoreId::default(), options).expect("opens");
        let group = PartitionId(2);
        let entry =
            |index| Record::Entry { group, index, head: Bytes::new(), body: vec![0; 3000].into() };
        let purge = Record::Purge { group, upto: 5, state: Bytes::from_static(b"p") };
        for record in (0..6).map(entry).chain([purge, entry(6)]) {
            log.write(&[record]).and_then(|()| log.sync()).expect("writes");
        }
        let spares = log.preallocation();
        let (_writer, wanted) = mpsc::channel(1);
        let freed = spares.ready();
        assert!(spares.has_surplus());
        let mut preallocator = Preallocator::new(spares.clone(), wanted);
        let mut preparing = std::pin::pin!(preallocator.prepare(&Threads));
        assert!(timeout_at(Instant::now() + REUSED_WITHIN / 2, preparing.as_mut()).await.is_err());
        assert_eq!(spares.ready(), freed);
        preparing.await.expect("removes them");
        assert!(!spares.has_surplus());
    }
}

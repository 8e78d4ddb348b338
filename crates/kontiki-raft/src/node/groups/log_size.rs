//! Applies the limits of [`LogRoom`](crate::node::log_room::LogRoom) to the log.

use std::time::Duration;

use kontiki_types::Fault;
use tokio::time::Instant;

use super::Groups;
use crate::base::options::LogRetention;
use crate::log::exec::try_blocking;
use crate::log::writer::Completion;

impl Groups {
    /// Records the free space of the log's disk, of which `reserve_bytes` should stay free. The log
    /// shrinks if the rest is small.
    pub fn note_free_space(&self, free_bytes: u64, reserve_bytes: u64) {
        let log_bytes = self.reader.size_bytes();
        self.log_room.lock().note_disk(free_bytes, reserve_bytes, log_bytes);
    }

    /// Returns the time until the log's size must be checked again.
    pub(crate) fn trim_interval(&self) -> Duration {
        Duration::from_millis(
            self.config.retention.every_ms.min(self.log_room.lock().interval_ms_max()),
        )
    }

    /// Fits the segments to the room on the disk, and returns the retention that fits it.
    pub(crate) async fn fit_log(&self) -> LogRetention {
        let fitted = self.fit_segments().await;
        if let Some(fault) = self.failures.first("fitting segments", None, &fitted) {
            tracing::warn!(%fault, "the raft log could not give back disk space");
        }
        let retention = &self.config.retention;
        LogRetention {
            node_bytes: retention.node_bytes.min(self.log_room.lock().log_bytes_max()),
            ..retention.clone()
        }
    }

    async fn fit_segments(&self) -> Result<(), Fault> {
        let preallocation = self.queue.preallocation.clone();
        let log_bytes = self.reader.size_bytes();
        if preallocation.take_met_quota() {
            tracing::warn!(
                log_bytes,
                "a disk quota is reached, so the raft log shrinks, and then grows back slowly"
            );
            self.log_room.lock().note_quota(log_bytes, Instant::now());
        }
        self.log_room.lock().relax_quota(Instant::now());

        let room = *self.log_room.lock();
        if preallocation.would_resize(room.segment_bytes_max()) {
            let resize = move || preallocation.limit_segments(room.segment_bytes_max());
            try_blocking(self.exec(), "removing spare log segments", resize).await?;
        }

        // An idle log has nothing to purge, and would keep its large segments.
        if log_bytes > room.log_bytes_max() {
            self.queue.push(Vec::new(), Completion::Ignore).await?;
        }
        Ok(())
    }
}

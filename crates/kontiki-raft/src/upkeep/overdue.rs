//! The upkeep of a single node, without the timers of the loops. A tool that opens its store for
//! half a second never reaches those timers, so the node asks the store's state what is overdue.
//!
//! **Invariant:** if nothing is overdue, nothing is written.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use kontiki_types::{Read, ReadLevel};

use super::{compaction, history, tombstones};
use crate::node::groups::Groups;
use crate::replica::group::Group;

/// A log is long if a recovery would read more than a segment's size divided by this number. A
/// shorter one costs a start less time than trimming would, and may let `recover` rebuild a damaged
/// table.
const LONG_LOG_FRACTION: u64 = 8;
/// How long a replica may take to elect itself and apply its log.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(2);

impl Groups {
    /// Returns whether this node has the only replica of each of its partitions.
    pub fn is_alone(&self) -> bool {
        let all = self.all();
        !all.is_empty() && all.iter().all(Group::is_sole_replica)
    }

    /// Returns whether the log is long enough to slow a start down.
    pub fn has_long_log(&self) -> bool {
        self.log_reader().recovery_bytes() > self.config.log.segment_bytes / LONG_LOG_FRACTION
    }

    /// Trims a long log, and removes the versions and tombstones that are overdue. The node must be
    /// [alone](Groups::is_alone). The caller limits the time, and what is left stays overdue.
    pub fn run_overdue_upkeep(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.has_long_log() {
                self.await_replay().await;
                if let Err(error) = compaction::trim_all(self).await {
                    tracing::warn!(
                        %error,
                        "the log was not trimmed, so the next start reads all of it"
                    );
                }
            }

            history::run_if_overdue(self).await;
            if let Err(fault) = tombstones::sweep_next(self).await {
                tracing::warn!(%fault, "deleted keys were not removed from disk");
            }
        })
    }

    /// Waits until the replicas have applied their logs. One that fails to do so keeps the entries
    /// that it has not applied.
    async fn await_replay(&self) {
        let all = self.all();
        join_all(
            all.iter()
                .map(|group| group.read(&ReadLevel::Linearizable, &Read::Clock, REPLAY_TIMEOUT)),
        )
        .await;
    }
}

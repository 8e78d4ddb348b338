//! Holds back the reads of a burst before their attempts begin. An attempt has timers and a large
//! future, and a slow one looks for another leader. A read that waits here has none of that.
//!
//! Only a read that finds the client crowded waits. Once the first reads of a burst have ended,
//! later callers therefore overtake the rest, which keeps its own places.

use std::sync::Arc;

use futures::future::BoxFuture;
use kontiki_types::limits::STREAM_CALLS_MAX;
use kontiki_types::{CallError, PartitionId, PartitionMap, Read, ReadLevel};

use super::{Call, Failure, Location, Router, Served, Target};

/// The number of a partition's waiting reads that run at a time. They fill the stream to a node.
pub(super) const READS_AT_ONCE: usize = STREAM_CALLS_MAX;
/// The client is crowded for a thread that has started more unfinished calls than this.
const CROWDED_ABOVE: usize = 2 * STREAM_CALLS_MAX;

impl Target {
    /// Returns whether the client is crowded. Each call holds a reference to its thread's view,
    /// so the calls need no counter, which all threads would have to write.
    pub(super) fn is_crowded(&self) -> bool {
        Arc::strong_count(&self.view) > CROWDED_ABOVE
    }
}

impl Router {
    /// Waits for a place, and keeps it for all attempts of the read.
    pub(super) fn read_in_burst<'a>(
        &'a self,
        partition: PartitionId,
        level: &'a ReadLevel,
        call: &'a mut Call,
        locate: &'a (dyn Fn(&PartitionMap) -> Location<Read> + Sync),
    ) -> BoxFuture<'a, Result<Served, Failure>> {
        Box::pin(async move {
            let Some(_place) = self.burst.take(partition, call.deadline).await else {
                let reason =
                    format!("the client's earlier reads of {partition} have not ended yet");
                call.note_error(CallError::unavailable(reason));
                return Err(call.expired().into());
            };
            // Boxed, so that the read takes its memory only from now on.
            Box::pin(self.read(level, call, locate)).await
        })
    }
}

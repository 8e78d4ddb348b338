//! Serves watches from the replicas of this node (`docs/internals/design/watch.md`).
//!
//! ```text
//!   apply ──> event buffer ──> dispatcher: one task for each watched replica. Wakes the
//!                               │          subscriptions that have rows or report progress, and all twice a second
//!   history ───────────────> watcher: one watch. When polled, reads the events after its position; queues nothing
//! ```

mod dispatcher;
mod watcher;

pub(crate) use watcher::{HistoryQueue, watch};

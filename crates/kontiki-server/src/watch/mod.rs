//! Serves watches from the replicas of this node (`docs/design/watch.md`).
//!
//! ```text
//!   apply ──> tail ──> pump: one task for each watched replica; wakes the taps that have rows, and all twice a second
//!                       │
//!   history ────────> watcher: one watch. Reads what lies above its frontier when its caller asks, and queues nothing
//! ```

mod pump;
mod watcher;

pub(crate) use watcher::{Turns, watch};

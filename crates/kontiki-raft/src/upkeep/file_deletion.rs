//! Throttled file deletion. The engine frees the space of compacted tables in small pieces, so that
//! the log can use the disk in between. The same call fetches the engine's statistics.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::base::dormancy::Dormancy;
use crate::log::exec::run_blocking;
use crate::node::groups::Groups;

/// How often the engine is polled for space to free.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// The pause between freeing two pieces of obsolete files. It does not depend on how long a piece
/// took, because the disk keeps discarding the freed blocks after the call has returned.
const PIECE_EVERY: Duration = Duration::from_millis(100);
/// The pause after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Polls the engine until the node stops.
pub(crate) async fn run(groups: Weak<Groups>, dormancy: Dormancy) {
    let mut wait = ASK_EVERY;
    loop {
        dormancy.pause(wait).await;
        let Some(groups) = groups.upgrade() else { return };
        let engine = Arc::clone(groups.engine());
        // If the executor is gone, the node is shutting down.
        let Some((freed, stats)) =
            run_blocking(groups.exec(), move || (engine.free_obsolete(), engine.stats())).await
        else {
            return;
        };
        groups.note_engine_stats(stats);
        if let Some(fault) = groups.failures().first("freeing tables", None, &freed) {
            tracing::warn!(
                %fault,
                "the space of compacted tables could not be freed; it is tried again every minute"
            );
        }
        if matches!(freed, Ok(true)) {
            dormancy.wake();
        }
        wait = match freed {
            Ok(true) => PIECE_EVERY,
            Ok(false) => ASK_EVERY,
            Err(_) => RETRY_AFTER,
        };
    }
}

//! Throttled file deletion: lets the engine free the space of compacted tables piece by piece, so that the log has the
//! disk between the pieces. The same call fetches the engine's figures.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::log::exec::run_blocking;
use crate::node::groups::Groups;

/// How often the engine is asked whether there is something to do.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// Pause between two pieces. Not by the duration of a piece: a disk that is told of free blocks goes on with them
/// afterwards.
const PIECE_EVERY: Duration = Duration::from_millis(100);
/// After it has failed.
const AGAIN_AFTER: Duration = Duration::from_secs(60);

/// Asks until the node stops.
pub(crate) async fn run(groups: Weak<Groups>, stopping: CancellationToken) {
    let mut wait = ASK_EVERY;
    loop {
        tokio::select! {
            () = sleep(wait) => {}
            () = stopping.cancelled() => return,
        }
        let Some(groups) = groups.upgrade() else { return };
        let engine = Arc::clone(groups.engine());
        // Without an executor the node is stopping.
        let Some((freed, stats)) = run_blocking(groups.exec(), move || (engine.free_obsolete(), engine.stats())).await else {
            return;
        };
        groups.note_engine_stats(stats);
        wait = match freed {
            Ok(true) => PIECE_EVERY,
            Ok(false) => ASK_EVERY,
            Err(fault) => {
                tracing::warn!(%fault, "the space of compacted tables could not be freed; the next attempt is in a minute");
                AGAIN_AFTER
            }
        };
    }
}

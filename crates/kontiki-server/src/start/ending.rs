//! Tracks the nodes of this process that are shutting down in the background, because they were
//! dropped or the caller of `stop` did not wait. They hold their directory and ports a moment
//! longer, and a node that is started in their place waits for them.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

/// One token per node that is shutting down, cancelled when it has finished. Finished ones are
/// pruned, so the list stays small.
static LEAVING: Mutex<Vec<CancellationToken>> = Mutex::new(Vec::new());

/// How long a start waits for other nodes to shut down, which is much longer than a shutdown takes.
/// After this time, a stuck node shows up as an error about the directory or port that it still
/// holds.
const LEFT_WITHIN: Duration = Duration::from_secs(10);

/// Registers a node that has begun shutting down. It counts as finished when the guard is dropped,
/// even if that happens because its runtime has shut down.
pub(crate) fn begin() -> DropGuard {
    let ended = CancellationToken::new();
    register(ended.clone());
    ended.drop_guard()
}

fn register(ended: CancellationToken) {
    let mut leaving = LEAVING.lock();
    leaving.retain(|other| !other.is_cancelled());
    leaving.push(ended);
}

/// A start on the node's own threads. If it fails or is cancelled, the node counts as shutting down
/// until those threads have ended.
pub(crate) struct UnfinishedStart(Option<CancellationToken>);

impl UnfinishedStart {
    pub(crate) fn new(threads_ended: CancellationToken) -> Self {
        Self(Some(threads_ended))
    }

    pub(crate) fn finish(mut self) {
        self.0 = None;
    }
}

impl Drop for UnfinishedStart {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(register);
    }
}

/// Waits for the nodes that are currently shutting down.
pub(crate) async fn wait() {
    let leaving = LEAVING.lock().clone();
    let all = async {
        for ended in leaving {
            ended.cancelled().await;
        }
    };
    if timeout(LEFT_WITHIN, all).await.is_err() {
        tracing::warn!(
            "a node that was dropped in this process has not ended within {LEFT_WITHIN:?}"
        );
    }
}

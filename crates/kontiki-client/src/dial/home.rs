//! The runtime that runs tasks on behalf of all callers, such as a connection or the reader of a
//! shared stream.
//!
//! **Invariant:** such a task does not run on the runtime of whichever caller needed it first. That
//! runtime may be idle or blocked afterwards, and every other caller would wait for it.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio_util::task::AbortOnDropHandle;

/// A tokio runtime whose shutdown can be detected.
pub(crate) struct Home {
    pub(crate) runtime: Handle,
    /// An idle task, which ends only when the runtime shuts down.
    sentinel: AbortOnDropHandle<()>,
}

impl Home {
    /// Returns the current runtime. Panics if there is none.
    pub(crate) fn here() -> Self {
        Self {
            runtime: Handle::current(),
            sentinel: AbortOnDropHandle::new(tokio::spawn(std::future::pending())),
        }
    }

    /// Returns the current runtime if it has worker threads. Any other runtime runs its tasks only
    /// during a `block_on`.
    pub(crate) fn if_threaded() -> Option<Self> {
        let is_threaded =
            Handle::try_current().ok()?.runtime_flavor() == RuntimeFlavor::MultiThread;
        is_threaded.then(Self::here)
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.sentinel.is_finished()
    }
}

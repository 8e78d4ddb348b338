//! The node's data directory, and the threads for work that may block on it.

use std::sync::{Arc, Weak};

use kontiki_raft::Exec;
use kontiki_types::Fault;

use crate::base::blocking::blocking;
use crate::base::env::DataDir;

/// The node's disk. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Disk {
    /// The directory is unlocked when the node stops, even if a client still holds the node's
    /// state.
    dir: Weak<dyn DataDir>,
    exec: Arc<dyn Exec>,
}

impl Disk {
    pub(crate) fn new(dir: &Arc<dyn DataDir>, exec: Arc<dyn Exec>) -> Self {
        Self { dir: Arc::downgrade(dir), exec }
    }

    /// The data directory, until the node has stopped.
    pub(crate) fn dir(&self) -> Option<Arc<dyn DataDir>> {
        self.dir.upgrade()
    }

    /// Runs blocking work, such as reading the engine, off the runtime's threads.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Fault> {
        blocking(self.exec.as_ref(), work).await
    }
}

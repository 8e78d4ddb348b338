//! Runs work that blocks, such as disk reads, off the threads of the async runtime.

use kontiki_raft::{Exec, run_blocking};
use kontiki_types::Fault;

use crate::base::env::Env;

/// Runs `work` on a thread that may block. Returns a fault if the executor has stopped.
pub(crate) async fn blocking<T: Send + 'static>(
    exec: &dyn Exec,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Fault> {
    let stopped =
        || Fault::io("running a blocking task", std::io::Error::other("the executor has stopped"));
    run_blocking(exec, work).await.ok_or_else(stopped)
}

impl Env {
    /// Like [`blocking`], on this environment's executor.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Fault> {
        blocking(self.exec.as_ref(), work).await
    }
}

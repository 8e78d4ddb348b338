//! Where work that blocks runs. Production: an OS thread for the log writer, the runtime's blocking pool for the rest.
//! A simulation runs both as tasks, inline, with a latency drawn from its seed.

use std::io;

use futures::future::BoxFuture;
use kontiki_types::{Fault, PartitionId};

use crate::log::queue::LogWriter;

/// The seam for threads.
pub trait Exec: Send + Sync + 'static {
    /// Starts the node's one log writer: production calls [`LogWriter::run`] on a thread of its own.
    fn spawn_log_writer(&self, writer: LogWriter) -> io::Result<()>;

    /// Runs work that blocks on the disk. The future ends when the work has ended.
    fn blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()>;

    /// As [`Exec::blocking`], for a caller's read of the engine. The future is always polled.
    fn blocking_read(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        self.blocking(work)
    }

    /// As [`Exec::blocking`], for applying entries to the engine. The future is always polled.
    fn blocking_apply(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        self.blocking(work)
    }

    /// What a replica waits for before it applies a chunk of entries. A simulation has one thread, and so needs this to
    /// let one replica fall behind the others.
    fn before_apply(&self, _partition: PartitionId) -> Option<BoxFuture<'static, ()>> {
        None
    }
}

/// Runs `work` on `exec` and returns its result; `None` if the executor has stopped, because the node stops.
pub async fn run_blocking<T: Send + 'static>(exec: &dyn Exec, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (done, result) = tokio::sync::oneshot::channel();
    exec.blocking(Box::new(move || {
        let _ = done.send(work());
    }))
    .await;
    result.await.ok()
}

/// Runs `work` that may fail on `exec`. A stopped executor is a fault, too, which names the `action`.
pub(crate) async fn try_blocking<T: Send + 'static>(
    exec: &dyn Exec,
    action: &str,
    work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
) -> Result<T, Fault> {
    run_blocking(exec, work).await.ok_or_else(|| executor_gone(action))?
}

/// Drops a value where blocking is allowed, without waiting: for values that delete files when they are dropped.
pub(crate) fn discard(exec: &dyn Exec, value: impl Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(exec.blocking(Box::new(move || drop(value))));
    }
}

/// The fault of an executor that has stopped.
pub(crate) fn executor_gone(action: &str) -> Fault {
    Fault::io(action, io::Error::other("the executor has stopped"))
}

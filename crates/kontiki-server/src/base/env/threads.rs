//! A node's own tokio runtime, which keeps the node responsive while its host computes or blocks.
//!
//! ```text
//!   owner thread:  builds the runtime ── waits until its last user has ended ── drops it
//!   users:         the start, the running node until it has closed its directory, and lease
//!                  renewals
//! ```
//!
//! **Invariant:** the shutdown of the host's runtime waits for a node that is ending. The process
//! usually exits next, and RocksDB may abort a process that exits while the engine is in use.

use std::cell::Cell;
use std::time::{Duration, Instant};

use kontiki_types::{Error, ErrorKind};
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::dispatcher::{self, DefaultGuard, Dispatch};
use tracing::subscriber::NoSubscriber;

/// The highest number of worker threads that can be requested.
const THREADS_MAX: usize = 1024;
/// How long the host's shutdown waits for the node. Only a node whose disk hangs takes that long.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// Where a node runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Threads {
    /// On as many own threads as the host's runtime has workers, until that runtime shuts down. A
    /// current-thread runtime is shared instead: its clock can be paused, and would then skip to
    /// each call's timeout while another thread works on the call.
    #[default]
    LikeHost,
    /// On this many own threads, whatever becomes of the host's runtime.
    Own(usize),
    /// On the host's runtime.
    Shared,
}

/// A handle to a node's own runtime. The handle does not keep the runtime alive.
#[derive(Clone)]
pub(crate) struct OwnRuntime {
    pub(crate) handle: Handle,
    /// The runtime shuts down once this tracker has no token left.
    pub(crate) users: TaskTracker,
    /// Cancelled when all threads of the runtime have ended.
    pub(crate) ended: CancellationToken,
}

impl Threads {
    /// Starts the runtime, and returns it with the token of its first user. Returns `None` if the
    /// node shares the host's runtime.
    pub(crate) async fn start(self) -> Result<Option<(OwnRuntime, TaskTrackerToken)>, Error> {
        let host = Handle::current();
        let count = match self {
            Self::Shared => return Ok(None),
            Self::LikeHost if host.runtime_flavor() == RuntimeFlavor::CurrentThread => {
                return Ok(None);
            }
            Self::LikeHost => host.metrics().num_workers(),
            Self::Own(count @ 1..=THREADS_MAX) => count,
            Self::Own(count) => {
                let message = format!(
                    "threads is {count}; give 1 to {THREADS_MAX}, or call `share_runtime` instead"
                );
                return Err(Error::new(ErrorKind::Config, message));
            }
        };

        let users = TaskTracker::new();
        let ended = CancellationToken::new();
        let host_gone = CancellationToken::new();
        let first = users.token();
        let (built, handle) = oneshot::channel();
        users.close();

        let owner = {
            let users = users.clone();
            let ended = ended.clone();
            let host_gone = host_gone.clone();
            let logs = Dispatch::default();
            move || {
                let _ended = ended.drop_guard();
                match build(count, logs) {
                    Ok(runtime) => {
                        let _ = built.send(Ok(runtime.handle().clone()));
                        runtime.block_on(host_gone.run_until_cancelled(users.wait()));
                    }
                    Err(error) => drop(built.send(Err(error))),
                }
            }
        };

        let refused = |error: std::io::Error| {
            let remedy =
                "raise the process's limits on threads and open files, or call `share_runtime`";
            Error::with_source(
                ErrorKind::Config,
                format!("{count} threads cannot be started: {error}; {remedy}"),
                error,
            )
        };
        std::thread::Builder::new()
            .name("kontiki-owner".to_owned())
            .spawn(owner)
            .map_err(refused)?;
        if self == Self::LikeHost {
            host.spawn(EndsWithHost { host_gone, ended: ended.clone() }.stay());
        }

        let handle = handle.await.map_err(std::io::Error::other).flatten().map_err(refused)?;
        Ok(Some((OwnRuntime { handle, users, ended }, first)))
    }
}

/// Builds a runtime whose threads log to `logs`. The calling thread must have no subscriber of its
/// own.
fn build(count: usize, logs: Dispatch) -> std::io::Result<Runtime> {
    thread_local! {
        static LOGS: Cell<Option<DefaultGuard>> = const { Cell::new(None) };
    }
    let mut builder = Builder::new_multi_thread();
    // Only a thread-local subscriber is passed on. The host may still set a global one, and while
    // any thread has a local one, `tracing` hides the current span from the code of all
    // subscribers. Dispatchers can be compared only by their debug text.
    let is_global = format!("{logs:?}") == format!("{:?}", Dispatch::default());
    if !is_global && !logs.is::<NoSubscriber>() {
        builder
            .on_thread_start(move || LOGS.set(Some(dispatcher::set_default(&logs))))
            .on_thread_stop(|| LOGS.set(None));
    }
    builder.worker_threads(count).thread_name("kontiki-node").enable_all().build()
}

/// When the host's runtime drops this value, it cancels `host_gone` and blocks until the node has
/// `ended`.
struct EndsWithHost {
    host_gone: CancellationToken,
    ended: CancellationToken,
}

impl EndsWithHost {
    async fn stay(self) {
        self.ended.cancelled().await;
    }
}

impl Drop for EndsWithHost {
    fn drop(&mut self) {
        self.host_gone.cancel();
        let since = Instant::now();
        while !self.ended.is_cancelled() && since.elapsed() < END_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Makes the shutdown of the caller's runtime wait until a node has `ended`. Outside a runtime, the
/// caller itself waits.
pub(crate) fn finish_before_exit(ended: CancellationToken) {
    let waiting = EndsWithHost { host_gone: CancellationToken::new(), ended };
    if let Ok(host) = Handle::try_current() {
        host.spawn(waiting.stay());
    }
}

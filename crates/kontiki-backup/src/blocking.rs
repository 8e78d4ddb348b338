//! Runs calls to disks and object stores on tokio's blocking pool, because any of them may hang.
#![allow(clippy::disallowed_methods, reason = "this crate's interface to threads")]

use std::mem::DropGuard;

use futures::future::BoxFuture;
use kontiki_types::{Error, ErrorKind};
use tokio::runtime::Handle;

use crate::error::internal;

/// Starts `work` at once. It runs to its end even if the returned future is dropped.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> BoxFuture<'static, Result<T, Error>> {
    let working = tokio::task::spawn_blocking(work);
    Box::pin(async move {
        match working.await {
            Ok(result) => result,
            Err(error) if error.is_cancelled() => {
                Err(Error::new(ErrorKind::Stopped, "the runtime is shutting down"))
            }
            Err(error) => Err(internal(format!("reading or writing a backup: {error}"))),
        }
    })
}

/// A value whose `Drop` may block.
pub(crate) type OffThread<T> = DropGuard<T, fn(T)>;

/// Wraps a value, so that it is dropped on the blocking pool.
pub(crate) fn off_thread<T: Send + 'static>(value: T) -> OffThread<T> {
    let release: fn(T) = |value| match Handle::try_current() {
        Ok(runtime) => drop(runtime.spawn_blocking(move || drop(value))),
        Err(_) => drop(value),
    };
    DropGuard::new(value, release)
}

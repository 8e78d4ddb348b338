//! The location that a backup is being written to, and that no second backup may use meanwhile.

pub(crate) mod claimed;
pub(crate) mod locked;

use std::sync::Arc;

use futures::future::BoxFuture;
use kontiki_types::Error;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::claimed::Claimed;
use self::locked::Locked;
use crate::blocking::{OffThread, blocking, off_thread};
use crate::format::manifest::Manifest;
use crate::report::Reporter;
use crate::store::Location;

/// The steps of a backup that depend on how its location is reserved. They block, and so does
/// dropping a destination, which removes an unfinished backup.
pub(crate) trait Destination: Send + Sync {
    /// Starts a new backup, discarding any unfinished one.
    fn begin(&self) -> Result<(), Error>;

    /// Checks that the location still belongs to this run.
    fn check(&self) -> Result<(), Error>;

    /// Writes the manifest, which completes the backup. `base` is the location of its base.
    fn commit(&self, manifest: &Manifest, base: Option<&Location>) -> Result<(), Error>;
}

struct GuardedDestination {
    destination: Box<dyn Destination>,
    /// Declared last, so that it is dropped after the destination.
    _until_released: DropGuard,
}

/// A reserved location. It is released once this value is dropped and all work on it has ended,
/// even if the backup was cancelled.
pub(crate) struct Target {
    pub dir: Location,
    held: Arc<OffThread<GuardedDestination>>,
    released: CancellationToken,
}

impl Target {
    /// Reserves a location. Only an unscheduled backup to a local directory uses a file lock.
    pub(crate) async fn claim(
        dir: Location,
        is_scheduled: bool,
        reporter: Reporter,
    ) -> Result<Self, Error> {
        let claiming = blocking(move || {
            let destination: Box<dyn Destination> = if !is_scheduled && dir.local().is_some() {
                Box::new(Locked::claim(&dir.path)?)
            } else if is_scheduled {
                Box::new(Claimed::claim(&dir)?)
            } else {
                Box::new(Claimed::claim_contested(&dir, &reporter)?)
            };
            let released = CancellationToken::new();
            let held = Arc::new(off_thread(GuardedDestination {
                destination,
                _until_released: released.clone().drop_guard(),
            }));
            Ok(Self { dir, held, released })
        });
        claiming.await
    }

    /// Starts `work` on the blocking pool. The location stays reserved until `work` ends.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Destination) -> Result<T, Error> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, Error>> {
        let held = Arc::clone(&self.held);
        blocking(move || work(held.destination.as_ref()))
    }

    /// Waits until all work on the location has ended, and another backup can use it.
    pub(crate) async fn release(self) {
        let Self { held, released, .. } = self;
        drop(held);
        released.cancelled().await;
    }
}

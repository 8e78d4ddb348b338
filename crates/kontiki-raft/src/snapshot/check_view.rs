//! The point-in-time view of the engine that a replica keeps during a replica check, which compares
//! a partition's replicas.

use std::sync::Arc;

use kontiki_storage::engine::View;
use parking_lot::Mutex;
use tokio::time::{Duration, sleep};

use crate::log::exec::{Exec, discard};

/// An engine snapshot (view) is released after this long even if its check has not ended, because a
/// view keeps overwritten data on disk.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// The engine snapshot (view) of the newest replica check, and the log index at which it was taken.
/// The state machine owns it, so it is released when the replica stops.
pub(crate) struct CheckView {
    kept: Mutex<Option<(u64, Arc<dyn View>)>>,
    exec: Arc<dyn Exec>,
}

impl CheckView {
    pub(crate) fn new(exec: Arc<dyn Exec>) -> Arc<Self> {
        Arc::new(Self { kept: Mutex::default(), exec })
    }

    /// Keeps an engine snapshot that was taken at log index `begun`, in place of the previous one.
    pub(crate) fn keep(self: &Arc<Self>, begun: u64, view: Arc<dyn View>) {
        self.release();
        *self.kept.lock() = Some((begun, view));
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            sleep(KEPT_FOR).await;
            if let Some(this) = this.upgrade() {
                this.release_if(|kept| kept == begun);
            }
        });
    }

    /// Returns the engine snapshot that was taken at log index `begun`, if it is still kept.
    pub(crate) fn get(&self, begun: u64) -> Option<Arc<dyn View>> {
        self.kept.lock().as_ref().filter(|(kept, _)| *kept == begun).map(|(_, view)| view.clone())
    }

    pub(crate) fn release(&self) {
        self.release_if(|_| true);
    }

    fn release_if(&self, is_meant: impl Fn(u64) -> bool) {
        let released = self.kept.lock().take_if(|(begun, _)| is_meant(*begun));
        // Drop the view on a blocking thread. Releasing it takes an engine lock, which may be held
        // for as long as the disk hangs.
        released.into_iter().for_each(|(_, view)| discard(self.exec.as_ref(), view));
    }
}

impl Drop for CheckView {
    fn drop(&mut self) {
        self.release();
    }
}

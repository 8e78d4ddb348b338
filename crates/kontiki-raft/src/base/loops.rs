//! Starts a node's background loops, and notices when one panics. Tokio catches the panic, so the
//! node would otherwise look healthy while a part of its work is left undone.
//!
//! **Invariant:** a loop is not restarted, because its panic may have left shared state half
//! changed.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

/// The background loops of one node. Each is named after its work, such as `log trimming`. Cheap to
/// clone.
#[derive(Clone, Default)]
pub struct Loops {
    stopped: Arc<Mutex<BTreeSet<&'static str>>>,
    stopped_vital: Arc<OnceLock<&'static str>>,
}

impl Loops {
    /// Starts a loop without which the node can still serve.
    pub fn spawn(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        tokio::spawn(self.watch(name, false, work.boxed()))
    }

    /// Starts a loop without which the node cannot serve.
    pub fn spawn_vital(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        tokio::spawn(self.watch(name, true, work.boxed()))
    }

    /// Like [`Loops::spawn`], but leaves it to the caller where the loop runs.
    pub fn watched(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        self.watch(name, false, work.boxed())
    }

    /// Returns the names of the loops that have panicked.
    pub fn stopped(&self) -> Vec<&'static str> {
        self.stopped.lock().iter().copied().collect()
    }

    /// Returns the name of a loop that has panicked, and without which the node cannot serve.
    pub fn stopped_vital(&self) -> Option<&'static str> {
        self.stopped_vital.get().copied()
    }

    fn watch(
        &self,
        name: &'static str,
        is_vital: bool,
        work: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let loops = self.clone();
        Box::pin(async move {
            let Err(panic) = AssertUnwindSafe(work).catch_unwind().await else { return };
            loops.stopped.lock().insert(name);
            if is_vital {
                loops.stopped_vital.get_or_init(|| name);
            }

            let message = panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or_else(|| panic.downcast_ref::<&str>().copied());
            tracing::error!(
                panic = message,
                "the background loop for {name} has panicked; restart the node, and report this bug"
            );
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_loop_that_panics_is_listed() {
        let loops = Loops::default();
        loops.spawn_vital("finished work", async {}).await.expect("ends");
        loops.spawn("side work", async { panic!("as the test wants") }).await.expect("is caught");
        assert_eq!((loops.stopped(), loops.stopped_vital()), (vec!["side work"], None));

        loops
            .spawn_vital("main work", async { panic!("as the test wants") })
            .await
            .expect("is caught");
        assert_eq!(
            (loops.stopped(), loops.stopped_vital()),
            (vec!["main work", "side work"], Some("main work"))
        );
    }
}

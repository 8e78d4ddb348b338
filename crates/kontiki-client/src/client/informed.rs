//! Keeps the map of a remote client current. Calls that reach the right leader do not learn of new members: without
//! this, a client that was connected while the cluster had one node would know no other when that one dies.

use std::sync::Weak;
use std::time::Duration;

use futures::StreamExt as _;
use kontiki_types::Level;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::Shared;
use crate::router::Call;
use crate::router::peers::Connect;

/// How long a client lives before it follows the map: most that end sooner make one call. Also how often it asks a cluster
/// that has no watches.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// How long one node is followed: one that is cut off from the others has no news.
const FOLLOWED_FOR: Duration = Duration::from_secs(60);
/// Between the end of one node's stream and the next.
const AGAIN_AFTER: Duration = Duration::from_millis(250);

/// The task that follows the map. It ends with its client.
#[derive(Default)]
struct Task(Option<JoinHandle<()>>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

async fn stay_informed(client: Weak<Shared>) {
    let mut pause = ASK_EVERY;
    loop {
        sleep(pause).await;
        let Some(shared) = client.upgrade() else { return };
        // A call that needs the map refreshes it itself, and gets the error.
        let _ = shared.router.refresh(&Call::new(ASK_EVERY), shared.router.map.view().generation).await;
        let node = shared.router.any_node().filter(|_| shared.router.map.view().map.level >= Level::LEASES);
        drop(shared);
        pause = ASK_EVERY;
        let Some(node) = node else { continue };
        let Ok(mut maps) = node.maps(ASK_EVERY).await else { continue };
        let following = async {
            while let (Some(Ok(map)), Some(shared)) = (maps.next().await, client.upgrade()) {
                shared.router.hear(map);
                pause = AGAIN_AFTER;
            }
        };
        let _ = timeout(FOLLOWED_FOR, following).await;
    }
}

/// Makes connections, and starts [`stay_informed`] in the runtime where they live: it ends with them, and starts again
/// with the next ones in another runtime.
pub(super) fn informing(client: Weak<Shared>, connect: Connect) -> Connect {
    let task = Mutex::new(Task::default());
    Box::new(move |addr| {
        let mut task = task.lock();
        if task.0.as_ref().is_none_or(JoinHandle::is_finished) {
            task.0 = Some(tokio::spawn(stay_informed(client.clone())));
        }
        connect(addr)
    })
}

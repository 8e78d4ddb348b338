//! A background task that keeps the partition map of a remote client up to date. Without this task,
//! a client whose calls all succeed would never learn of new members. If such a client had
//! connected to a one-node cluster, it would know no other node when the first one fails.

use std::sync::Weak;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::Shared;
use crate::endpoint::EndpointExt as _;
use crate::endpoint::request::FollowMap;
use crate::router::Call;
use crate::router::peers::Connect;

/// The delay before a new client subscribes to map changes. Most clients that exit sooner make only
/// one call and need no updates. This is also the polling interval while no subscription can be
/// opened.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// How long the client stays subscribed to one node before it chooses a node again. The time is
/// limited because a node that is isolated from the others would never send an update.
const FOLLOWED_FOR: Duration = Duration::from_secs(60);
/// The delay between the end of one subscription and the start of the next.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The task that keeps the map up to date. It is aborted when its client is dropped.
#[derive(Default)]
struct Task(Option<JoinHandle<()>>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

async fn keep_map_updated(client: Weak<Shared>) {
    let mut pause = ASK_EVERY;
    loop {
        sleep(pause).await;
        let Some(shared) = client.upgrade() else { return };
        // The error can be ignored: a call that needs the map refreshes it again and reports the
        // error.
        let _ =
            shared.router.refresh(&Call::new(ASK_EVERY), shared.router.map.view().generation).await;
        let node = shared.router.any_node();
        drop(shared);
        pause = ASK_EVERY;
        let Some(node) = node else { continue };
        let Ok(mut maps) = node.send(FollowMap, ASK_EVERY).await else { continue };
        let following = async {
            while let (Some(Ok(map)), Some(shared)) = (maps.next().await, client.upgrade()) {
                shared.router.install_received(map);
                pause = RETRY_AFTER;
            }
        };
        let _ = timeout(FOLLOWED_FOR, following).await;
    }
}

/// Wraps `connect` so that it also starts [`keep_map_updated`] in the runtime that owns the
/// connections. If that runtime shuts down, the next connection restarts the task in the runtime
/// where that connection is opened.
pub(super) fn with_map_updates(client: Weak<Shared>, connect: Connect) -> Connect {
    let task = Mutex::new(Task::default());
    Box::new(move |addr| {
        let mut task = task.lock();
        if task.0.as_ref().is_none_or(JoinHandle::is_finished) {
            task.0 = Some(tokio::spawn(keep_map_updated(client.clone())));
        }
        connect(addr)
    })
}

//! Detects immediately that another node's process has died, so that new leaders take over its
//! partitions without waiting for an election timeout.
//!
//! ```text
//!   a connection to n2 ends ── dial again ── refused: no process listens there ──► Groups::succeed(n2)
//!                                 └── accepted, or no answer: undecided ──► the election timeout decides
//! ```
//!
//! Every node keeps a connection to every other node, because it sends pings (`ping`) over it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kontiki_client::Dial;
use kontiki_types::NodeId;
use tokio::sync::mpsc::Receiver;
use tokio::time::{sleep, timeout};

use crate::state::{MapCopy, Network, Replicas};

/// The capacity of the queue of notifications about closed connections. Each peer has two
/// connections. Notifications that do not fit are either repeated later or unnecessary.
pub(crate) const DISCONNECTS_WAITING_MAX: usize = 1024;
/// How long to wait for "connection refused", beyond the round trip. A reachable machine refuses a
/// connection immediately.
const REFUSED_TIMEOUT: Duration = Duration::from_millis(100);
/// The number of connection attempts. The kernel closes a dead process's sockets one by one, so its
/// port may still be open when its first connections close. The pauses between attempts grow
/// exponentially and add up to about half a second.
const PROBES: u32 = 6;
const PAUSE: Duration = Duration::from_millis(10);

/// Probes a node whenever `ended` reports that a connection to it has closed. Runs until this node
/// stops.
pub(crate) async fn run(
    map_copy: Arc<MapCopy>,
    network: Arc<Network>,
    replicas: Arc<Replicas>,
    mut ended: Receiver<NodeId>,
) {
    let look = |node| {
        let dial = network.bare_dial.clone();
        let addr = map_copy.addr(node);
        let within = network.allow(REFUSED_TIMEOUT, 2);
        async move {
            let has_died = match addr {
                Some(addr) => has_died(dial.as_ref(), &addr, within).await,
                None => false,
            };
            (node, has_died)
        }
    };

    // The nodes being probed, and for each whether another of its connections has closed meanwhile.
    let mut looked_at = BTreeMap::new();
    let mut looks = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(node) = ended.recv() => match looked_at.entry(node) {
                Entry::Occupied(mut again) => _ = again.insert(true),
                Entry::Vacant(new) => {
                    new.insert(false);
                    looks.push(look(node));
                }
            },
            Some((node, has_died)) = looks.next() => {
                let again = looked_at.remove(&node) == Some(true);
                if has_died && let Some(groups) = replicas.groups() {
                    tracing::info!(
                        %node,
                        "the process of a peer has died: its connections have ended, and its \
                         address refuses new ones"
                    );
                    groups.succeed(node);
                } else if again {
                    looked_at.insert(node, false);
                    looks.push(look(node));
                }
            }
            else => return,
        }
    }
}

/// Returns whether the machine at `addr` is reachable but no process listens on the port.
async fn has_died(dial: &dyn Dial, addr: &str, within: Duration) -> bool {
    for look in 0..PROBES {
        sleep(PAUSE * (2_u32.pow(look) - 1)).await;
        let dialled = timeout(within, dial.dial(addr.to_owned())).await;
        if matches!(dialled, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused) {
            return true;
        }
    }
    false
}

//! Asks who runs at this node's address in the map, until the node is verified (`state::standing::verification`). A recent copy
//! of a data directory looks like a newer start of the original, so only the running original gives it away.

use std::time::Duration;

use kontiki_client::{Client, Endpoint as _, backoff};
use tokio::time::sleep;

use crate::state::this_node::ThisNode;
use crate::state::{Cause, Event, SNAPSHOT_RECIPES};

/// The timeout of a probe.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The bounds of the backoff between probes. The node's own name may resolve only some time after its start.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(2);

/// Runs until the node stops or is rejected. `clients` serve the node's callers, and forget their maps after a rejection.
pub(crate) async fn run(this: ThisNode, clients: [Client; 2]) {
    tokio::select! {
        () = this.standing.rejected() => clients.iter().for_each(Client::forget_map),
        () = verify(&this) => {}
        () = this.stopping.cancelled() => {}
    }
}

async fn verify(this: &ThisNode) {
    let mut maps = this.map.subscribe();
    let mut retries = 0_u32;
    loop {
        let map = maps.borrow_and_update().clone();
        let unverified = this.own.listed_addr(&map).filter(|_| !this.standing.is_verified(&map));
        if let Some(addr) = unverified {
            probe(this, addr).await;
        }

        tokio::select! {
            changed = maps.changed() => if changed.is_err() { return },
            () = sleep(backoff(RETRY_AFTER_MIN, RETRY_AFTER_MAX, retries)), if unverified.is_some() => {
                retries = retries.saturating_add(1);
            }
        }
    }
}

async fn probe(this: &ThisNode, addr: &str) {
    let status = async { this.network.member_at(addr)?.status(REQUEST_TIMEOUT).await }.await;
    let on_this_store = status.ok().filter(|status| status.node.store == Some(this.own.identity().store));

    let leads_here = on_this_store.as_ref().is_some_and(|status| status.node.incarnation.nonce == this.own.incarnation().nonce);
    // A copy that was rejected must not stop the original.
    if !leads_here && on_this_store.is_some_and(|status| status.fault.is_none()) {
        this.standing.exclude(Cause::Rejected, format!(
            "{} already runs at {addr}, so this data directory is a copy, or was replaced by one; stop this process, or start it \
             with an empty directory; {SNAPSHOT_RECIPES}",
            this.node
        ));
    }
    this.standing.note(Event::Probed { addr: addr.to_owned(), leads_here });
}

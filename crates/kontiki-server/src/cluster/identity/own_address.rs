//! Asks who runs at this node's address in the map, until the node is verified
//! (`state::standing::verification`). A recent copy of a data directory looks like a newer start of
//! the original, so only the running original gives it away.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_client::rpc::request::GetStatus;
use kontiki_client::toolkit::backoff;
use tokio::time::sleep;

use crate::state::{Cause, Event, MapCopy, Network, OwnIdentity, SNAPSHOT_RECIPES, Standing};

/// The timeout of a probe.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The bounds of the backoff between probes. The node's own name may resolve only some time after
/// its start.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(2);

/// Runs until the node stops or is rejected. `clients` serve the node's callers, and forget their
/// maps after a rejection.
pub(crate) async fn run(
    own: Arc<OwnIdentity>,
    standing: Arc<Standing>,
    map_copy: Arc<MapCopy>,
    network: Arc<Network>,
    clients: [Client; 2],
) {
    tokio::select! {
        () = standing.rejected() => clients.iter().for_each(|client| client.rpc().forget_map()),
        () = verify(&own, &standing, &map_copy, &network) => {}
        () = standing.stopping.cancelled() => {}
    }
}

async fn verify(own: &OwnIdentity, standing: &Standing, map_copy: &MapCopy, network: &Network) {
    let mut maps = map_copy.subscribe();
    let mut retries = 0_u32;
    loop {
        let map = maps.borrow_and_update().clone();
        let unverified = own.listed_addr(&map).filter(|_| !standing.is_verified(&map));
        if let Some(addr) = unverified {
            probe(own, standing, network, addr).await;
        }

        tokio::select! {
            changed = maps.changed() => if changed.is_err() { return },
            () = sleep(
                backoff(RETRY_AFTER_MIN, RETRY_AFTER_MAX, retries)
            ), if unverified.is_some() => {
                retries = retries.saturating_add(1);
            }
        }
    }
}

async fn probe(own: &OwnIdentity, standing: &Standing, network: &Network, addr: &str) {
    let status = network.ask(addr, GetStatus, REQUEST_TIMEOUT).await;
    let on_this_store =
        status.ok().filter(|status| status.node.store == Some(own.identity().store));

    let leads_here = on_this_store
        .as_ref()
        .is_some_and(|status| status.node.incarnation.nonce == own.incarnation().nonce);
    // A copy that was rejected must not stop the original.
    if !leads_here && on_this_store.is_some_and(|status| status.fault.is_none()) {
        standing.exclude(
            Cause::Rejected,
            format!(
                "{} already runs at {addr}, so this data directory is a copy, or was replaced by \
                 one; stop this process, or start it with an empty directory; {SNAPSHOT_RECIPES}",
                own.node()
            ),
        );
    }
    standing.note(Event::Probed { addr: addr.to_owned(), leads_here });
}

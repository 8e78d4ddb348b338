//! Announces this node's address. Other nodes use the address in the map, so a node that starts at
//! a different address must report it to some member, which forwards it to the leader of the system
//! partition.
//!
//! ```text
//!   the map has this node at another address ──> Join with the registered store ──> the map has the new address
//!                                                   └─ another member has it: this node is not ready, and says why
//! ```

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::rpc::request::GetMap;
use kontiki_client::rpc::{ClusterChange, EndpointExt as _, Join};
use kontiki_types::{CallError, NodeInfo, PartitionMap};
use tokio::time::sleep;

use crate::state::{Event, MapCopy, Network, OwnIdentity, Standing};

/// The interval at which the announcement is repeated until the map has the new address.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// How long one member may take to forward the announcement.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until the node stops.
pub(crate) async fn run(
    own: Arc<OwnIdentity>,
    standing: Arc<Standing>,
    map_copy: Arc<MapCopy>,
    network: Arc<Network>,
) {
    let mut map = map_copy.subscribe();
    loop {
        let known = map.borrow_and_update().clone();
        if is_elsewhere(&own, &standing, &known) {
            let told = announce(&own, &map_copy, &network, &known).await;
            standing.note(Event::Unannounced(told.err()));
        } else {
            standing.note(Event::Unannounced(None));
        }
        tokio::select! {
            changed = map.changed() => if changed.is_err() { return },
            () = sleep(POLL_EVERY), if is_elsewhere(&own, &standing, &known) => {}
        }
    }
}

/// Returns whether the map lists this node's data directory under an address other than the node's
/// current one.
fn is_elsewhere(own: &OwnIdentity, standing: &Standing, known: &PartitionMap) -> bool {
    let info = own.info();
    let entry = known.node(info.id);
    entry.is_some_and(|entry| {
        entry.store == info.store && entry.state.is_member() && entry.addr != info.addr
    }) && !standing.is_excluded()
}

/// Tries the other members in turn until one has forwarded the announcement. The error tells the
/// operator what to do.
async fn announce(
    own: &OwnIdentity,
    map_copy: &MapCopy,
    network: &Network,
    known: &PartitionMap,
) -> Result<(), String> {
    let NodeInfo { id, addr, zone, store, .. } = own.info();
    let Some(store) = store else { return Ok(()) };
    let cluster_name = own.identity().cluster_name.clone();
    let join = Join {
        addr: addr.clone(),
        store,
        zone,
        cluster_name,
        former: None,
        level: own.level.known(),
    };
    let mut last = None;
    for other in known.nodes.iter().filter(|other| other.id != id && other.state.is_member()) {
        let Ok(member) = network.member_at(&other.addr) else { continue };

        // An older copy of the directory has the same store id, and must not take the address from
        // the original. A member that has moved too gives no map, but needs the announcement to
        // find this node.
        if let Ok(map) = member.send(GetMap, ASK_TIMEOUT).await
            && map.node(id).is_some_and(|listed| own.is_older_copy_of(listed.incarnation))
        {
            map_copy.hear(&map);
            return Ok(());
        }

        match member.change_cluster_anywhere(ClusterChange::Join(join.clone()), ASK_TIMEOUT).await {
            Ok(_) => {
                tracing::info!(
                    node = %id,
                    %addr,
                    "the cluster has registered the new address of this node"
                );
                return Ok(());
            }
            Err(CallError::Reject(reject)) => {
                return Err(format!(
                    "the other members do not accept {addr} as the address of {id}: {reject}"
                ));
            }
            Err(error) => last = Some(error),
        }
    }

    // A node that is alone, as after a restore, records its address itself.
    let last = last.ok_or_else(|| format!("{id} has yet to record its new address, {addr}"))?;
    Err(format!(
        "the other members use the former address of {id}, and could not be notified that it is at \
         {addr} now: {last}; if they have moved too, start this node with `members` or `join` and \
         their present addresses"
    ))
}

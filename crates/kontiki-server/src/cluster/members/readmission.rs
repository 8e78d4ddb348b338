//! Lets a node that was decommissioned or removed return as a new node, once an operator has
//! readmitted its address. A node that has left of its own accord, and is started again with
//! `join`, needs no readmission.
//!
//! ```text
//!   operator        readmit ── the system partition records it, until a node joins at that address
//!   former member   sees in its map that it has left ── asks each second ── writes READMITTED ── restarts ── joins
//! ```
//!
//! **Invariant:** a node sets its data aside only if two independent conditions hold: its map lists
//! it as a former member, and the leader of the system partition, confirmed by a quorum, lists its
//! address as readmitted. The node's own record of its departure can stand in for the second.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_client::rpc::EndpointExt as _;
use kontiki_client::rpc::request::{GetStatus, ListReadmissions};
use kontiki_client::{ClientOptions, Dial};
use kontiki_storage::system;
use kontiki_storage::system::membership::set_readmitted;
use kontiki_types::access::Need;
use kontiki_types::{
    Bytes, CallError, ClusterId, Condition, NodeInfo, NodeState, Op, PartitionId, PartitionMap,
    Reject, address, key,
};
use tokio::time::sleep;

use crate::base::env::DataDir;
use crate::base::remote::remote;
use crate::cluster::system::system_write::node_is;
use crate::cluster::system::{audit, system_write};
use crate::directory::readmitted::Readmitted;
use crate::state::origin::Origin;
use crate::state::system_partition::SystemState;
use crate::state::this_node::ThisNode;
use crate::state::{Cause, Disk, MapCopy, Network, OwnIdentity, Standing};

/// The interval at which a former member asks whether it has been readmitted.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// The timeout of a request that asks whether an address has been readmitted.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Records the readmission of the former member at `addr`. This node must lead the system
/// partition.
pub(crate) async fn readmit(this: &ThisNode, origin: &Origin, addr: &str) -> Result<(), CallError> {
    let system = system_write::newest(this).await?;
    this.authorizer.authorize(origin, "Cluster/Readmit", Need::Admin)?;
    let held = this.system.read(&system).await?;
    check_not_displaced(&this.network, &held.map, addr).await?;
    let Some(former) =
        to_readmit(&held.map, addr)?.filter(|former| !held.readmitted.contains(&former.id))
    else {
        return Ok(());
    };
    // The second condition fails if a node has joined meanwhile, perhaps at this address.
    let conditions =
        vec![node_is(former), Condition::Absent { key: system::node_key(held.map.next_node()) }];
    let change = format!("readmit node {} at {}", former.id, key::display(former.addr.as_bytes()));
    let user = this.authorizer.caller_name(origin);
    audit::write(this, &system, (&user, &change), conditions, vec![set_readmitted(former.id, true)])
        .await
}

/// Fails if a former member runs at the address of a member. That happens when a machine has joined
/// without its volume, and the volume is mounted again.
async fn check_not_displaced(
    network: &Network,
    map: &PartitionMap,
    addr: &str,
) -> Result<(), CallError> {
    let Some(NodeInfo { id, addr, .. }) = map.node_at(addr).filter(|node| node.state.is_member())
    else {
        return Ok(());
    };
    let Ok(status) =
        network.member_at(addr)?.send(GetStatus, network.allow(REQUEST_TIMEOUT / 4, 3)).await
    else {
        return Ok(());
    };
    let Some(former) = map.node(status.node.id).filter(|node| !node.state.is_member()) else {
        return Ok(());
    };
    Err(Reject::invalid(format!(
        "the former member {} runs at {addr}, but {id} has replaced it there; run \
         `kontiki node remove {id}` and then `kontiki node readmit {addr}`, or start the machine \
         with the data directory of {id}",
        former.id
    ))
    .into())
}

/// Returns the former member at an address, or `None` if a new node has already taken its place.
fn to_readmit<'a>(map: &'a PartitionMap, addr: &str) -> Result<Option<&'a NodeInfo>, Reject> {
    let Some(node) = map.node_at(addr) else {
        return Err(Reject::invalid(format!(
            "no node has had the address `{}`; `kontiki node list` shows the addresses, and a node \
             at a new one needs no readmission",
            key::display(addr.as_bytes())
        )));
    };
    let id = node.id;
    let addr = &node.addr;
    let has_returned = || {
        map.nodes.iter().any(|other| !other.state.is_member() && address::same(&other.addr, addr))
    };
    match node.state {
        NodeState::Lost | NodeState::Gone => Ok(Some(node)),
        NodeState::Active if has_returned() => Ok(None),
        NodeState::Active => Err(Reject::invalid(format!(
            "{id} at {addr} is a member; only a node that was decommissioned or removed can be \
             readmitted"
        ))),
        NodeState::Leaving => Err(Reject::invalid(format!(
            "{id} at {addr} is still being decommissioned; wait for that with \
             `kontiki node decommission {id} --wait`"
        ))),
    }
}

/// Returns the readmitted addresses that no current member uses.
pub(crate) fn open(held: &SystemState) -> Vec<String> {
    let is_free = |former: &&NodeInfo| {
        held.map.node_at(&former.addr).is_some_and(|there| !there.state.is_member())
    };
    held.readmitted
        .iter()
        .filter_map(|id| held.map.node(*id))
        .filter(is_free)
        .map(|former| former.addr.clone())
        .collect()
}

/// Returns the operations that end the readmission of an address, if there is one.
pub(crate) fn ended(held: &SystemState, addr: &str) -> Vec<Op<Bytes>> {
    let there = held
        .readmitted
        .iter()
        .filter_map(|id| held.map.node(*id))
        .filter(|former| address::same(&former.addr, addr));
    there.map(|former| set_readmitted(former.id, false)).collect()
}

/// Asks the leader of the system partition whether an address has been readmitted. The leader is
/// sought among that partition's replicas in `map`.
pub(crate) async fn is_readmitted(
    dial: &Arc<dyn Dial>,
    cluster: Option<ClusterId>,
    map: &PartitionMap,
    addr: &str,
) -> Result<bool, CallError> {
    let mut asked = FuturesUnordered::new();
    for replica in map.get(PartitionId::SYSTEM).map_or(&[][..], |system| system.replicas.as_slice())
    {
        if let Some(holder) = map.node(replica.node).filter(|holder| holder.state.is_member()) {
            asked.push(
                remote(dial, &holder.addr, cluster, &ClientOptions::default())?
                    .send(ListReadmissions, REQUEST_TIMEOUT),
            );
        }
    }
    while let Some(answer) = asked.next().await {
        if let Ok(addrs) = answer {
            return Ok(addrs.iter().any(|readmitted| address::same(readmitted, addr)));
        }
    }
    Err(CallError::unavailable(
        "the leader of the system partition does not say which addresses are readmitted",
    ))
}

/// The loop in which a former member waits for its readmission.
pub(crate) struct Readmission {
    pub own: Arc<OwnIdentity>,
    pub standing: Arc<Standing>,
    pub map: Arc<MapCopy>,
    pub network: Arc<Network>,
    pub disk: Disk,
}

impl Readmission {
    /// Waits until this node is a former member and has been readmitted, and then asks for a
    /// restart. Ends when the node stops. `rejoins` means that the node needs no readmission once
    /// the departure of an earlier start is complete.
    pub(crate) async fn run(self, dir: Arc<dyn DataDir>, rejoins: bool) {
        self.standing.refused().await;
        while !self.standing.is_lost() {
            if let Err(why) = self.look(&dir, rejoins).await {
                tracing::debug!(why, "it is not known whether this node has been readmitted");
            }
            sleep(ASK_EVERY).await;
        }
    }

    async fn look(&self, dir: &Arc<dyn DataDir>, rejoins: bool) -> Result<(), String> {
        let map = self.map.current();
        let node = self.own.node();
        let identity = self.own.identity();
        let addr = self.own.info().addr;
        let is_former = map.node(node).is_some_and(|own| !own.state.is_member());
        // A Kontiki version that does not support the cluster's level could not join.
        if !is_former || map.level > self.own.level.known() {
            return Ok(());
        }

        let has_left = rejoins && map.node(node).is_some_and(|own| own.state == NodeState::Gone);
        let is_readmitted = if has_left {
            Ok(true)
        } else {
            is_readmitted(&self.network.dial, Some(identity.cluster), &map, &addr).await
        };
        if !is_readmitted.map_err(|error| error.to_string())? || self.standing.is_lost() {
            return Ok(());
        }

        let readmitted = Readmitted::of(identity, self.map.others(node));
        let event = if has_left { "has left" } else { "was readmitted" };
        let dir = dir.clone();
        match self
            .disk
            .blocking(move || readmitted.keep(dir.as_ref()))
            .await
            .map_err(|fault| fault.to_string())?
        {
            Ok(()) => self.standing.exclude(
                Cause::StartsAgain,
                format!(
                    "{node} {event}: start this node again, and it sets its data aside and joins \
                     as a new one"
                ),
            ),
            Err(error) => self.standing.exclude(
                Cause::NoMember,
                format!("{node} {event}, but cannot return yet: {error}"),
            ),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::NodeId;

    use super::*;

    #[test]
    fn only_the_address_of_a_former_member_is_readmitted() {
        let readmitted = |states: &[NodeState]| {
            let node = |(id, state): (u64, &NodeState)| NodeInfo {
                id: NodeId(id),
                addr: "db:1".to_owned(),
                state: *state,
                ..NodeInfo::default()
            };
            let map = PartitionMap::new(vec![], (1..).zip(states).map(node).collect());
            to_readmit(&map, "DB:1")
                .map(|former| former.map(|former| former.id.0))
                .map_err(|reject| reject.to_string())
        };
        assert_eq!(readmitted(&[NodeState::Gone, NodeState::Lost]), Ok(Some(2)));
        assert_eq!(
            readmitted(&[NodeState::Gone, NodeState::Active]),
            Ok(None),
            "a repeated request"
        );
        for (states, why) in [
            (&[][..], "no node has had the address `DB:1`"),
            (&[NodeState::Active][..], "n1 at db:1 is a member"),
            (
                &[NodeState::Gone, NodeState::Leaving][..],
                "n2 at db:1 is still being decommissioned",
            ),
        ] {
            assert!(
                readmitted(states).is_err_and(|refusal| refusal.contains(why)),
                "{:?}",
                readmitted(states)
            );
        }
    }
}

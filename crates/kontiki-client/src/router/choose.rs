//! Chooses the node for the next attempt, and whether to reach it directly or through another node.

use std::collections::BTreeSet;
use std::sync::Arc;

use kontiki_types::{Descriptor, NodeId, PartitionMap};

use super::{Aim, Call, Router};
use crate::endpoint::Endpoint;

/// A node, the endpoint through which it is reached, and whether another node relays that
/// endpoint's calls.
type Way = (NodeId, Arc<dyn Endpoint>, bool);

impl Router {
    /// Chooses the node and endpoint for the next attempt. The first attempt goes to the node most
    /// likely to serve the call. After a failure the other nodes are tried, and the node that just
    /// failed comes last.
    pub(super) fn choose(
        &self,
        map: &PartitionMap,
        descriptor: &Descriptor,
        aim: Aim,
        call: &Call,
    ) -> Option<Way> {
        let replicas = &descriptor.replicas;
        let leader = self.map.leader(descriptor.id);
        let local = self.peers.local().filter(|local| descriptor.replica_on(*local).is_some());
        let first = match aim {
            Aim::Leader | Aim::LeaderFirst => leader,
            Aim::Near => local.or(leader),
            Aim::Any => local,
        };
        // Fast path: nearly every call goes to its first choice, which is responsive.
        if let Some(node) = first.filter(|_| call.history.rotation == 0)
            && let Some(direct) = self.peers.open_node(map, node)
        {
            return Some((node, direct, false));
        }

        let mut nodes: Vec<NodeId> = Vec::with_capacity(replicas.len() + 1);
        let aim = match aim {
            Aim::LeaderFirst => Aim::Leader,
            Aim::Near if call.history.rotation > 0 || local.is_none() => Aim::Leader,
            Aim::Any if call.history.rotation >= replicas.len() => Aim::Leader,
            Aim::Any
                if call.history.rotation == 0
                    && local.is_none()
                    && self.searches.prefers_leader() =>
            {
                Aim::Leader
            }
            aim => aim,
        };

        match aim {
            Aim::Leader | Aim::LeaderFirst | Aim::Near => {
                nodes.extend(local.filter(|_| aim == Aim::Near));
                nodes.extend(leader);
                nodes.extend(descriptor.voters().map(|replica| replica.node));
            }
            Aim::Any => {
                nodes.extend(local);
                let mut others: Vec<_> = replicas.iter().map(|replica| replica.node).collect();
                let first = if others.len() > 1 { self.pace.pick(others.len()) } else { 0 };
                others.rotate_left(first);
                nodes.extend(others);
            }
        }

        let mut seen = BTreeSet::new();
        nodes.retain(|node| seen.insert(*node));
        if aim == Aim::Leader && leader.is_none() && !nodes.is_empty() {
            let rotation = call.history.rotation % nodes.len();
            nodes.rotate_left(rotation);
        }

        // Move the node that has just failed to the end. The sort is stable, so the others keep
        // their order.
        nodes.sort_by_key(|node| {
            call.history.rotation > 0
                && call.history.last_target.is_some_and(|(_, last)| last == *node)
        });
        self.way(
            map,
            descriptor,
            &nodes,
            leader.filter(|_| aim == Aim::Leader),
            call.history.failures as usize,
        )
    }

    /// Returns the first of `nodes` that is likely to respond. If `leader` does not respond at its
    /// own address, it is called through another node as a proxy, because no other replica can
    /// serve the request. The other nodes are called through a proxy only if none of them responds
    /// directly.
    fn way(
        &self,
        map: &PartitionMap,
        of: &Descriptor,
        nodes: &[NodeId],
        leader: Option<NodeId>,
        rotation: usize,
    ) -> Option<Way> {
        let detour = |node| Some((node, self.peers.detour(map, node, rotation)?, true));
        let mut silent = Vec::new();
        let mut found = None;
        for node in nodes {
            let Some(direct) = self.peers.node(map, *node) else { continue };
            if self.peers.is_open(direct.as_ref()) {
                found = Some((*node, direct, false));
                break;
            }

            silent.push((*node, direct.clone()));
            if leader == Some(*node) {
                found = detour(*node);
                if found.is_some() {
                    break;
                }
                if direct.is_reachable() {
                    return Some((*node, direct, false));
                }
            }
        }

        let Some(found) = found.or_else(|| nodes.iter().find_map(|node| detour(*node))) else {
            let worth_a_try = silent.iter().find(|(_, direct)| direct.is_reachable());
            return worth_a_try
                .or(silent.first())
                .map(|(node, direct)| (*node, direct.clone(), false));
        };

        for (node, direct) in &silent {
            self.peers.check(*node, direct, of.route());
        }
        Some(found)
    }
}

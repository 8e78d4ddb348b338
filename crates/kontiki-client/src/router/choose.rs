//! Chooses the node for the next attempt, and whether to reach it directly or through another node.

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::command::Route;
use kontiki_types::problem::NodeProblems;
use kontiki_types::report::CallReport;
use kontiki_types::{CallError, Descriptor, NodeId, PartitionMap};
use tokio::time::Instant;

use super::{Aim, Call, Router, limited};
use crate::endpoint::request::{NodeRequest, NodeResponse};
use crate::endpoint::status::NodeStatus;
use crate::endpoint::{Answer, Endpoint};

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
        if let Some(node) = first.filter(|_| call.turn == 0)
            && let Some(direct) =
                self.peers.node(map, node).filter(|direct| self.peers.is_open(direct.as_ref()))
        {
            return Some((node, direct, false));
        }

        let mut nodes: Vec<NodeId> = Vec::with_capacity(replicas.len() + 1);
        let aim = match aim {
            Aim::LeaderFirst => Aim::Leader,
            Aim::Near if call.turn > 0 || local.is_none() => Aim::Leader,
            Aim::Any if call.turn >= replicas.len() => Aim::Leader,
            Aim::Any if call.turn == 0 && local.is_none() && self.searches.prefers_leader() => {
                Aim::Leader
            }
            aim => aim,
        };

        match aim {
            Aim::Leader | Aim::LeaderFirst | Aim::Near => {
                nodes.extend(local.filter(|_| aim == Aim::Near));
                nodes.extend(leader);
                nodes.extend(
                    replicas.iter().filter(|replica| replica.votes()).map(|replica| replica.node),
                );
            }
            Aim::Any => {
                nodes.extend(local);
                let mut others: Vec<_> = replicas.iter().map(|replica| replica.node).collect();
                let first = if others.len() > 1 { self.pace.pick(others.len()) } else { 0 };
                others.rotate_left(first);
                nodes.extend(others);
            }
        }

        dedup(&mut nodes);
        if aim == Aim::Leader && leader.is_none() && !nodes.is_empty() {
            let turn = call.turn % nodes.len();
            nodes.rotate_left(turn);
        }

        // Move the node that has just failed to the end. The sort is stable, so the others keep
        // their order.
        nodes.sort_by_key(|node| {
            call.turn > 0 && call.last_target.is_some_and(|(_, last)| last == *node)
        });
        self.way(
            map,
            descriptor,
            &nodes,
            leader.filter(|_| aim == Aim::Leader),
            call.failures as usize,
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
        turn: usize,
    ) -> Option<Way> {
        let detour = |node| Some((node, self.peers.detour(map, node, turn)?, true));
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
            self.peers.check(*node, direct, Route { partition: of.id, epoch: of.epoch });
        }
        Some(found)
    }

    /// The status of one node.
    pub(crate) async fn status(
        &self,
        map: &PartitionMap,
        node: NodeId,
        call: Call,
    ) -> Result<NodeStatus, CallError> {
        self.ask_node(
            map,
            node,
            &call,
            |endpoint, time| endpoint.status(time),
            |status| status.node.id,
        )
        .await
    }

    /// The slow calls of one node.
    pub(crate) async fn slow_calls(
        &self,
        map: &PartitionMap,
        node: NodeId,
        call: Call,
    ) -> Result<Vec<CallReport>, CallError> {
        let (answerer, calls) = self
            .ask_node(map, node, &call, |to, time| to.recent_slow_calls(time), |(id, _)| *id)
            .await?;
        if answerer == node {
            Ok(calls)
        } else {
            Err(CallError::unavailable(format!("{answerer} answers in place of {node}")))
        }
    }

    /// The problems that one node has found itself.
    pub(crate) async fn problems(
        &self,
        map: &PartitionMap,
        node: NodeId,
        call: Call,
    ) -> Result<NodeProblems, CallError> {
        let send = |to: &dyn Endpoint, time| -> Answer<NodeProblems> {
            let asked = to.handle(NodeRequest::Problems, time);
            Box::pin(async move {
                match asked.await? {
                    NodeResponse::Problems(problems) => Ok(problems),
                    other => Err(other.unexpected()),
                }
            })
        };
        self.ask_node(map, node, &call, send, |answer| answer.node).await
    }

    /// Sends a request to one specific node, without retries. `answerer` extracts the id of the
    /// responding node from a response.
    pub(super) async fn ask_node<T>(
        &self,
        map: &PartitionMap,
        node: NodeId,
        call: &Call,
        send: impl Fn(&dyn Endpoint, Duration) -> Answer<T>,
        answerer: impl Fn(&T) -> NodeId,
    ) -> Result<T, CallError> {
        let Some(direct) = self.peers.node(map, node) else {
            return Err(CallError::unavailable(format!("the map has no address for {node}")));
        };

        let deadline = Instant::now() + self.attempt_time(call)?;
        let ask = |endpoint: &Arc<dyn Endpoint>| {
            let endpoint = endpoint.clone();
            let left = deadline.saturating_duration_since(Instant::now());
            let answer =
                call.through(endpoint.clone()).map(|endpoint| send(endpoint.as_ref(), left));
            async move { limited(call, endpoint.as_ref(), left, answer?, false).await }
        };
        if self.peers.local().is_some() {
            // An embedded client treats a node as down if the client cannot reach that node
            // directly, even if a third node can.
            return ask(&direct).await;
        }

        let mut why = None;
        if self.peers.is_open(direct.as_ref()) {
            match ask(&direct).await {
                Err(error) if !self.peers.is_open(direct.as_ref()) => why = Some(error),
                answer => return answer,
            }
        }

        let Some(detour) = self.peers.detour(map, node, 0) else {
            return match why {
                Some(why) => Err(why),
                None => ask(&direct).await,
            };
        };

        // If the node leads nothing, no other call would notice its return.
        if let Some(any) = map.partitions.last().filter(|_| why.is_none()) {
            self.peers.check(node, &direct, Route { partition: any.id, epoch: any.epoch });
        }

        match ask(&detour).await {
            Ok(answer) if answerer(&answer) == node => Ok(answer),
            // Another node has taken over the address.
            Ok(answer) => Err(why.unwrap_or_else(|| {
                CallError::unavailable(format!("{} answers in place of {node}", answerer(&answer)))
            })),
            Err(error) => Err(why.unwrap_or(error)),
        }
    }
}

fn dedup(nodes: &mut Vec<NodeId>) {
    let mut kept = Vec::with_capacity(nodes.len());
    nodes.retain(|node| {
        let new = !kept.contains(node);
        if new {
            kept.push(*node);
        }
        new
    });
}

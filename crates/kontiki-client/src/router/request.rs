//! Routes any [`Request`] as its terms say: to a leader or a replica, with retries, or once to the
//! node that the caller names.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_types::{CallError, Denial, NodeId, PartitionId, PartitionMap, Reject};
use tokio::time::Instant;

use super::locate::{locate_key, locate_partition};
use super::{Aim, Call, Location, Router, limited};
use crate::endpoint::Endpoint;
use crate::endpoint::request::{AwaitRules, Request, Response, TransferLeader, TypedRequest};
use crate::endpoint::terms::Destination;

impl Router {
    /// Sends a request to its destination, and retries until it is answered or an error ends the
    /// call.
    pub(crate) async fn ask<R: TypedRequest>(
        &self,
        request: R,
        mut call: Call,
    ) -> Result<R::Reply, CallError> {
        R::reply(self.dispatch(request.into(), &mut call).await?)
    }

    async fn dispatch(&self, request: Request, call: &mut Call) -> Result<Response, CallError> {
        let terms = request.terms();
        call.allowance = terms.allowance;
        call.works_below_floor = terms.works_below_floor;
        let aim = match terms.destination {
            Destination::Near(_) => Aim::Near,
            _ => Aim::Leader,
        };
        let place = |map: &PartitionMap| match &terms.destination {
            Destination::Leader(partition) => locate_partition(map, *partition, ()),
            Destination::Routed(route) => locate_partition(map, route.partition, ()),
            Destination::Near(key) => locate_key(map, key),
            Destination::Node => Location::Across(Reject::invalid("the request names no node")),
        };

        // The attempt counts a final rejection as a response, so that it is not retried.
        let is_final = terms.ends_at_rejection;
        let settle = move |answer| match answer {
            Err(CallError::Reject(reject))
                if is_final && !matches!(reject, Reject::OtherCluster { .. }) =>
            {
                Ok(Err(reject))
            }
            answer => answer.map(Ok),
        };
        loop {
            let (target, ()) = self.target(call, aim, place).await?;
            let send = |time| target.endpoint.handle(request.clone(), time).map(settle).boxed();
            let attempt = self.attempt(call, &target, aim, terms.is_ambiguous_if_lost, send);
            if let Ok(response) = attempt.await? {
                return Ok(response?);
            }
        }
    }

    /// Sends a request to one specific node, without retries.
    pub(crate) async fn ask_node<R: TypedRequest>(
        &self,
        node: NodeId,
        request: R,
        call: &Call,
    ) -> Result<R::Reply, CallError> {
        R::reply(self.dispatch_to(node, request.into(), call).await?)
    }

    async fn dispatch_to(
        &self,
        node: NodeId,
        request: Request,
        call: &Call,
    ) -> Result<Response, CallError> {
        let view = self.map.view();
        if view.map.node(node).is_none() {
            // If this fails, the next step fails too.
            let _ = self.refresh(call, view.generation).await;
        }
        let map = &self.map.view().map;
        let Some(direct) = self.peers.node(map, node) else {
            return Err(CallError::unavailable(format!("the map has no address for {node}")));
        };

        let applies = request.terms().is_ambiguous_if_lost;
        let deadline = Instant::now() + self.attempt_time(call)?;
        let ask = |endpoint: &Arc<dyn Endpoint>| {
            let endpoint = endpoint.clone();
            let left = deadline.saturating_duration_since(Instant::now());
            let answer = call
                .through(endpoint.clone())
                .map(|endpoint| endpoint.handle(request.clone(), left));
            async move { limited(call, endpoint.as_ref(), left, answer?, applies).await }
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
            self.peers.check(node, &direct, any.route());
        }

        let answer = ask(&detour).await.and_then(|response| match author(&response) {
            // Another node has taken over the address.
            Some(other) if other != node => {
                Err(CallError::unavailable(format!("{other} answers in place of {node}")))
            }
            _ => Ok(response),
        });
        answer.map_err(|error| why.unwrap_or(error))
    }

    /// Transfers the leadership of a partition for an operator. A leader that is asked to transfer
    /// to itself reports that it was requested, so the call is repeated at the new leader.
    pub(crate) async fn transfer_leader(
        &self,
        partition: PartitionId,
        to: NodeId,
        mut call: Call,
    ) -> Result<(), CallError> {
        let request = Request::from(TransferLeader { partition, to });
        self.dispatch(request.clone(), &mut call).await?;
        self.map.set_leader(partition, to);

        // The transfer has succeeded even if the new leader fails right afterwards.
        if let Err(error) = self.dispatch(request, &mut call).await {
            tracing::warn!(
                %partition,
                %to,
                %error,
                "the new leader did not confirm the transfer, so placement may undo it"
            );
        }
        Ok(())
    }

    /// Returns whether a node confirms, before the call's deadline, that it enforces this version
    /// of the access rules.
    pub(crate) async fn confirms(&self, node: NodeId, version: u64, mut call: Call) -> bool {
        loop {
            match self.ask_node(node, AwaitRules { version }, &call).await {
                Ok(()) => return true,
                // The change removed the caller's own user, so this denial shows that the node
                // already enforces the change.
                Err(CallError::Denied(denied)) if denied.reason == Denial::Unauthenticated => {
                    return true;
                }
                Err(_) if self.pause(&mut call, Duration::ZERO).await.is_ok() => {}
                Err(_) => return false,
            }
        }
    }
}

/// Returns the node that has sent a response, if the response says so.
fn author(response: &Response) -> Option<NodeId> {
    match response {
        Response::GetStatus(status) => Some(status.node.id),
        Response::GetProblems(problems) => Some(problems.node),
        Response::GetSlowCalls((node, _)) => Some(*node),
        _ => None,
    }
}

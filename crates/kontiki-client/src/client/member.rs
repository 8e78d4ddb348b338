//! What one member of a cluster says about itself and about its links to the others.
#![allow(missing_docs, reason = "public only for the console and the command line")]

use std::ops::RangeInclusive;

use futures::future::join3;
use kontiki_types::partitioning::ReplicaReport;
use kontiki_types::problem::{NodeProblems, PeerLink, code};
use kontiki_types::{CallError, Error, NodeInfo, PartitionId};
use tokio::time::Instant;

use super::Client;
use crate::endpoint::request::{GetProblems, GetStatus};
use crate::endpoint::status::{NodeStatus, PartitionStatus};

/// The time that a node and its peers get to connect after its start.
const CONNECT_GRACE_MS: u64 = 3000;

#[non_exhaustive]
pub struct Member {
    pub info: NodeInfo,
    pub status: Result<NodeStatus, Error>,
    /// What the node has found itself. `None` if it did not respond.
    pub own: Option<NodeProblems>,
    /// The earliest and the latest that the node's wall clock can have shown when the survey began.
    pub clock_ms: Option<RangeInclusive<u64>>,
}

impl Member {
    pub(super) async fn ask(
        client: &Client,
        info: &NodeInfo,
        began: Instant,
    ) -> (Self, Vec<ReplicaReport>) {
        let own = async {
            (client.ask_node(info.id, GetProblems).await, began.elapsed().as_millis() as u64)
        };
        let reports = client.rpc().reports_of(info.id, None);
        let (status, (own, took_ms), reports) =
            join3(client.ask_node(info.id, GetStatus), own, reports).await;
        let status = status.and_then(|status| match &own {
            // A fault explains itself, even if it is that of another directory at the member's
            // address.
            _ if status.fault.is_some() => Ok(status),
            _ if status.node.id != info.id => {
                Err(CallError::unavailable(format!("{} answers at its address", status.node.id)))
            }
            // A node whose problems are unknown must not look healthy.
            Err(error @ CallError::Retry(_)) => Err(error.clone()),
            _ => Ok(status),
        });
        let own = own.ok().filter(|own| own.node == info.id);
        let clock_ms = own.as_ref().map(|own| own.wall_ms.saturating_sub(took_ms)..=own.wall_ms);
        let status = status.map_err(|error| client.failed(error));
        (Self { info: info.clone(), status, own, clock_ms }, reports.unwrap_or_default())
    }

    /// Returns the status, unless the node is silent, has a fault, or runs on another directory
    /// than the member's.
    pub(super) fn working(&self) -> Option<&NodeStatus> {
        let status = self.status.as_ref().ok()?;
        let is_member = self.info.store.is_none_or(|store| status.node.store == Some(store));
        (is_member && status.fault.is_none()).then_some(status)
    }

    pub(super) fn replica(&self, partition: PartitionId) -> Option<&PartitionStatus> {
        let replicas = &self.status.as_ref().ok()?.partitions;
        replicas.get(replicas.binary_search_by_key(&partition, |replica| replica.id).ok()?)
    }

    pub(super) fn is_full(&self) -> bool {
        self.own.iter().flat_map(|own| &own.problems).any(|problem| problem.code == code::DISK_FULL)
    }

    /// Returns whether this member hears from a peer to which it cannot connect. That peer need not
    /// answer the caller either.
    pub(super) fn only_hears(&self, peer: &Self) -> bool {
        self.reported_link(peer).is_some_and(|link| link.is_one_way || link.blocks_connections)
    }

    /// Returns why this member's connections to a peer fail, if the cause is the credentials of
    /// either.
    pub(super) fn refusal_with(&self, peer: &Self) -> Option<&String> {
        self.reported_link(peer)?.refusal.as_ref()
    }

    fn reported_link(&self, peer: &Self) -> Option<&PeerLink> {
        self.own.as_ref()?.links.get(&peer.info.id)
    }

    /// Returns the link from this member to another. Nothing is known about it unless both work.
    pub fn link_to(&self, peer: &Self) -> PeerLink {
        let (Some(from), Some(to)) = (self.working(), peer.working()) else {
            return PeerLink::default();
        };
        let mut link = self.reported_link(peer).cloned().unwrap_or_default();
        link.is_broken &= from.uptime_ms.min(to.uptime_ms) >= CONNECT_GRACE_MS;
        link
    }
}

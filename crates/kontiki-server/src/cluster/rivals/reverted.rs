//! Reports members that run on an older copy of their data directory without knowing it. Such a node excludes itself once the
//! system partition tells it. It is never told if a majority was reverted together, or if its start was not registered.

use std::collections::BTreeMap;

use futures::future::join_all;
use kontiki_client::Endpoint as _;
use kontiki_types::problem::{Problem, Severity, code};
use kontiki_types::{NodeId, NodeInfo};

use super::REQUEST_TIMEOUT;
use crate::state::this_node::ThisNode;

/// The processes that this node has found to run on older copies, by their nonces. They are remembered because a copy's start
/// count overtakes the original's in time.
#[derive(Default)]
pub(super) struct Reverted(BTreeMap<NodeId, u64>);

impl Reverted {
    pub(super) async fn look(&mut self, this: &ThisNode) {
        // This node refuses the messages of older copies, so it cannot become ready under their leadership.
        if !this.is_ready() || !self.0.is_empty() {
            let map = this.map_copy().current();
            let others = map.nodes.iter().filter(|node| node.state.is_member() && node.id != this.node());
            let asked: Vec<_> = others.map(|node| self.nonce_if_older(this, node)).collect();
            self.0 = join_all(asked).await.into_iter().flatten().collect();
        }
        let older = self.0.keys().map(|node| {
            let summary =
                format!("{node} runs on an older copy of its data directory, and may serve data without acknowledged writes");
            let remedy = "stop all nodes that are listed for this, and start them with their current volumes; if those are lost, \
                          recover from the other nodes";
            Problem::new(code::TWO_CLUSTERS, Severity::Critical, summary, remedy).on(*node)
        });
        let led = this.replicas().into_iter().filter(|group| group.is_leader());
        let forgetful: BTreeMap<_, _> = led
            .flat_map(|group| {
                // The leader remembers a follower for its whole term, even after the follower was replaced.
                group.status().reverted.into_iter().filter(move |(node, _)| group.descriptor().replica_on(*node).is_some())
            })
            .collect();
        let forgetful = forgetful.into_keys().map(|node| {
            let summary = format!("{node} lacks log entries that it has acknowledged, so it gets no more");
            let remedy = "stop it, move its data directory away, and start it with an empty directory";
            Problem::new(code::NODE_DISTRUSTED, Severity::Warning, summary, remedy).on(node)
        });
        this.note_problems("reverted", older.chain(forgetful));
    }

    async fn nonce_if_older(&self, this: &ThisNode, known: &NodeInfo) -> Option<(NodeId, u64)> {
        let before = self.0.get(&known.id).copied();
        let Ok(status) = this.member_at(&known.addr).ok()?.status(REQUEST_TIMEOUT).await else {
            return before.map(|nonce| (known.id, nonce));
        };
        let nonce = status.node.incarnation.nonce;
        let is_older = before == Some(nonce) || (status.node.store == known.store && status.is_older_copy_of(known.incarnation));
        (is_older && status.fault.is_none()).then_some((known.id, nonce))
    }
}

//! Measures round-trip times by pinging every other member twice a second, over the connection that
//! carries Raft messages. The node's status reports the moving averages, and the placement driver
//! compares them across nodes to find slow ones.
//!
//! Each response also carries the peer's fsync latency. If one node's disk is slow, all nodes
//! measure their own disks again so that the latencies can be compared. The response also carries
//! the version and age of the peer's access rules (`rules`), and the members that the peer does not
//! reach.
//!
//! Raft's own messages are unsuitable for this. They wait for disks, and a node that leads nothing
//! sends hardly any.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_types::NodeId;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tonic::{Code, Status};

use crate::cluster::access::rules;
use crate::state::peers::{Condition, REQUEST_TIMEOUT};
use crate::state::this_node::ThisNode;
use crate::transport::Peers;

/// The interval between pings.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Returns the time within which a node that runs pings each other member. A round lasts as long as
/// its slowest ping.
pub(crate) fn arrives_within(lease: Duration) -> Duration {
    REQUEST_TIMEOUT.max(slow_after(lease)) + ASK_EVERY
}

/// A leader must renew its lease before it ends, so a round trip may take only a part of it.
fn slow_after(lease: Duration) -> Duration {
    lease * 2 / 3
}

/// Returns why a ping has failed, if one end has refused the other's credentials.
fn refusal_in(status: &Status) -> Option<String> {
    match kontiki_proto::error::untrusted(status) {
        Some(error) => Some(error.to_string()),
        None => matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied)
            .then(|| status.message().to_owned()),
    }
}

/// Pings the other members until the node stops. `lease` is Raft's leader lease.
pub(crate) async fn run(this: ThisNode, transport: Arc<Peers>, lease: Duration) {
    let slow_after = slow_after(lease);
    let mut ticks = interval(ASK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        this.dormancy.until_awake().await;
        ticks.tick().await;

        let map = this.map.current();
        let others = map.nodes.iter().filter(|node| node.state.is_member() && node.id != this.node);
        let others: Vec<NodeId> = others.map(|node| node.id).collect();
        this.peers.keep_only(&others);

        let has_answered = this.peers.answered();
        let asked = join_all(others.iter().map(|node| async {
            let own_addr = if has_answered.get(node) == Some(&true) {
                String::new()
            } else {
                this.own.info().addr
            };
            let since = Instant::now();
            let mut refusal = None;
            let failed = |status: &Status| {
                // A node that missed the cluster's switch to required authentication can learn of
                // the switch only over TLS.
                if status.code() == Code::Unauthenticated {
                    this.access.end_plaintext();
                }
                refusal = refusal_in(status);
            };
            let answered = transport
                .ping(this.own.identity(), own_addr, *node, REQUEST_TIMEOUT.max(slow_after), failed)
                .await;
            let answer = answered.as_ref().ok().cloned();
            this.peers.note(*node, since, answered.map(drop), slow_after);

            let Some(answer) = answer else {
                this.peers.note_refusal(*node, refusal);
                return ((*node, 0), None);
            };
            rules::hear(&this.access, &answer, since);
            this.peers.note_distrust(*node, answer.distrust.as_ref());
            this.peers.note_unreached(
                this.node,
                *node,
                answer.unreached_node_ids.into_iter().map(NodeId).collect(),
            );
            (
                (*node, answer.fsync_us),
                Some(Condition { is_full: answer.is_full, is_damaged: answer.is_damaged }),
            )
        }));

        let (fsyncs_us, conditions): (Vec<(NodeId, u64)>, Vec<Option<Condition>>) =
            asked.await.into_iter().unzip();
        for ((node, fsync_us), condition) in fsyncs_us.iter().zip(&conditions) {
            this.peers.note_disk(*node, *fsync_us, *condition);
        }
        this.fitness.note_peer_full(conditions.iter().flatten().any(|condition| condition.is_full));
        let connectivity = this.peers.connectivity(this.node);
        this.fitness.note_connectivity(connectivity, &map);
        if let Some(groups) = this.replicas.groups() {
            groups.note_peer_disks(&fsyncs_us);
        }
    }
}

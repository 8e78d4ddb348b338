//! Measures round-trip times by pinging every other member twice a second, over the connection that carries Raft messages.
//! The node's status reports the moving averages, and the placement driver compares them across nodes to find slow ones.
//!
//! Each response also carries the peer's fsync latency. If one node's disk is slow, all nodes measure their own disks again so
//! that the latencies can be compared. The response also carries the version and age of the peer's access rules (`rules`),
//! and the members that the peer does not reach.
//!
//! Raft's own messages are unsuitable for this. They wait for disks, and a node that leads nothing sends hardly any.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_types::NodeId;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::cluster::access::rules;
use crate::state::fitness::Condition;
use crate::state::round_trips::REQUEST_TIMEOUT;
use crate::state::this_node::ThisNode;
use crate::transport::Peers;

/// The interval between pings.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Pings the other members until the node stops. `lease` is Raft's leader lease.
pub(crate) async fn run(this: ThisNode, peers: Arc<Peers>, lease: Duration) {
    // A leader must renew its lease before it ends, so a round trip may take only a part of it.
    let slow_after = lease * 2 / 3;
    let mut ticks = interval(ASK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = this.stopping.cancelled() => return,
        }

        let map = this.map.current();
        let others = map.nodes.iter().filter(|node| node.state.is_member() && node.id != this.node);
        let others: Vec<NodeId> = others.map(|node| node.id).collect();
        let trips = &this.round_trips;
        trips.keep_only(&others);
        this.links().keep_only(&others);
        this.metrics.etcd().follow(&others, peers.traffic());
        this.access.distrusted.lock().retain(|node, _| others.contains(node));

        let asked = join_all(others.iter().map(|node| async {
            let since = Instant::now();
            // A node that missed the cluster's switch to required authentication can learn of the switch only over TLS.
            let answered =
                peers.ping(this.own.identity(), *node, REQUEST_TIMEOUT.max(slow_after), || this.access.end_plaintext()).await;
            if let Ok(answer) = &answered {
                rules::hear(&this, *node, answer, since);
            }

            let fsync_us = answered.as_ref().map_or(0, |answer| answer.fsync_us);
            let condition =
                answered.as_ref().ok().map(|answer| Condition { is_full: answer.is_full, is_damaged: answer.is_damaged });
            this.metrics.etcd().ping(*node, answered.is_ok().then(|| since.elapsed()));
            this.links().note(*node, since, answered.is_ok(), slow_after);
            if let Ok(answer) = &answered {
                this.links().note_unreached(this.node, *node, answer.unreached_node_ids.iter().copied().map(NodeId).collect());
            }
            trips.note(*node, answered.map(drop), since.elapsed());
            ((*node, fsync_us), condition.map(|condition| (*node, condition)))
        }));

        let (fsyncs_us, conditions): (Vec<_>, Vec<_>) = tokio::select! {
            answers = asked => answers.into_iter().unzip(),
            () = this.stopping.cancelled() => return,
        };
        this.fitness.note_peers(conditions.into_iter().flatten().collect());
        let connectivity = this.links().end_round(this.node);
        this.fitness.note_connectivity(connectivity, &map);
        this.round_trips.note_fsyncs(&fsyncs_us);
        if let Some(groups) = this.replicas.groups() {
            groups.note_peer_disks(&fsyncs_us);
        }
    }
}

//! The simulated operator. It restarts nodes that report being broken, and wipes nodes that report that they cannot
//! continue with their data directory.

use super::redundancy::{ends, lose};
use crate::clock;
use crate::cluster::Cluster;
use crate::host::Death;

/// The number of 1 ms steps between two checks by the operator.
pub(super) const LOOK_EVERY_STEPS: u64 = 10;
/// How long a node is broken before the operator intervenes.
const AFTER_US: u64 = 1_000_000;

/// The simulated administrator, which restarts or wipes broken nodes.
pub(super) struct Operator {
    /// The time since which each node has been broken.
    broken_since_us: Vec<Option<u64>>,
    /// Whether each node's log has a flipped bit.
    damaged: Vec<bool>,
}

impl Operator {
    /// Creates the operator for `machines` healthy machines.
    pub(super) fn new(machines: usize) -> Self {
        Self { broken_since_us: vec![None; machines], damaged: vec![false; machines] }
    }

    /// Records that a bit of the node's log was flipped.
    pub(super) fn note_damage(&mut self, node: usize) {
        self.damaged[node] = true;
    }

    /// Records that the node's disks were replaced.
    pub(super) fn note_replaced(&mut self, node: usize) {
        self.damaged[node] = false;
    }

    /// Checks all nodes, and repairs those that have been broken for long enough.
    pub(super) fn look(&mut self, cluster: &mut Cluster) {
        let now = clock::now_us();
        for node in 0..self.broken_since_us.len() {
            if self.damaged[node] && cluster.is_alive(node) && cluster.hosts()[node].running().is_some() {
                cluster.violated(format!("node-{} has started on a log in the middle of which a bit has flipped", node + 1));
            }
            let Some(why) = cluster.broken(node) else {
                self.broken_since_us[node] = None;
                continue;
            };
            let since = *self.broken_since_us[node].get_or_insert(now);
            if now - since >= AFTER_US {
                self.broken_since_us[node] = None;
                self.mend(cluster, node, &why);
            }
        }
    }

    fn mend(&mut self, cluster: &mut Cluster, node: usize, why: &str) {
        let host = cluster.hosts()[node].clone();
        let (id, name) = (host.who().node, host.name.as_str());
        let may_not_go_on = why.contains("empty directory") || why.contains("with an empty one");
        let is_damaged = self.damaged[node] && why.contains("remove the directory");
        if may_not_go_on && !cluster.lost.may_go(id) {
            cluster.violated(format!("{name} is told to begin anew, for no reason: {why}"));
        }
        let ends = ends(cluster);
        cluster.kill(node, Death::Killed, false);
        if may_not_go_on || is_damaged {
            if cluster.lost.is_removed(id) {
                // Record the loss again with the current log indexes, because the removed node may have restarted and
                // acknowledged more entries before the cluster refused it.
                lose(cluster, node, ends);
            }
            cluster.story().tell(format!("the operator empties the disks of {name}: {why}"));
            host.replace_disks(None);
            self.note_replaced(node);
        } else {
            cluster.story().tell(format!("the operator restarts {name}: {why}"));
        }
        cluster.revive(node);
    }
}

//! The simulated operator. It restarts nodes that report being broken, and wipes nodes that report
//! that they cannot continue with their data directory. In half of the runs it readmits former
//! members instead of wiping them. In those runs it checks that each readmission lets the machine
//! at that address rejoin at most once.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_storage::simulation;
use kontiki_testing::machines::PORT;
use kontiki_types::NodeId;

use super::redundancy::{ends, lose};
use crate::clock;
use crate::cluster::Cluster;
use crate::host::Death;
use crate::workload::Order;

/// The number of 1 ms steps between two checks by the operator.
pub(super) const LOOK_EVERY_STEPS: u64 = 10;
/// How long a node is broken before the operator intervenes.
const AFTER_US: u64 = 1_000_000;
/// How long the operator waits for a readmission to take effect before it wipes the node.
const READMITTED_WITHIN_US: u64 = 8_000_000;

/// The simulated administrator, which restarts or wipes broken nodes.
pub(super) struct Operator {
    /// The time since which each node has been broken.
    broken_since_us: Vec<Option<u64>>,
    /// Whether each node's log has a flipped bit.
    damaged: Vec<bool>,
    /// When the readmission of each former member was ordered.
    ordered_us: BTreeMap<NodeId, u64>,
    /// The nodes that have reported their readmission on each machine.
    returned: Vec<BTreeSet<NodeId>>,
}

impl Operator {
    /// Creates the operator for `machines` healthy machines.
    pub(super) fn new(machines: usize) -> Self {
        Self {
            broken_since_us: vec![None; machines],
            damaged: vec![false; machines],
            ordered_us: BTreeMap::new(),
            returned: vec![BTreeSet::new(); machines],
        }
    }

    /// Records that a bit of the node's log was flipped.
    pub(super) fn note_damage(&mut self, node: usize) {
        self.damaged[node] = true;
    }

    /// Records that the node's disks were replaced.
    pub(super) fn note_replaced(&mut self, node: usize) {
        self.damaged[node] = false;
    }

    /// Checks all nodes, and repairs those that have been broken for long enough. Once all faults
    /// are healed, no node is readmitted, because the operator's machine accepts no more orders.
    pub(super) fn look(&mut self, cluster: &mut Cluster, is_healed: bool) {
        let now = clock::now_us();
        for node in 0..self.broken_since_us.len() {
            if self.damaged[node]
                && cluster.is_alive(node)
                && cluster.hosts()[node].running().is_some()
            {
                cluster.violated(format!(
                    "node-{} has started on a log in the middle of which a bit has flipped",
                    node + 1
                ));
            }
            let Some(why) = cluster.broken(node) else {
                self.broken_since_us[node] = None;
                continue;
            };
            let since = *self.broken_since_us[node].get_or_insert(now);
            if now - since >= AFTER_US {
                self.broken_since_us[node] = None;
                let readmits = cluster.plan().readmits() && !is_healed;
                self.mend(cluster, node, &why, readmits);
            }
        }
    }

    fn mend(&mut self, cluster: &mut Cluster, node: usize, why: &str, readmits: bool) {
        let host = cluster.hosts()[node].clone();
        let id = host.who().node;
        let name = host.name.as_str();
        let may_not_go_on = why.contains("empty directory") || why.contains("with an empty one");
        let is_damaged = self.damaged[node] && why.contains("bring the node back under a new id");
        if may_not_go_on && !cluster.lost.may_go(id) {
            cluster.violated(format!("{name} is told to begin from scratch, for no reason: {why}"));
        }

        let addr = format!("{name}:{PORT}");
        let has_returned = why.contains("was readmitted");
        if has_returned {
            let is_new = self.returned[node].insert(id);
            simulation::probe("readmission", is_new);
            if self.returned[node].len() > cluster.readmits(&addr) || !cluster.lost.may_go(id) {
                cluster.violated(format!(
                    "{name} gives up its data without a readmission of its own: {why}"
                ));
            }
        }

        if (may_not_go_on || is_damaged || has_returned) && cluster.lost.is_removed(id) {
            // Record the loss of the node's disk again with the current log indexes, because the
            // removed node may have restarted and acknowledged more entries before the cluster
            // refused it.
            let ends = ends(cluster);
            lose(cluster, node, ends);
        }

        if readmits && why.contains("kontiki node readmit") {
            let ordered_us = *self.ordered_us.entry(id).or_insert_with(|| {
                cluster.ask(Order::Readmit(addr));
                clock::now_us()
            });
            if clock::now_us() - ordered_us < READMITTED_WITHIN_US {
                return;
            }
        }

        cluster.kill(node, Death::Killed, false);
        if may_not_go_on || is_damaged {
            cluster.story().tell(format!("the operator empties the disks of {name}: {why}"));
            host.replace_disks(None);
            // The old list of members may no longer name a member.
            let others = cluster.plan().node_names().into_iter().filter(|other| other != name);
            host.join_through(others.map(|other| format!("{other}:{PORT}")).collect());
            simulation::probe("emptied-node-joins", true);
            self.note_replaced(node);
        } else {
            cluster.story().tell(format!("the operator restarts {name}: {why}"));
        }

        cluster.revive(node);
    }
}

//! Tests that a large cluster recovers in as few rounds as a small one, and that a round overloads
//! no node.

use std::collections::BTreeSet;

use kontiki_placement::{CHANGES_MAX, Step, View, plan, plan_round};
use kontiki_types::{Descriptor, KeyRange, NodeId, NodeInfo, PartitionId, PartitionMap};

use super::fill_caught_up;
use crate::world::{carry_out, conflicts};

/// Returns a balanced cluster in three zones, in which each node leads eight partitions.
fn cluster(nodes: u64) -> View {
    let info =
        |id| NodeInfo { id: NodeId(id), zone: format!("zone-{}", id % 3), ..NodeInfo::default() };
    let descriptor = |at: u64| {
        let range = KeyRange::new(format!("{at:04}"), format!("{:04}", at + 1));
        Descriptor::new(
            PartitionId(at + 1),
            range,
            &[0, 1, 2].map(|next| NodeId((at + next) % nodes + 1)),
        )
    };
    let map = PartitionMap::new(
        (0..8 * nodes).map(descriptor).collect(),
        (1..=nodes).map(info).collect(),
    );
    let leaders = map
        .partitions
        .iter()
        .map(|descriptor| (descriptor.id, descriptor.replicas[0].node))
        .collect();
    View { map, leaders, alive: (1..=nodes).map(NodeId).collect(), factor: 3, ..View::default() }
}

/// Runs rounds until nothing is left to do, and returns their number. Steps finish in the reverse
/// of their planned order.
fn settle(view: &mut View) -> usize {
    for rounds in 0..1000 {
        fill_caught_up(view);
        let steps: Vec<_> = plan_round(view).collect();
        assert_eq!(steps.first(), plan(view).as_ref());
        if steps.is_empty() {
            return rounds;
        }
        steps
            .iter()
            .rev()
            .for_each(|step| carry_out(view, step).expect("the steps are independent"));
    }
    panic!("the plan does not end");
}

#[test]
fn the_rounds_after_the_loss_of_a_zone_do_not_grow_with_the_cluster() {
    for nodes in [12, 24] {
        let mut view = cluster(nodes);
        let zone: BTreeSet<_> = (1..=nodes).step_by(3).map(NodeId).collect();
        view.slow = zone.clone();
        let rounds = settle(&mut view);
        assert!(
            rounds <= 16 && zone.iter().all(|node| view.leads()[node] == 0),
            "{nodes} nodes: {rounds} rounds"
        );

        view.alive.retain(|node| !zone.contains(node));
        view.dead = std::mem::take(&mut view.slow);
        let rounds = settle(&mut view);
        assert!(
            rounds <= 44 && zone.iter().all(|node| view.holds()[node] == 0),
            "{nodes} nodes: {rounds} rounds"
        );

        view.alive.append(&mut view.dead);
        let rounds = settle(&mut view);
        assert!(rounds <= 64, "{nodes} nodes: {rounds} rounds");
        assert!(view.map.partitions.iter().all(|descriptor| conflicts(&view, descriptor) == 0));
        assert!(
            view.holds().values().all(|count| *count == 24)
                && view.leads().values().all(|count| *count == 8)
        );
    }
}

#[test]
fn more_nodes_copy_more_replicas_at_once_but_no_node_does() {
    let grown = |new: u64| {
        let mut view = cluster(48);
        view.map
            .nodes
            .extend((49..49 + new).map(|id| NodeInfo { id: NodeId(id), ..NodeInfo::default() }));
        view.alive.extend((49..49 + new).map(NodeId));
        view
    };
    assert_eq!(plan_round(&grown(1)).count(), CHANGES_MAX, "one node receives all replicas");
    let mut view = grown(16);
    assert_eq!(plan_round(&view).count(), 12);
    view.leaders.retain(|_, leader| *leader == NodeId(1));
    assert_eq!(plan_round(&view).count(), CHANGES_MAX, "one node sends all replicas");
}

#[test]
fn a_step_that_lowers_redundancy_runs_alone() {
    let steps: Vec<_> = plan_round(&View { factor: 1, ..cluster(12) }).collect();
    assert!(
        matches!(&steps[..], [Step::ChangeReplicas { add, .. }] if add.is_empty()),
        "{steps:?}"
    );
}

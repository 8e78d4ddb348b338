//! Decides on merges. Adjacent partitions are merged if their combined size and load are far below
//! every limit at which `splits` would separate them again. The load must have stayed that low for
//! ten minutes. A boundary from a manual split is kept, and so is one between two replication
//! factors. A boundary that may come from an unrecorded manual split is removed only under the
//! fixed limits, which allow far fewer merges than the adaptive limits.
//!
//! ```text
//!   left on n1 n2 n3, right on n1 n4 n5 ── one replica of the right at a time ──> both on n1 n2 n3 ── Merge
//! ```
//!
//! Replica balancing skips the partitions in [`pairs`], so it cannot undo these moves.

use kontiki_types::{ClockKind, Descriptor, PartitionId};

use crate::limits::{APPLY_US, LEASE_PERCENT_MAX, hot_load_us, least_split_bytes};
use crate::probation::Probation;
use crate::{Class, Step, View};

/// Returns the pairs of neighbours to merge, left and right. No partition is in two pairs. The
/// result does not depend on transient conditions, such as a move in progress or a slow node.
pub(crate) fn pairs(view: &View) -> Vec<(&Descriptor, &Descriptor)> {
    let mut pairs: Vec<(&Descriptor, &Descriptor)> = Vec::new();
    if !view.settings.merge {
        return pairs;
    }
    let total_us = view.classes.values().map(peak_us).fold(0, u64::saturating_add);
    let needed = view.factor_boundaries();
    for (left, right) in view.map.partitions.iter().zip(view.map.partitions.iter().skip(1)) {
        let is_taken = pairs.last().is_some_and(|(_, taken)| taken.id == left.id);
        if !is_taken
            && !needed.contains(&right.range.start)
            && belong_together(view, left, right, total_us)
        {
            pairs.push((left, right));
        }
    }
    pairs
}

fn peak_us(class: &Class) -> u64 {
    class.peak_load_us.unwrap_or(0).max(class.load_us)
}

/// Returns whether two adjacent partitions should be merged. `total_us` is the sum of the peak
/// loads of all partitions.
fn belong_together(view: &View, left: &Descriptor, right: &Descriptor, total_us: u64) -> bool {
    let observed = |descriptor: &Descriptor| {
        let may_change =
            descriptor.id != PartitionId::SYSTEM && descriptor.clock == ClockKind::Hybrid;
        view.classes
            .get(&descriptor.id)
            .filter(|class| may_change && !class.is_awaited && class.peak_load_us.is_some())
    };
    let (Some(of_left), Some(of_right)) = (observed(left), observed(right)) else { return false };
    let joint = |figure: fn(&Class) -> u64| figure(of_left).saturating_add(figure(of_right));
    let limits = of_left.limits;
    let hot_us = of_left.limits.least_hot_us;
    let is_cold = if view.has_adaptive_load() {
        // A split by load requires a second host, a cluster-wide load of at least `hot_us`, and a
        // partition load of at least a quarter of `hot_us`. Merge only if the merged partition
        // would be far from meeting at least one of these conditions.
        let keeps_its_leader =
            !view.has_several_hosts() || total_us <= hot_us / 2 || joint(peak_us) <= hot_us / 8;
        keeps_its_leader && joint(|class| class.peak_apply_us.max(class.apply_us)) <= APPLY_US / 2
    } else {
        joint(peak_us) <= hot_us / 20
    };

    let is_below_fixed_limits = joint(|class| class.size_bytes)
        <= least_split_bytes(&view.settings) / 8
        && joint(|class| class.peak_with_entries_us.unwrap_or(u64::MAX))
            <= hot_load_us(&view.settings) / 20;
    left.range.end == right.range.start
        && !view.cuts.contains(&right.range.start)
        && (!of_right.may_be_requested || is_below_fixed_limits)
        && joint(|class| class.counted_bytes) <= limits.merge_bytes
        && joint(|class| class.lease_percent) <= LEASE_PERCENT_MAX / 2
        && is_cold
}

/// Merges a pair of partitions that are on the same nodes. If there is no such pair, moves one
/// replica of a pair's right partition to a node of the left partition. Partitions can be large, so
/// only one pair is merged at a time, because a move copies all data of the right partition.
pub(crate) fn merge(view: &View) -> Option<Step> {
    if !view.is_time_to_repartition() || view.awaits_figures() || !view.unsettled.is_empty() {
        return None;
    }
    let is_ready = |descriptor: &Descriptor| {
        let is_well = |node| view.may_take(node) && view.works(descriptor.id, node);
        view.is_ready_to_repartition(descriptor)
            && descriptor.replicas.iter().all(|replica| is_well(replica.node))
    };
    let mut pairs = pairs(view);
    pairs.retain(|(left, right)| {
        is_ready(left) && is_ready(right) && left.replicas.len() == right.replicas.len()
    });
    pairs.retain(|(_, right)| {
        view.classes.get(&right.id).is_some_and(|class| !class.is_merge_postponed)
    });
    let probation = Probation::of(view);
    if let Some((left, right)) =
        pairs.iter().find(|(left, right)| move_towards(view, &probation, left, right).is_none())
    {
        return Some(Step::Merge { left: left.route(), right: right.route() });
    }
    let is_steady = !view.map.partitions.iter().any(Descriptor::is_changing);
    pairs
        .first()
        .filter(|_| is_steady)
        .and_then(|(left, right)| move_towards(view, &probation, left, right))
}

/// Moves one replica of `right` to a node of `left`. It prefers a move within a zone, and moves the
/// leader's replica last. Nodes on probation get their replicas last, when the others already form
/// a quorum.
fn move_towards(
    view: &View,
    probation: &Probation,
    left: &Descriptor,
    right: &Descriptor,
) -> Option<Step> {
    let lacking = left
        .replicas
        .iter()
        .map(|replica| replica.node)
        .filter(|node| right.replica_on(*node).is_none());
    let to = lacking.min_by_key(|node| probation.contains(*node))?;
    let astray = right.replicas.iter().filter(|replica| left.replica_on(replica.node).is_none());
    let leader = view.leaders.get(&right.id);
    let distance = |from| {
        (
            view.domains(from).last() != view.domains(to).last(),
            view.domains(from).ne(view.domains(to)),
        )
    };
    let from =
        astray.min_by_key(|replica| (distance(replica.node), leader == Some(&replica.node)))?;
    Some(Step::ChangeReplicas {
        partition: right.id,
        conf: right.epoch.conf,
        add: vec![to],
        remove: vec![from.id],
    })
}

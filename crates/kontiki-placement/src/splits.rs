//! Decides on splits. A partition is split if it is too large, if it is hot, or if applying its
//! writes takes too much of one core. It is also split if its leader's node has far more load than
//! the other nodes and no leader transfer can even that out. `limits` has the thresholds.
//! Regardless of them, namespaces with different replication factors are split apart.
//!
//! A split by load moves part of a leader's work elsewhere, so it needs a node on another machine
//! to lead the child. On a single machine, two Raft groups just cost more than one. The exception
//! is applying writes, which a split can spread over two cores.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use kontiki_types::key::NAMESPACE_PREFIX_BYTES;
use kontiki_types::limits::{PARTITIONS_MAX, SPLIT_KEY_BYTES_MAX};
use kontiki_types::partitioning::{BoundaryReason, SplitLimit};
use kontiki_types::{Descriptor, NodeId, PartitionId};

use crate::limits::{APPLY_US, AUTOMATIC_PARTITIONS_MAX, CORE_US};
use crate::{RESHAPES_MAX, SplitReason, Step, View};

/// A node's partitions are split further if its load as leader exceeds this percentage of the mean
/// per node. The margin is larger than the error of the smoothed loads, because a needless split is
/// not undone while the load lasts.
const UNEVEN_PERCENT: u128 = 135;

/// Splits a partition between two namespaces that have different replication factors. An operator
/// has asked for those factors, so this split neither depends on the split settings nor waits for a
/// node that is down.
pub(crate) fn by_factor(view: &View) -> Option<Step> {
    let boundaries = view.factor_boundaries();
    if boundaries.is_empty() || view.unsettled.len() >= RESHAPES_MAX {
        return None;
    }
    view.by_id().into_iter().filter(|descriptor| view.is_ready_to_repartition(descriptor)).find_map(
        |descriptor| {
            let at = factor_boundary(view, &boundaries, descriptor)?;
            Some(step(
                descriptor,
                at,
                false,
                first_leader(view, descriptor),
                SplitReason::Namespace,
            ))
        },
    )
}

/// Returns the first of `boundaries` at which a partition has to be split, or `None` if the cluster
/// can make no more splits.
pub(crate) fn factor_boundary<'a>(
    view: &View,
    boundaries: &'a BTreeSet<Bytes>,
    descriptor: &Descriptor,
) -> Option<&'a Bytes> {
    let may_split = view.map.partitions.len() < PARTITIONS_MAX as usize;
    let mut later =
        boundaries.range::<Bytes, _>((Bound::Excluded(&descriptor.range.start), Bound::Unbounded));
    later.next().filter(|at| may_split && descriptor.range.contains(at))
}

/// Splits the partition with the lowest id among those above the size limit. Choosing the largest
/// would give a different partition in each round while data is being imported.
pub(crate) fn by_size(view: &View) -> Option<Step> {
    splittable(view).into_iter().find_map(|descriptor| {
        let class = view.classes.get(&descriptor.id)?;
        let at = class.size_cut.as_ref().filter(|at| is_inside(descriptor, at))?;
        let load_is_right = class.load_cut.as_ref().is_some_and(|(middle, _)| middle > at);
        let first = first_leader(view, descriptor);
        Some(step(descriptor, at, class.writes_at_end || load_is_right, first, SplitReason::Size))
    })
}

/// Splits the hottest partition whose less loaded half can be led from another machine, provided
/// that the target node's load as leader then does not exceed the source node's. If the load limit
/// is adaptive, the target's current load must also be below half of that limit.
pub(crate) fn by_load(view: &View) -> Option<Step> {
    let has_room =
        |offer: &Offer<'_>| !view.has_adaptive_load() || offer.taker_us < offer.hot_us / 2;
    let helps = |offer: &Offer<'_>| {
        offer.taker_us.saturating_add(offer.part_us) <= offer.giver_us - offer.part_us
    };
    offers(view)
        .into_iter()
        .find(|offer| offer.load_us >= offer.hot_us && helps(offer) && has_room(offer))
        .map(|offer| offer.step())
}

/// Splits a partition that spends too much time applying writes, if its leader's node has an idle
/// core on which to apply the child's writes.
pub(crate) fn by_apply(view: &View) -> Option<Step> {
    if !view.has_adaptive_load() || view.awaits_figures() {
        return None;
    }
    splittable(view).into_iter().find_map(|descriptor| {
        let class = view.classes.get(&descriptor.id).filter(|class| class.apply_us >= APPLY_US)?;
        let (at, left_percent) =
            class.load_cut.as_ref().filter(|(at, _)| is_inside(descriptor, at))?;
        let leader = *view.leaders.get(&descriptor.id)?;
        let held = view.map.partitions.iter().filter(|other| other.replica_on(leader).is_some());
        let applies =
            held.filter_map(|other| view.classes.get(&other.id)).map(|class| class.apply_us);
        let busy_us = applies.fold(*view.led_loads_us().get(&leader)?, u64::saturating_add);
        (busy_us.saturating_add(CORE_US) <= class.limits.processor_us).then(|| {
            step(
                descriptor,
                at,
                *left_percent < 50,
                first_leader(view, descriptor),
                SplitReason::Load,
            )
        })
    })
}

impl SplitReason {
    /// Returns the precise reason for a split of `partition` that was planned from `view`.
    pub fn explain(self, view: &View, partition: PartitionId) -> BoundaryReason {
        match (self, view.classes.get(&partition)) {
            (Self::Namespace, _) => BoundaryReason::Namespace,
            (_, None) => BoundaryReason::Unknown,
            (Self::Size, Some(class)) => class.size_reason,
            (Self::Load, Some(class)) if view.has_adaptive_load() && class.apply_us >= APPLY_US => {
                BoundaryReason::Apply
            }
            (Self::Load, Some(_)) => BoundaryReason::Load,
        }
    }
}

/// Splits the hottest partition of a node whose load as leader is far above the mean, if the
/// cluster's total load reaches the load limit of one partition. This runs after leader balancing,
/// so each of that node's partitions has too much load to be transferred whole. Without this rule,
/// halving hot partitions would leave three nodes with loads of 2 : 1 : 1. If the load limit is
/// adaptive, this also relieves a node whose partitions together reach the limit, provided that
/// another node is below half of it.
pub(crate) fn to_even_out(view: &View) -> Option<Step> {
    let loads = view.led_loads_us();
    let total: u128 = loads.values().map(|load| u128::from(*load)).sum();
    let fit = loads.keys().filter(|node| view.is_fit_to_lead(**node)).count() as u128;
    let is_uneven = |offer: &Offer<'_>| {
        u128::from(offer.giver_us) * fit * 100 > total * UNEVEN_PERCENT
            && u128::from(offer.taker_us) * fit < total
    };
    let is_busy = |offer: &Offer<'_>| {
        view.has_adaptive_load()
            && offer.giver_us >= offer.hot_us
            && offer.taker_us < offer.hot_us / 2
    };
    let is_due = |offer: &Offer<'_>| {
        total >= u128::from(offer.hot_us) && (is_uneven(offer) || is_busy(offer))
    };
    offers(view).into_iter().find(is_due).map(|offer| offer.step())
}

/// Returns the node that should lead the child of a split, so that no leader transfer has to
/// follow. Of the voters that may lead, this is the one with the least load as leader. If the child
/// is expected to be idle, it is the one that leads the fewest partitions. If no voter may lead, it
/// is the parent's leader.
pub fn first_leader(view: &View, descriptor: &Descriptor) -> NodeId {
    let heads = view.leads();
    let loads = view.led_loads_us();
    let is_warm = view
        .classes
        .get(&descriptor.id)
        .is_some_and(|class| class.load_us > 0 && !class.writes_at_end);
    let burden = |node: &NodeId| {
        let load = loads.get(node).copied().unwrap_or(0);
        (if is_warm { load } else { 0 }, heads.get(node).copied().unwrap_or(0), load)
    };
    let leader = || view.leaders.get(&descriptor.id).copied();
    let listed_first = || descriptor.replicas.first().map(|replica| replica.node);
    view.takers(descriptor)
        .min_by_key(burden)
        .or_else(leader)
        .or_else(listed_first)
        .unwrap_or_default()
}

/// A candidate split by load. Loads are in us per second.
struct Offer<'a> {
    descriptor: &'a Descriptor,
    at: &'a Bytes,
    child_is_left: bool,
    load_us: u64,
    /// The load at which the partition is hot.
    hot_us: u64,
    /// The load of the child, which is the half with less load.
    part_us: u64,
    /// The total load of all partitions that the parent leader's node leads.
    giver_us: u64,
    taker: NodeId,
    /// The total load of all partitions that `taker` leads. `taker` is the node that would lead the
    /// child.
    taker_us: u64,
}

impl Offer<'_> {
    fn step(&self) -> Step {
        step(self.descriptor, self.at, self.child_is_left, self.taker, SplitReason::Load)
    }
}

/// Returns the partitions that have a split key and a target node on another machine, hottest
/// first.
fn offers<'a>(view: &'a View) -> Vec<Offer<'a>> {
    if view.settings.split_load == SplitLimit::Off || view.awaits_figures() {
        return Vec::new();
    }
    let heads = view.leads();
    let loads = view.led_loads_us();
    let offer = |descriptor: &'a Descriptor| {
        let class = view.classes.get(&descriptor.id)?;
        let leader = view.leaders.get(&descriptor.id)?;
        let (at, left_percent) =
            class.load_cut.as_ref().filter(|(at, _)| is_inside(descriptor, at))?;
        let part_us =
            class.load_us.saturating_mul(*left_percent.min(&100u64.saturating_sub(*left_percent)))
                / 100;
        let elsewhere =
            view.takers(descriptor).filter(|node| view.host(*node) != view.host(*leader));
        let taker = elsewhere.min_by_key(|node| (loads.get(node), heads.get(node)))?;
        let giver_us = *loads.get(leader)?;
        let taker_us = *loads.get(&taker)?;
        let load_us = class.load_us;
        let child_is_left = *left_percent < 50;
        Some(Offer {
            descriptor,
            at,
            child_is_left,
            load_us,
            hot_us: class.limits.hot_us,
            part_us,
            giver_us,
            taker,
            taker_us,
        })
    };
    let is_worth_a_group =
        |offer: &Offer<'_>| offer.load_us >= offer.hot_us / 4 && offer.part_us >= offer.hot_us / 16;
    let mut offers: Vec<_> =
        splittable(view).into_iter().filter_map(offer).filter(is_worth_a_group).collect();
    offers.sort_by_key(|offer| Reverse(offer.load_us));
    offers
}

/// The partitions that may be split now, by id.
fn splittable(view: &View) -> Vec<&Descriptor> {
    if view.map.partitions.len() >= AUTOMATIC_PARTITIONS_MAX || !view.is_time_to_repartition() {
        return Vec::new();
    }
    view.by_id().into_iter().filter(|descriptor| view.is_ready_to_repartition(descriptor)).collect()
}

/// Returns whether a split at this key would be accepted. A split that is rejected repeatedly would
/// block all later steps.
fn is_inside(descriptor: &Descriptor, at: &Bytes) -> bool {
    let user_key_bytes = at.len().checked_sub(NAMESPACE_PREFIX_BYTES);
    user_key_bytes.is_some_and(|bytes| bytes <= SPLIT_KEY_BYTES_MAX)
        && *at != descriptor.range.start
        && descriptor.range.contains(at)
}

fn step(
    descriptor: &Descriptor,
    at: &Bytes,
    child_is_left: bool,
    first: NodeId,
    reason: SplitReason,
) -> Step {
    Step::Split {
        partition: descriptor.id,
        epoch: descriptor.epoch,
        at: at.clone(),
        child_is_left,
        first,
        reason,
    }
}

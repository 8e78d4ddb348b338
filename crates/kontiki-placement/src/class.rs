//! Smooths the measurements that leaders report, by hysteresis. Measurements fluctuate, and a plan
//! that followed them would move leaders back and forth. A smoothed value therefore changes only
//! when the measurement is below 0.8 or above 1.25 times that value. A smoothed load changes only
//! after several consecutive planning rounds outside that band.
//!
//! ```text
//!   Figures of one round ── Classifier::judge ──> View::classes ── plan
//! ```
//!
//! Only the limits on size and leases are compared with the unsmoothed measurement. A fluctuation
//! cannot undo a split, because a merge requires the sum of both halves to be below half of the
//! limit.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::partitioning::{BoundaryReason, Capacity, Figures, Hot};
use kontiki_types::{Descriptor, KeyRange, NodeId, PartitionId};

use crate::limits::{LEASE_PERCENT_MAX, Limits};
use crate::scale::Scale;
use crate::{Class, Classes, View};

/// The number of consecutive planning rounds for which a load must deviate before its smoothed
/// value changes. One round is not enough, because a new leader's first measurements cover only a
/// second or two.
const ROUNDS_TO_CHANGE: u32 = 5;
/// The number of planning rounds for which a partition's smoothed values are kept without new
/// measurements, such as during an election.
const ROUNDS_TO_FORGET: u32 = 30;
/// The number of rounds to wait for the first measurements after a split or merge.
const ROUNDS_TO_AWAIT: u32 = 10;
/// The cluster's total load counts as changed when it deviates from the smoothed total by more than
/// `total / SUM_SLACK_PARTS`.
const SUM_SLACK_PARTS: u128 = 16;
/// The smoothed share of load to the left of a split key is updated once the measured share differs
/// by more than this many percentage points.
const SHARE_SLACK: u64 = 5;

/// The smoothing state from which [`Classes`] are computed. The placement driver keeps one instance
/// for as long as it leads the system partition.
#[derive(Clone, Debug, Default)]
pub struct Classifier {
    known: BTreeMap<PartitionId, Known>,
    /// The resources that each member has last reported.
    capacities: BTreeMap<NodeId, Capacity>,
}

#[derive(Clone, Debug, Default)]
struct Known {
    range_epoch: u64,
    range: KeyRange,
    class: Option<Class>,
    /// The number of consecutive rounds without measurements.
    silent: u32,
    /// The number of consecutive rounds in which the measured load deviated from the smoothed load.
    away: u32,
}

impl Classifier {
    /// Records a node's CPU and disk capacity. The record is kept for as long as the node is a
    /// member.
    pub fn note_capacity(&mut self, node: NodeId, capacity: Capacity) {
        self.capacities.insert(node, capacity);
    }

    /// Updates the smoothed values with one round of measurements. It reads the map and the
    /// settings from `view`. `figures` must have been measured for the ranges in that map.
    pub fn judge(&mut self, view: &View, figures: &BTreeMap<PartitionId, Figures>) -> Classes {
        self.capacities.retain(|node, _| view.state(*node).is_member());
        let mut before = std::mem::take(&mut self.known);
        let is_first_look = before.is_empty();

        let stored_bytes = |descriptor: &Descriptor| {
            let class = || {
                before
                    .get(&descriptor.id)
                    .filter(|known| known.range_epoch == descriptor.epoch.bounds)?
                    .class
                    .as_ref()
            };
            let last_known = || Some(class().filter(|class| !class.is_awaited)?.counted_bytes);
            figures.get(&descriptor.id).map(stored_bytes).or_else(last_known)
        };
        let total_bytes = view
            .map
            .partitions
            .iter()
            .try_fold(0_u64, |sum, one| Some(sum.saturating_add(stored_bytes(one)?)));
        let scale = Scale::new(view, &self.capacities, total_bytes);

        let mut has_new_load = false;
        let mut warm_us = 0;
        for descriptor in &view.map.partitions {
            let range_epoch = descriptor.epoch.bounds;
            let is_known =
                before.get(&descriptor.id).is_some_and(|known| known.range_epoch == range_epoch);
            let kept = if is_known { before.remove(&descriptor.id) } else { None };
            let mut known = kept.unwrap_or_else(|| {
                let class = (!is_first_look).then(|| awaited(descriptor, &before));
                Known { range_epoch, range: descriptor.range.clone(), class, ..Known::default() }
            });

            let limits = scale.limits(descriptor);
            warm_us = limits.warm_us();
            match figures.get(&descriptor.id) {
                Some(figures) => {
                    let load_before = known.load_us();
                    known.hear(figures, limits, view);
                    has_new_load |= known.load_us() != load_before;
                }
                None => known.miss(),
            }

            self.known.insert(descriptor.id, known);
        }

        if has_new_load {
            self.follow_the_sum(view, figures, warm_us);
        }
        self.known.iter().filter_map(|(id, known)| Some((*id, known.class.clone()?))).collect()
    }

    /// Resets all smoothed loads to their measurements if the cluster's total load has changed.
    /// Otherwise, when the whole cluster gets busier or quieter, a mix of updated and outdated
    /// smoothed loads would look like an imbalance.
    fn follow_the_sum(
        &mut self,
        view: &View,
        figures: &BTreeMap<PartitionId, Figures>,
        warm_us: u64,
    ) {
        let now_us = |id: &PartitionId| Some(Load::of(figures.get(id)?, view).now_us);
        let heard = self
            .known
            .iter_mut()
            .filter_map(|(id, known)| Some((known.class.as_mut()?, now_us(id)?)));
        let warm: Vec<_> = heard.filter(|(class, _)| class.load_us > 0).collect();
        let judged: u128 = warm.iter().map(|(class, _)| u128::from(class.load_us)).sum();
        let measured: u128 = warm.iter().map(|(_, measured)| u128::from(*measured)).sum();
        if judged.abs_diff(measured) > judged / SUM_SLACK_PARTS {
            warm.into_iter().for_each(|(class, measured)| {
                class.load_us = if measured < warm_us { 0 } else { measured }
            });
        }
    }
}

impl Known {
    fn load_us(&self) -> u64 {
        self.class.as_ref().map_or(0, |class| class.load_us)
    }

    fn hear(&mut self, figures: &Figures, limits: Limits, view: &View) {
        let load = Load::of(figures, view);
        self.silent = 0;

        let before = self.class.take();
        let peak_before = before.as_ref().and_then(|class| class.peak_load_us);
        let with_entries_before = before.as_ref().and_then(|class| class.peak_with_entries_us);
        let peak_apply_before = before.as_ref().map(|class| class.peak_apply_us);
        let before = before.as_ref().filter(|class| !class.is_awaited);

        // A new leader has not measured a peak load yet, so the former leader's peak still counts.
        // Otherwise, moving the leader's replica to prepare a merge would cancel that merge.
        let peak = load.peak_us.or(peak_before.map(|peak| peak.max(load.now_us)));
        let with_entries =
            figures.peak_load_us.or(with_entries_before).map(|peak| peak.max(figures.load_us));
        let peak_apply =
            figures.peak_apply_us.unwrap_or(peak_apply_before.unwrap_or(0).max(figures.apply_us));
        let (counted_bytes, middle, lease_percent) = if view.has_adaptive_size() {
            (stored_bytes(figures), &figures.stored_cut, figures.lease_percent)
        } else {
            (figures.size_bytes, &figures.size_cut, 0)
        };

        let too_large = limits
            .split_bytes
            .filter(|(limit, _)| counted_bytes > *limit)
            .map(|(_, reason)| reason);
        let too_full = (lease_percent > LEASE_PERCENT_MAX).then_some(BoundaryReason::Leases);
        let (size_cut, size_reason) =
            middle.clone().zip(too_large).or(figures.lease_cut.clone().zip(too_full)).unzip();
        self.class = Some(Class {
            size_bytes: steady(before.map(|class| class.size_bytes), figures.size_bytes),
            load_us: self.load(before.map(|class| class.load_us), load.now_us, limits.warm_us()),
            peak_load_us: peak.map(|peak| steady(peak_before, peak)),
            size_cut,
            load_cut: load_cut(before, &load),
            writes_at_end: figures.writes_at_end,
            is_awaited: false,
            may_be_requested: false,
            is_merge_postponed: false,
            counted_bytes: steady(before.map(|class| class.counted_bytes), counted_bytes),
            peak_with_entries_us: with_entries.map(|peak| steady(with_entries_before, peak)),
            size_reason: size_reason.unwrap_or_default(),
            apply_us: steady(before.map(|class| class.apply_us), figures.apply_us),
            peak_apply_us: steady(peak_apply_before, peak_apply),
            lease_percent,
            limits,
        });
    }

    fn load(&mut self, judged: Option<u64>, measured: u64, warm_us: u64) -> u64 {
        let fresh = if measured < warm_us { 0 } else { measured };
        let Some(judged) = judged else { return fresh };
        let stays = if judged == 0 {
            measured <= warm_us.saturating_add(warm_us / 4)
        } else {
            is_near(judged, measured)
        };
        self.away = if stays { 0 } else { self.away + 1 };
        if self.away < ROUNDS_TO_CHANGE {
            return judged;
        }
        self.away = 0;
        fresh
    }

    /// Handles a round without measurements. Sizes and loads are kept for a while, but split keys
    /// are dropped immediately, so that no split is based on stale data.
    fn miss(&mut self) {
        self.silent = self.silent.saturating_add(1);
        let is_kept = |class: &Class| {
            self.silent <= if class.is_awaited { ROUNDS_TO_AWAIT } else { ROUNDS_TO_FORGET }
        };
        self.class = self.class.take().filter(is_kept).map(|class| Class {
            size_cut: None,
            load_cut: None,
            ..class
        });
    }
}

/// Returns the placeholder values for a partition whose range has changed and that has no
/// measurements yet. A merged partition inherits the sum of its two parts' peak loads, so that it
/// can merge with its next neighbour without being observed for another ten minutes.
fn awaited(descriptor: &Descriptor, before: &BTreeMap<PartitionId, Known>) -> Class {
    let inherited = || {
        let left =
            before.get(&descriptor.id).filter(|left| left.range.start == descriptor.range.start)?;
        let rest = KeyRange::new(left.range.end.clone(), descriptor.range.end.clone());
        let right =
            before.values().find(|right| right.range == rest && left.range != descriptor.range)?;
        let left = left.class.as_ref()?;
        let right = right.class.as_ref()?;
        Some((
            left.peak_load_us?.saturating_add(right.peak_load_us?),
            left.peak_apply_us.saturating_add(right.peak_apply_us),
        ))
    };
    let (peak_load_us, peak_apply_us) = inherited().unzip();
    Class {
        is_awaited: true,
        peak_load_us,
        peak_apply_us: peak_apply_us.unwrap_or(0),
        ..Class::default()
    }
}

fn stored_bytes(figures: &Figures) -> u64 {
    figures.stored_bytes.unwrap_or(figures.size_bytes)
}

/// The measurements that are compared with the load limit.
struct Load<'a> {
    now_us: u64,
    peak_us: Option<u64>,
    /// The split key, and the load to its left.
    split: Option<(&'a Bytes, u64)>,
}

impl<'a> Load<'a> {
    fn of(figures: &'a Figures, view: &View) -> Self {
        if view.has_adaptive_load() {
            let split = figures.calls_cut.as_ref().map(|at| (at, figures.left_calls_us));
            return Self { now_us: figures.calls_us, peak_us: figures.peak_calls_us, split };
        }
        let split = if let Some(Hot::Cut { at, left_load_us }) = &figures.hot {
            Some((at, *left_load_us))
        } else {
            None
        };
        Self { now_us: figures.load_us, peak_us: figures.peak_load_us, split }
    }
}

fn load_cut(before: Option<&Class>, load: &Load<'_>) -> Option<(Bytes, u64)> {
    let (at, left_us) = load.split?;
    let share = left_us.saturating_mul(100).checked_div(load.now_us)?.min(100);
    let judged = before.and_then(|class| class.load_cut.as_ref()).map(|(_, share)| *share);
    Some((
        at.clone(),
        judged.filter(|judged| judged.abs_diff(share) <= SHARE_SLACK).unwrap_or(share),
    ))
}

fn steady(judged: Option<u64>, measured: u64) -> u64 {
    judged.filter(|judged| is_near(*judged, measured)).unwrap_or(measured)
}

/// Whether `measured` is 0.8 to 1.25 times `judged`.
fn is_near(judged: u64, measured: u64) -> bool {
    (judged - judged.div_ceil(5)..=judged.saturating_add(judged / 4)).contains(&measured)
}

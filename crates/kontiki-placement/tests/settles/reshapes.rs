//! Tests that planning also terminates with sizes and loads. At the end, no partition is too large,
//! nothing is left to merge, and the load is spread. No split is undone by a merge, and later
//! fluctuations of the measurements move nothing.

mod adaptive;

use std::collections::{BTreeMap, BTreeSet};

use kontiki_placement::{Classifier, Step, View, plan};
use kontiki_types::partitioning::{BoundaryReason, Figures, Hot, SplitLimit};
use kontiki_types::{
    Bytes, Descriptor, KeyRange, NamespaceId, NodeId, NodeInfo, PartitionId, PartitionMap, key,
};
use proptest::prelude::*;
use proptest::sample::subsequence;

use super::fill_caught_up;
use crate::world::carry_out;

const MIB: u64 = 1024 * 1024;
const SIZE_LIMIT_BYTES: u64 = 1024 * MIB;
const LOAD_LIMIT_US: u64 = 400_000;
/// The number of keys in a generated cluster.
const KEYS: u8 = 200;
const STEPS_MAX: usize = 600;
/// The number of rounds after which the smoothed values have caught up with the measurements.
const LOOKS: usize = 6;

/// A cluster, and the size and the load of each key.
#[derive(Clone, Debug)]
struct World {
    view: View,
    sizes: Vec<u64>,
    loads: Vec<u64>,
    /// For each key, these three fields hold the size of its old versions, its apply time, and its
    /// use of the limit on leases in thousandths.
    history: Vec<u64>,
    applies: Vec<u64>,
    leases: Vec<u64>,
    classifier: Classifier,
    /// The reasons for the splits so far.
    reasons: Vec<BoundaryReason>,
}

fn key_of(number: u8) -> Bytes {
    key::internal(NamespaceId::DEFAULT, &[number])
}

fn keys_of(descriptor: &Descriptor) -> std::ops::Range<usize> {
    let number = |key: &Bytes| usize::from(key[key.len() - 1]);
    number(&descriptor.range.start)..number(&descriptor.range.end)
}

/// Returns the split key that divides the partition's per-key `amounts` most evenly, and the sum to
/// its left.
fn middle(amounts: &[u64], descriptor: &Descriptor) -> Option<(Bytes, u64)> {
    let keys = keys_of(descriptor);
    let all = amounts[keys.clone()].iter().sum::<u64>();
    let mut left = 0;
    let cuts = keys.skip(1).map(|at| {
        left += amounts[at - 1];
        (at, left)
    });
    cuts.filter(|(_, left)| (1..all).contains(left))
        .min_by_key(|(_, left)| left.abs_diff(all / 2))
        .map(|(at, left)| (key_of(at as u8), left))
}

impl World {
    fn new(nodes: u64, cuts: &[u8], sizes: Vec<u64>, loads: Vec<u64>) -> Self {
        let infos = (1..=nodes).map(|id| NodeInfo {
            id: NodeId(id),
            addr: format!("host{id}:7600"),
            ..NodeInfo::default()
        });
        let mut view =
            View { map: PartitionMap::new(vec![], infos.collect()), factor: 3, ..View::default() };
        view.alive = (1..=nodes).map(NodeId).collect();
        view.settings.split_size = SplitLimit::At(SIZE_LIMIT_BYTES);
        view.settings.split_load = SplitLimit::At(LOAD_LIMIT_US / 1000);
        let bounds: Vec<_> = [&[0], cuts, &[KEYS]].concat();
        for (id, pair) in (2..).zip(bounds.windows(2)) {
            let held: Vec<_> =
                (0..3).map(|at| NodeId((u64::from(pair[0]) + at) % nodes + 1)).collect();
            view.leaders.insert(PartitionId(id), held[0]);
            view.map.partitions.push(Descriptor::new(
                PartitionId(id),
                KeyRange::new(key_of(pair[0]), key_of(pair[1])),
                &held,
            ));
        }
        let [history, applies, leases] = [(); 3].map(|()| vec![0; usize::from(KEYS)]);
        Self {
            view,
            sizes,
            loads,
            history,
            applies,
            leases,
            classifier: Classifier::default(),
            reasons: Vec::new(),
        }
    }

    /// Returns the measurements that a long-running leader would report.
    fn figures(&self, descriptor: &Descriptor) -> Figures {
        let mut figures = Figures::default();
        figures.size_bytes = self.sizes[keys_of(descriptor)].iter().sum();
        figures.size_cut = middle(&self.sizes, descriptor).map(|(at, _)| at);
        figures.load_us = self.loads[keys_of(descriptor)].iter().sum();
        figures.peak_load_us = Some(figures.load_us);
        let sum = |amounts: &[u64]| amounts[keys_of(descriptor)].iter().sum::<u64>();
        figures.stored_bytes = Some(figures.size_bytes + sum(&self.history));
        figures.apply_us = sum(&self.applies);
        let stored: Vec<_> =
            self.sizes.iter().zip(&self.history).map(|(live, old)| live + old).collect();
        figures.stored_cut = middle(&stored, descriptor).map(|(at, _)| at);
        figures.calls_us = figures.load_us;
        figures.peak_calls_us = figures.peak_load_us;
        figures.peak_apply_us = Some(figures.apply_us);
        figures.lease_percent = sum(&self.leases) / 10;
        figures.lease_cut = middle(&self.leases, descriptor).map(|(at, _)| at);
        let is_good =
            |(_, left): &(Bytes, u64)| (*left).min(figures.load_us - left) * 4 >= figures.load_us;
        figures.hot = middle(&self.loads, descriptor)
            .filter(is_good)
            .map(|(at, left_load_us)| Hot::Cut { at, left_load_us });
        if let Some(Hot::Cut { at, left_load_us }) = &figures.hot {
            figures.calls_cut = Some(at.clone());
            figures.left_calls_us = *left_load_us;
        }
        figures
    }

    fn all_figures(&self) -> BTreeMap<PartitionId, Figures> {
        self.view
            .map
            .partitions
            .iter()
            .map(|descriptor| (descriptor.id, self.figures(descriptor)))
            .collect()
    }

    fn plan(&mut self, figures: &BTreeMap<PartitionId, Figures>, looks: usize) -> Option<Step> {
        fill_caught_up(&mut self.view);
        (0..looks).for_each(|_| self.view.classes = self.classifier.judge(&self.view, figures));
        plan(&self.view)
    }

    fn settle(&mut self) -> Result<(), TestCaseError> {
        let mut made = BTreeSet::new();
        let mut removed = BTreeSet::new();
        let mut steps = Vec::new();
        let mut merged = BTreeSet::new();

        while let Some(step) = self.plan(&self.all_figures(), 1) {
            match &step {
                Step::Split { partition, at, reason, .. } => {
                    prop_assert!(
                        !merged.contains(partition),
                        "the result of a merge is split: {step:?} after {steps:?}"
                    );
                    self.reasons.push(reason.explain(&self.view, *partition));
                    made.insert(at.clone());
                }
                Step::Merge { left, right } => {
                    // Forget the absorbed partition's id, because the model may reuse it for the
                    // child of a later split.
                    merged.remove(&right.partition);
                    merged.insert(left.partition);
                    removed.extend(
                        self.view.map.get(right.partition).map(|gone| gone.range.start.clone()),
                    )
                }
                _ => {}
            }

            carry_out(&mut self.view, &step)
                .map_err(|why| TestCaseError::fail(format!("{step:?}: {why}")))?;
            steps.push(step);
            prop_assert!(
                steps.len() < STEPS_MAX,
                "it does not end: {:?}",
                &steps[STEPS_MAX - 12..]
            );
        }

        // With adaptive limits, the small remainders of two splits may be merged with each other.
        prop_assert!(
            [self.view.settings.split_size, self.view.settings.split_load]
                .contains(&SplitLimit::Auto)
                || made.is_disjoint(&removed),
            "cuts were made and removed: {steps:?}"
        );
        prop_assert!(removed.is_disjoint(&self.view.cuts), "a user's cut was removed: {steps:?}");
        Ok(())
    }
}

/// Generates a size or load for each key, in runs of zero, small and large values.
fn amounts(much: u64) -> impl Strategy<Value = Vec<u64>> {
    let level = prop_oneof![2 => Just(0), 2 => 0..much / 100, 1 => 0..much];
    prop::collection::vec(level, 20)
        .prop_map(|levels| (0..usize::from(KEYS)).map(|key| levels[key / 10]).collect())
}

fn a_world() -> impl Strategy<Value = World> {
    let cuts = subsequence(Vec::from_iter(1..KEYS), 0..12);
    (3..=6_u64, cuts, amounts(200 * MIB), amounts(60_000), any::<bool>()).prop_map(
        |(nodes, cuts, sizes, loads, merge)| {
            let mut world = World::new(nodes, &cuts, sizes, loads);
            world.view.settings.merge = merge;
            world.view.cuts =
                cuts.iter().filter(|cut| *cut % 4 == 0).map(|cut| key_of(*cut)).collect();
            world
        },
    )
}

/// Generates one partition on three nodes, with a Zipfian load. The keys' popularity ranks are in
/// key order or shuffled.
fn a_zipfian_world() -> impl Strategy<Value = World> {
    let ranks = Vec::from_iter(1..=u64::from(KEYS));
    (
        prop_oneof![Just(ranks.clone()), Just(ranks).prop_shuffle()],
        LOAD_LIMIT_US + 1000..20 * LOAD_LIMIT_US,
    )
        .prop_map(|(ranks, all)| {
            let sum: f64 = ranks.iter().map(|rank| 1.0 / *rank as f64).sum();
            let loads = ranks.iter().map(|rank| (all as f64 / sum / *rank as f64) as u64).collect();
            World::new(3, &[], vec![1; ranks.len()], loads)
        })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 400,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn sizes_and_loads_settle_and_stay_settled(
        mut world in a_world(),
        percents in prop::collection::vec(80..=125_u64, 32)
    ) {
        world.settle()?;
        let mut figures = world.all_figures();
        prop_assert!(
            figures.values().all(|figures| figures.size_bytes <= SIZE_LIMIT_BYTES),
            "{figures:?}"
        );
        for pair in world
            .view
            .map
            .partitions
            .windows(2)
            .filter(|pair| !world.view.cuts.contains(&pair[1].range.start))
        {
            let (left, right) = (&figures[&pair[0].id], &figures[&pair[1].id]);
            let is_small = left.size_bytes + right.size_bytes <= SIZE_LIMIT_BYTES / 8;
            let is_cold = left.load_us + right.load_us <= LOAD_LIMIT_US / 20;
            prop_assert!(
                !(world.view.settings.merge && is_small && is_cold),
                "{pair:?} were not merged"
            );
        }
        for (figures, percent) in figures.values_mut().zip(percents.iter().cycle()) {
            // A partition above the size limit is always split, so the fluctuating size is capped
            // at the limit.
            figures.size_bytes = (figures.size_bytes * percent / 100).min(SIZE_LIMIT_BYTES);
            figures.load_us = figures.load_us * percent / 100;
            figures.peak_load_us = Some(figures.load_us);
            if let Some(Hot::Cut { left_load_us, .. }) = &mut figures.hot {
                *left_load_us = *left_load_us * percent / 100;
            }
        }
        prop_assert_eq!(world.plan(&figures, LOOKS), None);
    }

    #[test]
    fn under_zipfian_load_no_node_leads_one_and_a_half_times_the_mean(
        mut world in a_zipfian_world()
    ) {
        world.settle()?;
        let mut led: BTreeMap<NodeId, u64> = BTreeMap::new();
        for (partition, figures) in world.all_figures() {
            *led.entry(world.view.leaders[&partition]).or_default() += figures.load_us;
        }
        let all: u64 = led.values().sum();
        prop_assert!(led.values().all(|load| load * 3 * 2 < all * 3), "{led:?}");
        prop_assert!(
            world.view.map.partitions.len() <= 16,
            "{} partitions",
            world.view.map.partitions.len()
        );
    }
}

#[test]
fn two_looks_agree_on_a_split_whose_key_has_moved() {
    let mut world =
        World::new(3, &[100], vec![20 * MIB; usize::from(KEYS)], vec![0; usize::from(KEYS)]);
    let first = world.plan(&world.all_figures(), 1).expect("a split");
    world.sizes[0] = 500 * MIB;
    // The other partition grows faster.
    world.sizes[150] = 900 * MIB;
    let second = world.plan(&world.all_figures(), 1).expect("a split");
    assert!(first != second && first.is_same_decision(&second), "{first:?}, {second:?}");
    carry_out(&mut world.view, &second).expect("split");
    assert!(!world.plan(&world.all_figures(), 1).expect("another split").is_same_decision(&second));
}

#[test]
fn nothing_is_balanced_until_new_bounds_have_figures_or_ten_looks_have_passed() {
    let mut world = World::new(3, &[], vec![0; usize::from(KEYS)], vec![2100; usize::from(KEYS)]);
    let split = world.plan(&world.all_figures(), 1).expect("a split");
    carry_out(&mut world.view, &split).expect("split");
    world.view.leaders.values_mut().for_each(|leader| *leader = NodeId(1));
    assert_eq!(world.plan(&BTreeMap::new(), 10), None);
    assert!(matches!(world.plan(&BTreeMap::new(), 1), Some(Step::TransferLeader { .. })));
}

//! Tests the adaptive limits, with the settings of a new cluster. A partition must be split only if
//! that helps, and neighbours must be merged once the split no longer helps.

use kontiki_placement::{Step, plan};
use kontiki_types::partitioning::{BoundaryReason, Capacity, SplitLimit};
use kontiki_types::{Bytes, KeyRange, NodeId, PartitionId};
use proptest::prelude::*;
use proptest::sample::subsequence;

use super::{KEYS, LOOKS, MIB, World, amounts, key_of};
use crate::world::carry_out;

const GIB: u64 = 1024 * MIB;
const TEN_GB: u64 = 10_000_000_000;
const CORE_US: u64 = 1_000_000;

/// Spreads an amount evenly over the keys.
fn even(all: u64) -> Vec<u64> {
    vec![all / u64::from(KEYS); usize::from(KEYS)]
}

/// The split keys of 32 partitions.
fn many_cuts() -> Vec<u8> {
    (1..32).map(|number| number * 6).collect()
}

impl World {
    /// Returns an empty, idle cluster whose nodes have four cores and a large disk.
    fn adaptive(nodes: u64, cuts: &[u8]) -> Self {
        let mut world = Self::new(nodes, cuts, even(0), even(0));
        world.view.settings.split_load = SplitLimit::Auto;
        world.view.settings.split_size = SplitLimit::Auto;
        world.view.settings.merge = true;
        (1..=nodes).for_each(|node| world.equip(node, 4, (1000, 900)));
        world
    }

    fn equip(&mut self, node: u64, cores: u32, (disk_gib, free_gib): (u64, u64)) {
        let mut capacity = Capacity::default();
        capacity.millicores = Some(cores * 1000);
        capacity.disk_bytes = Some(disk_gib * GIB);
        capacity.disk_free_bytes = Some(free_gib * GIB);
        self.classifier.note_capacity(NodeId(node), capacity);
    }

    fn on_one_host(mut self) -> Self {
        self.view.map.nodes.iter_mut().for_each(|node| node.addr = format!("host:{}", node.id.0));
        self
    }

    /// Lets the smoothed values catch up, executes the plan to its end, and returns the number of
    /// partitions.
    #[track_caller]
    fn partitions(&mut self) -> usize {
        self.plan(&self.all_figures(), LOOKS);
        self.settle().expect("it settles");
        self.view.map.partitions.len()
    }

    /// Returns the highest value of `of_node` over all nodes, as a percentage of the mean.
    fn most_percent(&self, of_node: impl Fn(NodeId) -> u64) -> u64 {
        let all: Vec<_> = self.view.map.nodes.iter().map(|node| of_node(node.id)).collect();
        all.iter().max().expect("a node") * 100 * all.len() as u64 / all.iter().sum::<u64>()
    }

    fn fullest_percent(&self) -> u64 {
        let held = |node| {
            self.view
                .map
                .partitions
                .iter()
                .filter(move |descriptor| descriptor.replica_on(node).is_some())
        };
        self.most_percent(|node| {
            held(node).filter_map(|descriptor| self.figures(descriptor).stored_bytes).sum()
        })
    }

    /// Fills the store to ten GB in small steps, at all keys at once or in key order.
    fn grow(&mut self, is_in_order: bool) {
        for step in 1..=50 {
            self.sizes = even(if is_in_order { TEN_GB } else { TEN_GB * step / 50 });
            self.sizes[if is_in_order { step as usize * 4 } else { usize::from(KEYS) }..].fill(0);
            self.partitions();
        }
    }
}

#[test]
fn ten_gb_on_three_nodes_stay_one_partition() {
    for is_in_order in [false, true] {
        let mut world = World::adaptive(3, &[]);
        world.grow(is_in_order);
        assert_eq!((world.partitions(), world.reasons), (1, vec![]));
    }
}

#[test]
fn ten_gb_on_five_nodes_are_a_few_partitions_and_balanced() {
    for is_in_order in [false, true] {
        let mut world = World::adaptive(5, &[]);
        world.grow(is_in_order);
        assert!(world.partitions() <= 4 && world.fullest_percent() < 150, "{:?}", world.view.map);
        assert!(
            world.reasons.iter().all(|reason| *reason == BoundaryReason::Balance),
            "{:?}",
            world.reasons
        );
    }
}

#[test]
fn half_full_disks_are_balanced_with_finer_partitions() {
    let partitions = |free_gib| {
        let mut world = World::adaptive(5, &[]);
        world.equip(1, 4, (1000, free_gib));
        world.sizes = even(40 * GIB);
        world.partitions()
    };
    assert_eq!([partitions(501), partitions(499)], [4, 8]);
}

#[test]
fn the_ceiling_counts_old_versions_and_follows_the_smallest_disk() {
    let partitions = |live_gib, old_gib, disk_gib| {
        let mut world = World::adaptive(3, &[]);
        world.equip(2, 4, (disk_gib, disk_gib));
        world.sizes = even(live_gib * GIB);
        world.history = even(old_gib * GIB);
        let count = world.partitions();
        assert_eq!(world.reasons, vec![BoundaryReason::Size; count - 1]);
        count
    };
    assert_eq!(
        [partitions(15, 0, 1000), partitions(17, 0, 1000), partitions(2, 15, 1000)],
        [1, 2, 2]
    );
    assert_eq!(partitions(15, 0, 40), 4, "an eighth of the disk is 5 GiB");
    assert_eq!(partitions(1, 0, 1), 2, "the ceiling is at least 512 MiB");
}

#[test]
fn explicit_limits_and_lower_levels_keep_their_meaning() {
    let partitions = |change: fn(&mut World)| {
        let mut world = World::adaptive(3, &[]);
        world.sizes = even(4 * GIB);
        world.history = even(4 * GIB);
        change(&mut world);
        world.partitions()
    };
    assert_eq!(partitions(|_| {}), 1);
    assert_eq!(partitions(|world| world.view.settings.split_size = SplitLimit::At(GIB)), 4);
    assert_eq!(partitions(|world| world.loads = even(CORE_US / 2)), 1);
    assert!(
        partitions(|world| (world.loads, world.view.settings.split_load) =
            (even(CORE_US / 2), SplitLimit::At(400)))
            > 1
    );
    assert_eq!(
        partitions(
            |world| (world.leases, world.view.settings.split_size) = (even(800), SplitLimit::Off)
        ),
        1
    );
}

#[test]
fn a_leader_is_relieved_once_it_uses_most_of_its_cores_and_another_host_can_help() {
    let partitions = |mut world: World, percent_of_cores: u64| {
        world.loads = even(4 * CORE_US * percent_of_cores / 100);
        world.partitions()
    };
    assert_eq!(partitions(World::adaptive(3, &[]), 55), 1);
    assert!(partitions(World::adaptive(3, &[]), 65) >= 3);
    assert_eq!(partitions(World::adaptive(3, &[]).on_one_host(), 95), 1);
}

#[test]
fn a_busy_apply_is_split_also_on_one_host_if_a_core_is_idle() {
    let reasons = |cores, apply_us| {
        let mut world = World::adaptive(3, &[]).on_one_host();
        (1..=3).for_each(|node| world.equip(node, cores, (1000, 900)));
        world.loads = even(CORE_US / 2);
        world.applies = even(apply_us);
        world.partitions();
        world.reasons
    };
    assert_eq!(
        [reasons(4, 550_000), reasons(4, 650_000), reasons(2, 650_000)],
        [vec![], vec![BoundaryReason::Apply], vec![]]
    );
}

#[test]
fn leases_split_a_partition_above_half_of_their_limit_and_merge_below_a_quarter() {
    let mut world = World::adaptive(3, &[]);
    for (thousandths, partitions) in [(400, 1), (600, 2), (400, 2), (200, 1)] {
        world.leases = even(thousandths);
        assert_eq!(world.partitions(), partitions, "at {thousandths}");
    }
    assert_eq!(world.reasons, [BoundaryReason::Leases]);
}

#[test]
fn many_partitions_merge_down_under_load_except_at_a_requested_key() {
    let mut world = World::adaptive(3, &many_cuts());
    world.sizes = even(6 * GIB);
    world.loads = even(CORE_US);
    world.view.settings.merge = false;
    assert_eq!(world.partitions(), 32);
    world.view.settings.merge = true;
    world.view.cuts = [key_of(60)].into();
    assert_eq!(world.partitions(), 2);
    assert_eq!(world.view.map.partitions[1].range.start, key_of(60));
}

#[test]
fn the_result_of_a_merge_need_not_be_observed_again_and_one_pair_is_merged_at_a_time() {
    let mut world = World::adaptive(3, &many_cuts());
    world.plan(&world.all_figures(), 1);
    // From now on, no leader reports a peak load, as is the case after a merge or a leader
    // transfer.
    while let Some(step) = {
        let mut figures = world.all_figures();
        figures.values_mut().for_each(|figures| {
            figures.peak_calls_us = None;
            figures.peak_apply_us = None;
        });
        world.plan(&figures, 1)
    } {
        carry_out(&mut world.view, &step).expect("it can be done");
        if let Step::Merge { left, .. } = step {
            let mut figures = world.all_figures();
            figures.remove(&left.partition);
            assert_eq!(world.plan(&figures, 1), None, "the last merge has not settled");
        }
    }
    assert_eq!(world.view.map.partitions.len(), 1);
}

#[test]
fn the_system_partition_keeps_its_leader_while_merges_are_due() {
    let moved_first = |merge| {
        let mut world = World::adaptive(3, &[30, 60, 90]);
        world.view.settings.merge = merge;
        let figures = world.all_figures();
        world.plan(&figures, 1);
        let mut system = world.view.map.partitions[0].clone();
        system.id = PartitionId::SYSTEM;
        system.range = KeyRange::new(Bytes::new(), system.range.start.clone());
        world.view.map.partitions.insert(0, system);
        world.view.leaders =
            world.view.map.partitions.iter().map(|descriptor| (descriptor.id, NodeId(2))).collect();
        let Some(Step::TransferLeader { partition, .. }) = world.plan(&figures, 0) else {
            panic!("one node leads all")
        };
        partition
    };
    assert_eq!(moved_first(false), PartitionId::SYSTEM);
    assert_ne!(moved_first(true), PartitionId::SYSTEM);
}

#[test]
fn a_split_for_size_divides_the_stored_bytes() {
    let mut world = World::adaptive(3, &[]);
    world.sizes = even(GIB);
    world.history[..2].fill(9 * GIB);
    assert_eq!(world.partitions(), 2);
    assert_eq!(world.view.map.partitions[1].range.start, key_of(1));
}

#[test]
fn old_versions_move_no_replica() {
    let mut world = World::adaptive(5, &[40, 80, 120, 160]);
    world.sizes = even(5 * GIB);
    world.view.settings.merge = false;
    assert_eq!(world.partitions(), 5);
    world.history[0] = 5 * GIB / 2;
    assert_eq!(world.plan(&world.all_figures(), LOOKS), None);
}

#[test]
fn log_entries_cause_no_split() {
    let mut world = World::adaptive(3, &[]);
    world.loads = even(4 * CORE_US);
    let mut figures = world.all_figures();
    figures.values_mut().for_each(|figures| {
        figures.calls_us = CORE_US;
        figures.left_calls_us = CORE_US / 2;
    });
    assert_eq!(world.plan(&figures, LOOKS), None);
}

#[test]
fn a_boundary_that_may_be_requested_is_merged_only_below_the_fixed_limits() {
    let is_merged = |may_be_requested, mib: u64, with_entries_us: u64| {
        let mut world = World::adaptive(3, &[100]);
        world.sizes = even(mib * MIB);
        let mut figures = world.all_figures();
        figures.values_mut().for_each(|figures| figures.peak_load_us = Some(with_entries_us / 2));
        world.plan(&figures, LOOKS);
        world.view.classes.values_mut().for_each(|class| class.may_be_requested = may_be_requested);
        matches!(plan(&world.view), Some(Step::Merge { .. }))
    };
    assert!(is_merged(false, 70, 22_000) && is_merged(true, 60, 18_000));
    assert!(!is_merged(true, 70, 0) && !is_merged(true, 0, 22_000));
}

#[test]
fn a_postponed_merge_lets_the_next_pair_go_first() {
    let mut world = World::adaptive(3, &[30, 60, 90]);
    world.view.settings.merge = false;
    assert_eq!(world.partitions(), 4);
    world.view.settings.merge = true;
    let mut postpone_next = || {
        let Some(Step::Merge { right, .. }) = plan(&world.view) else { return None };
        world.view.classes.get_mut(&right.partition)?.is_merge_postponed = true;
        Some(right.partition.0)
    };
    assert_eq!([postpone_next(), postpone_next(), postpone_next()], [Some(3), Some(5), None]);
}

fn a_world() -> impl Strategy<Value = World> {
    let cuts = subsequence(Vec::from_iter(1..KEYS), 0..24);
    let machines = prop::collection::vec((1..=8_u32, 64..400_u64, 0..=100_u64), 3..=6);
    let leases =
        amounts(300).prop_map(|all| all.into_iter().map(|amount| amount / 10).collect::<Vec<_>>());
    let figures = (amounts(GIB), amounts(GIB / 4), amounts(100_000), amounts(40_000), leases);
    (cuts, machines, figures).prop_map(|(cuts, machines, figures)| {
        let mut world = World::adaptive(machines.len() as u64, &cuts);
        for (node, (cores, disk_gib, free_percent)) in (1..).zip(machines) {
            world.equip(node, cores, (disk_gib, disk_gib * free_percent / 100));
        }
        (world.sizes, world.history, world.loads, world.applies, world.leases) = figures;
        world.view.cuts = cuts.iter().filter(|cut| *cut % 4 == 0).map(|cut| key_of(*cut)).collect();
        world
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn adaptive_limits_settle_and_fluctuating_loads_move_nothing(
        mut world in a_world(),
        percents in prop::collection::vec(80..=125_u64, 32)
    ) {
        world.settle()?;
        let mut figures = world.all_figures();
        let is_within_limits = |(bytes, leases, has_cut): (Option<u64>, u64, bool)| {
            (bytes <= Some(16 * GIB) || !has_cut) && leases <= 50
        };
        prop_assert!(
            figures
                .values()
                .map(|one| (one.stored_bytes, one.lease_percent, one.stored_cut.is_some()))
                .all(is_within_limits)
        );
        for (figures, percent) in figures.values_mut().zip(percents.iter().cycle()) {
            figures.calls_us = figures.calls_us * percent / 100;
            figures.apply_us = figures.apply_us * percent / 100;
            figures.peak_calls_us = Some(figures.calls_us);
            figures.peak_apply_us = Some(figures.apply_us);
            figures.left_calls_us = figures.left_calls_us * percent / 100;
        }
        prop_assert_eq!(world.plan(&figures, LOOKS), None);
    }

    #[test]
    fn ten_gb_on_five_nodes_are_balanced_from_any_split_keys(
        cuts in subsequence(Vec::from_iter(1..KEYS), 0..32)
    ) {
        let mut world = World::adaptive(5, &cuts);
        world.sizes = even(TEN_GB);
        world.settle()?;
        prop_assert!(world.fullest_percent() < 150, "{:?}", world.view.map);
        prop_assert!(world.view.map.partitions.len() <= 9, "{:?}", world.view.map);
    }

    #[test]
    fn zipfian_load_that_saturates_a_leader_is_spread(
        ranks in Just(Vec::from_iter(1..=u64::from(KEYS))).prop_shuffle(),
        percent in 62..300_u64
    ) {
        let mut world = World::adaptive(3, &[]);
        let sum: f64 = ranks.iter().map(|rank| 1.0 / *rank as f64).sum();
        world.loads = ranks
            .iter()
            .map(|rank| ((4 * CORE_US * percent / 100) as f64 / sum / *rank as f64) as u64)
            .collect();
        world.settle()?;
        let figures = world.all_figures();
        let led = |node| {
            figures
                .iter()
                .filter(|(id, _)| world.view.leaders[*id] == node)
                .map(|(_, one)| one.load_us)
                .sum()
        };
        prop_assert!(world.most_percent(led) < 150 && figures.len() <= 16, "{figures:?}");
        world.loads = even(0);
        prop_assert_eq!(world.partitions(), 1, "the reason is gone");
    }
}

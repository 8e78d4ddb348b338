//! Orders the planning rules by priority, and combines their steps into rounds.

use std::collections::BTreeSet;
use std::mem::discriminant;

use kontiki_types::PartitionId;

use crate::leaders::Wanted;
use crate::{Step, View, change, leaders, learners, merges, replicas, splits};

/// A round has at most one step for this many partitions, which limits the share of the keys that
/// it disturbs at once.
const PARTITIONS_PER_STEP: usize = 32;

/// Returns the next step towards a well-placed cluster, or `None` if no step is worth its
/// disruption.
///
/// The cost of a view is the following list, compared lexicographically. Every step strictly lowers
/// it.
///
/// 1. Replica changes that can never finish, because a joining replica's node is dead or being
///    removed. They are cancelled.
/// 2. Replicas on nodes that are lost, dead or leaving.
/// 3. Boundaries between different replication factors that lie inside a partition, then missing or
///    surplus voters, then surplus or missing learners.
/// 4. Leaving or lost nodes that hold nothing and are not yet marked as gone.
/// 5. Partitions led by nodes that are leaving or slow.
/// 6. For each reason to split, the sum of squares over the partitions that it applies to: size
///    above the limit, leases near their limits, load, and time spent applying. A merge adds to no
///    sum, as its result is at most half of a split threshold.
/// 7. Boundaries between neighbours that should be merged, then the nodes that hold only one
///    partition of such a pair.
/// 8. Pairs of replicas of one partition in the same zone.
/// 9. The sum over nodes of the squared total weight of each node's replicas. A replica's weight
///    grows with its size.
/// 10. Leaders that a [`LeaderPolicy`](crate::LeaderPolicy) wants elsewhere, if one is used. Then
///     the sum over nodes of the squared total load of the partitions that each node leads.
/// 11. The sum over nodes of the squared number of partitions that each node leads.
/// 12. The number of leader transfers needed to lower the previous item.
/// 13. Partitions not led by their preferred leader, the descriptor's first voter.
///
/// No step for items 7 to 9 makes a quorum depend on nodes that are on probation (see
/// [`View::unproven`]).
///
/// Repeatedly planning and executing steps therefore terminates, as long as nothing else changes
/// the view.
pub fn plan(view: &View) -> Option<Step> {
    next(view, &Wanted::new())
}

fn next(with_learners: &View, wanted: &Wanted) -> Option<Step> {
    let view = &*with_learners.without_learners();
    replicas::cancel_change(view)
        .or_else(|| replicas::repair(view))
        .or_else(|| replicas::resize(view))
        .or_else(|| learners::adjust(with_learners))
        .or_else(|| replicas::gone(with_learners))
        .or_else(|| leaders::escape(view))
        .or_else(|| splits::by_factor(view))
        .or_else(|| splits::by_size(view))
        .or_else(|| splits::by_load(view))
        .or_else(|| splits::by_apply(view))
        .or_else(|| replicas::balance(view))
        .or_else(|| leaders::by_policy(view, wanted))
        .or_else(|| leaders::by_load(view))
        .or_else(|| splits::to_even_out(view))
        .or_else(|| leaders::spread(view))
        .or_else(|| merges::merge(with_learners))
}

/// Returns steps that may run concurrently. Each is the step that [`plan`] chooses once the earlier
/// ones have been accepted.
///
/// If there are several, they concern different partitions, and either all transfer leaders or all
/// add or move replicas. A lost zone calls for a number of steps that grows with the cluster, and
/// so does the cost of observing the cluster. With one step for each observation, the work would be
/// quadratic.
pub fn plan_round(view: &View) -> impl Iterator<Item = Step> {
    round(view.clone(), Wanted::new(), 1)
}

/// Plans a round. If it transfers leaders, it may have `transfer_factor` times the usual number of
/// steps.
pub(crate) fn round(
    mut view: View,
    wanted: Wanted,
    transfer_factor: usize,
) -> impl Iterator<Item = Step> {
    let steps_max = view.map.partitions.len().div_ceil(PARTITIONS_PER_STEP);
    let mut touched = BTreeSet::new();
    let mut last = None::<Step>;

    let steps = std::iter::from_fn(move || {
        if let Some(last) = &last {
            touched.insert(concurrent_on(last)?);
            let factor =
                if matches!(last, Step::TransferLeader { .. }) { transfer_factor } else { 1 };
            if touched.len() >= steps_max * factor {
                return None;
            }
            assume(&mut view, last)?;
        }
        let step = next(&view, &wanted)?;
        if let Some(last) = &last
            && (discriminant(last) != discriminant(&step)
                || touched.contains(&concurrent_on(&step)?))
        {
            return None;
        }
        last = Some(step.clone());
        Some(step)
    });
    steps.fuse()
}

/// Returns the step's partition, or `None` if the step must run alone. The driver checks each loss
/// of redundancy separately.
fn concurrent_on(step: &Step) -> Option<PartitionId> {
    match step {
        Step::TransferLeader { partition, .. } => Some(*partition),
        Step::ChangeReplicas { partition, add, .. } if !add.is_empty() => Some(*partition),
        _ => None,
    }
}

/// Changes the view as if the partition's leader had accepted the step.
fn assume(view: &mut View, step: &Step) -> Option<()> {
    match step {
        Step::TransferLeader { partition, to, .. } => *view.leaders.get_mut(partition)? = *to,
        Step::ChangeReplicas { partition, add, remove, .. } => {
            let descriptor =
                view.map.partitions.iter_mut().find(|descriptor| descriptor.id == *partition)?;
            *descriptor = change(descriptor, add, remove, &BTreeSet::new()).ok()?;
        }
        _ => return None,
    }
    Some(())
}

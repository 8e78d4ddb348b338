//! Balances leaders across nodes. A leaving or slow node leads nothing. All other live nodes lead
//! about the same number of partitions, because a leader spends more CPU time than a follower, on
//! proposals, replication and reads. Between two equally even distributions, the descriptor's first
//! voter is preferred as leader. That matches the cluster's initial layout and makes the outcome
//! predictable. All this applies only among the nodes that `policy` allows, which is often a single
//! one.
//!
//! Stability comes from a cost function, not from timers: only steps that lower the cost are taken.
//! The cost of a view is a list, compared in this order:
//!
//! 1. The number of partitions led by nodes that should not lead.
//! 2. The sum of the squared leader counts.
//! 3. The length of the shortest chain of transfers that lowers that sum.
//! 4. The number of partitions that are not led by their first voter.
//!
//! A transfer from a node that leads `x` partitions to a node that leads `y` changes the second
//! item by `2 (y - x + 1)`. It falls if `x >= y + 2`, and is unchanged if `x == y + 1`.
//!
//! ```text
//!   n1 leads 2 ── p1 ──> n2 leads 1 ── p3 ──> n4 leads 0       p1 has no replica on n4, so no single step evens this out
//!                        n2 leads 0 <───────  n4 leads 1       the last link first: as even as before, and the chain is one shorter
//!   n1 leads 1 ────────> n2 leads 1                            now it is a single step
//! ```
//!
//! When no such chain remains, no other distribution is more even, by the augmenting path argument
//! for matchings (Berge, 1957). The only remaining transfers return partitions to their first
//! voters.
//!
//! The above applies to partitions with negligible load. Partitions with a significant load are
//! balanced only by [`by_load`], which has priority in the cost. If leader counts and loads were
//! added into one number, many idle partitions on one node would force two hot partitions together
//! on another.
//!
//! While a partition is copying its data to a new replica, it keeps its leader if that node is fit
//! to lead, because a new leader would restart the snapshot transfer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use kontiki_types::{Descriptor, NodeId, PartitionId};

use crate::{Step, View, merges};

/// After a leader transfer, the target node's load as leader may be at most this percentage of the
/// source node's load before the transfer. A smaller gain is not worth an election.
const TAKER_PERCENT_MAX: u128 = 85;

/// The nodes that should lead each partition. Any voter may lead a partition without an entry.
pub(crate) type Wanted = BTreeMap<PartitionId, BTreeSet<NodeId>>;

/// The benefit of a leader transfer. Fields are compared in order, and larger is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Gain {
    /// The total load of the partitions that the target node already leads. Less is better. It is 0
    /// if the transferred partition has negligible load.
    taker_us: Reverse<u64>,
    /// How much more evenly leaders are spread: the source node's leader count, minus the target
    /// node's, minus 1.
    evenness: isize,
    /// 1 if the transfer returns leadership to the partition's preferred leader (its first voter),
    /// -1 if it moves leadership away from that node, and 0 otherwise.
    home: i8,
}

/// Returns the best leader transfer away from a node that should not lead.
pub(crate) fn escape(view: &View) -> Option<Step> {
    best(view, |_, from| !view.is_fit_to_lead(from), |_| true)
}

/// Returns the best leader transfer away from a node that is not `wanted`. The view must offer only
/// wanted nodes as targets.
pub(crate) fn by_policy(view: &View, wanted: &Wanted) -> Option<Step> {
    best(
        view,
        |of, from| {
            !of.is_changing() && wanted.get(&of.id).is_some_and(|nodes| !nodes.contains(&from))
        },
        |_| true,
    )
}

/// Returns the leader transfer that most reduces the sum of the nodes' squared loads.
pub(crate) fn by_load(view: &View) -> Option<Step> {
    if view.awaits_figures() {
        return None;
    }
    let loads = view.led_loads_us();
    let led_by = |node: NodeId| u128::from(loads.get(&node).copied().unwrap_or(0));
    let mut best: Option<(u128, Step)> = None;
    for descriptor in view
        .by_id()
        .into_iter()
        .filter(|descriptor| view.load_us(descriptor.id) > 0 && !view.is_filling(descriptor))
    {
        let Some(from) = view.leaders.get(&descriptor.id).copied() else { continue };
        let load = u128::from(view.load_us(descriptor.id));
        for to in view
            .takers(descriptor)
            .filter(|to| (led_by(*to) + load) * 100 <= led_by(from) * TAKER_PERCENT_MAX)
        {
            let gain = load * (led_by(from) - led_by(to) - load);
            if best.as_ref().is_none_or(|(known, _)| gain > *known) {
                best = Some((gain, Step::TransferLeader { partition: descriptor.id, from, to }));
            }
        }
    }
    best.map(|(_, step)| step)
}

/// Returns the best leader transfer that evens out leader counts or restores a preferred leader.
/// Ties go to the lowest partition id, then to the replica listed first.
pub(crate) fn spread(view: &View) -> Option<Step> {
    if view.awaits_figures() {
        return None;
    }
    // The system partition keeps its leader while merges are pending, because that leader remembers
    // the peak loads of merged partitions. A new leader would have to observe them for ten minutes
    // before it could continue merging.
    let is_merging = !merges::pairs(view).is_empty();
    let may_move = |of: &Descriptor| {
        view.load_us(of.id) == 0
            && !view.is_filling(of)
            && !(is_merging && of.id == PartitionId::SYSTEM)
    };
    let is_fit = |of: &Descriptor, from| view.is_fit_to_lead(from) && may_move(of);
    let evens_out = best(view, is_fit, |gain| gain.evenness > 0).or_else(|| chain(view, may_move));
    evens_out.or_else(|| best(view, is_fit, |gain| gain.evenness == 0 && gain.home > 0))
}

/// For each node, the partitions that it leads, paired with the nodes that could take them over.
type Transfers = BTreeMap<NodeId, Vec<(PartitionId, NodeId)>>;

/// Finds the shortest chain of leader transfers from some node to a node that leads at least two
/// fewer partitions, and returns the chain's last transfer. Each node in between leads one more
/// partition than the last node, or there would be a shorter chain. The transfer therefore leaves
/// the distribution equally even, and shortens the remaining chain.
fn chain(view: &View, may_move: impl Fn(&Descriptor) -> bool) -> Option<Step> {
    let counts = view.leads();
    let fewest = counts.values().min()?;
    let mut crowded = counts
        .iter()
        .filter(|(node, count)| **count >= fewest + 2 && view.is_fit_to_lead(**node))
        .peekable();
    crowded.peek()?;
    let mut transfers = Transfers::new();
    for descriptor in view.by_id().into_iter().filter(|descriptor| may_move(descriptor)) {
        let Some(from) = view.leaders.get(&descriptor.id) else { continue };
        transfers
            .entry(*from)
            .or_default()
            .extend(view.takers(descriptor).map(|to| (descriptor.id, to)));
    }
    let chains = crowded.filter_map(|(from, _)| shortest(&transfers, &counts, *from));
    chains.min_by_key(|(length, _)| *length).map(|(_, last)| last)
}

/// Returns the length and the last transfer of the shortest chain of leader transfers from `first`
/// to a node that leads at least two fewer partitions.
fn shortest(
    transfers: &Transfers,
    counts: &BTreeMap<NodeId, usize>,
    first: NodeId,
) -> Option<(usize, Step)> {
    let mut seen = BTreeSet::from([first]);
    let mut reached = vec![first];
    let mut length = 0;
    while !reached.is_empty() {
        length += 1;
        let mut next = Vec::new();
        for from in reached {
            for (partition, to) in
                transfers.get(&from).into_iter().flatten().filter(|(_, to)| seen.insert(*to))
            {
                if leads(counts, first) >= leads(counts, *to) + 2 {
                    return Some((
                        length,
                        Step::TransferLeader { partition: *partition, from, to: *to },
                    ));
                }
                next.push(*to);
            }
        }
        reached = next;
    }
    None
}

fn best(
    view: &View,
    concerns: impl Fn(&Descriptor, NodeId) -> bool,
    lowers_cost: impl Fn(Gain) -> bool,
) -> Option<Step> {
    let counts = view.leads();
    let loads = view.led_loads_us();
    let mut best: Option<(Gain, Step)> = None;
    for descriptor in view.by_id() {
        let Some((from, _)) =
            view.leaders.get(&descriptor.id).and_then(|from| counts.get_key_value(from))
        else {
            continue;
        };
        if !concerns(descriptor, *from) {
            continue;
        }
        for to in view.takers(descriptor).filter(|to| to != from) {
            let gain = Gain {
                taker_us: Reverse(
                    loads
                        .get(&to)
                        .copied()
                        .filter(|_| view.load_us(descriptor.id) > 0)
                        .unwrap_or(0),
                ),
                evenness: leads(&counts, *from) - leads(&counts, to) - 1,
                home: homeward(descriptor, *from, to),
            };
            if lowers_cost(gain) && best.as_ref().is_none_or(|(known, _)| gain > *known) {
                best = Some((
                    gain,
                    Step::TransferLeader { partition: descriptor.id, from: *from, to },
                ));
            }
        }
    }
    best.map(|(_, step)| step)
}

fn leads(counts: &BTreeMap<NodeId, usize>, node: NodeId) -> isize {
    counts.get(&node).copied().unwrap_or(0) as isize
}

fn homeward(descriptor: &Descriptor, from: NodeId, to: NodeId) -> i8 {
    let home = descriptor.voters().next().map(|replica| replica.node);
    i8::from(home == Some(to)) - i8::from(home == Some(from))
}

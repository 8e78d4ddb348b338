//! Spreads leaderships: a node that is leaving or slow leads nothing, and every other node that is alive leads about as
//! many partitions as the others, because leading costs CPU (proposals, replication, reads) that following does not. Where
//! two spreads are equally even, the first voter of the descriptor leads: that is what the cluster was laid out for,
//! and it makes the outcome predictable.
//!
//! Stability is by cost, not by timers. The cost of a view is a list, compared in this order: partitions led by nodes
//! that should not; the sum of squared leader counts; the length of the shortest chain that lowers that sum; partitions
//! that are not led by their first voter. Moving a leadership from a node with `x` to a node with `y` changes the
//! second part by `2 (y - x + 1)`: it falls if `x >= y + 2` and stays if `x == y + 1`. Only steps that lower the cost
//! are ever made.
//!
//! ```text
//!   n1 leads 2 ── p1 ──> n2 leads 1 ── p3 ──> n4 leads 0       p1 has no replica on n4, so no single step evens this out
//!                        n2 leads 0 <───────  n4 leads 1       the last link first: as even as before, and the chain is one shorter
//!   n1 leads 1 ────────> n2 leads 1                            now it is a single step
//! ```
//!
//! Where no chain is left, no other spread is more even (as in every matching: Berge, 1957), and leaderships only go
//! home.
//!
//! All that concerns cold partitions. Those with a load that counts are spread by [`by_load`] alone, which comes first
//! in the cost: if heads and loads were added up, many idle partitions on one node would push two hot ones together on
//! another.
//!
//! A partition that is filling a new replica keeps a leader that is fit: the next one would begin the snapshot anew.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use kontiki_types::{Descriptor, NodeId, PartitionId};

use crate::{Step, View};

/// What a taker may lead afterwards, in percent of what the giver leads before. A smaller gain is not worth an election.
const TAKER_PERCENT_MAX: u128 = 85;

/// How good a step is: larger is better, compared field by field.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Gain {
    /// For a partition with a load: the less the taker leads, the better.
    taker_us: Reverse<u64>,
    /// How much more evenly leaders are spread: `x - y - 1`.
    evenness: isize,
    /// 1 if the step brings a partition home to its first voter, -1 if it takes it away from there, else 0.
    home: i8,
}

/// The best step that takes a leadership away from a node that should not lead.
pub(crate) fn escape(view: &View) -> Option<Step> {
    best(view, |_, from| !view.is_fit_to_lead(from), |_| true)
}

/// The hand-over that lowers the sum of the squared loads of the nodes most.
pub(crate) fn by_load(view: &View) -> Option<Step> {
    if view.awaits_figures() {
        return None;
    }
    let loads = view.led_loads_us();
    let led_by = |node: NodeId| u128::from(loads.get(&node).copied().unwrap_or(0));
    let mut best: Option<(u128, Step)> = None;
    for descriptor in
        view.by_id().into_iter().filter(|descriptor| view.load_us(descriptor.id) > 0 && !view.is_filling(descriptor))
    {
        let Some(from) = view.leaders.get(&descriptor.id).copied() else { continue };
        let load = u128::from(view.load_us(descriptor.id));
        for to in view.takers(descriptor).filter(|to| (led_by(*to) + load) * 100 <= led_by(from) * TAKER_PERCENT_MAX) {
            let gain = load * (led_by(from) - led_by(to) - load);
            if best.as_ref().is_none_or(|(known, _)| gain > *known) {
                best = Some((gain, Step::TransferLeader { partition: descriptor.id, from, to }));
            }
        }
    }
    best.map(|(_, step)| step)
}

/// The best step that lowers the cost; of equals the one with the lowest partition, then the replica listed first.
pub(crate) fn spread(view: &View) -> Option<Step> {
    if view.awaits_figures() {
        return None;
    }
    let is_fit = |of: &Descriptor, from| view.is_fit_to_lead(from) && view.load_us(of.id) == 0 && !view.is_filling(of);
    let evens_out = best(view, is_fit, |gain| gain.evenness > 0).or_else(|| chain(view));
    evens_out.or_else(|| best(view, is_fit, |gain| gain.evenness == 0 && gain.home > 0))
}

/// The leadership of each partition, and the nodes that could take it.
type Transfers = BTreeMap<NodeId, Vec<(PartitionId, NodeId)>>;

/// The last link of the shortest chain of transfers from a node to one that leads fewer by two. Those between lead one
/// more than the last, or there would be a shorter chain; so what a link moves is as even afterwards, and the chain
/// that is left is shorter.
fn chain(view: &View) -> Option<Step> {
    let counts = view.leads();
    let fewest = counts.values().min()?;
    let mut crowded = counts.iter().filter(|(node, count)| **count >= fewest + 2 && view.is_fit_to_lead(**node)).peekable();
    crowded.peek()?;
    let mut transfers = Transfers::new();
    for descriptor in
        view.by_id().into_iter().filter(|descriptor| view.load_us(descriptor.id) == 0 && !view.is_filling(descriptor))
    {
        let Some(from) = view.leaders.get(&descriptor.id) else { continue };
        transfers.entry(*from).or_default().extend(view.takers(descriptor).map(|to| (descriptor.id, to)));
    }
    let chains = crowded.filter_map(|(from, _)| shortest(&transfers, &counts, *from));
    chains.min_by_key(|(length, _)| *length).map(|(_, last)| last)
}

/// The length of the shortest chain that begins at a node, and its last link.
fn shortest(transfers: &Transfers, counts: &BTreeMap<NodeId, usize>, first: NodeId) -> Option<(usize, Step)> {
    let (mut seen, mut reached, mut length) = (BTreeSet::from([first]), vec![first], 0);
    while !reached.is_empty() {
        length += 1;
        let mut next = Vec::new();
        for from in reached {
            for (partition, to) in transfers.get(&from).into_iter().flatten().filter(|(_, to)| seen.insert(*to)) {
                if leads(counts, first) >= leads(counts, *to) + 2 {
                    return Some((length, Step::TransferLeader { partition: *partition, from, to: *to }));
                }
                next.push(*to);
            }
        }
        reached = next;
    }
    None
}

fn best(view: &View, concerns: impl Fn(&Descriptor, NodeId) -> bool, lowers_cost: impl Fn(Gain) -> bool) -> Option<Step> {
    let (counts, loads) = (view.leads(), view.led_loads_us());
    let mut best: Option<(Gain, Step)> = None;
    for descriptor in view.by_id() {
        let Some((from, _)) = view.leaders.get(&descriptor.id).and_then(|from| counts.get_key_value(from)) else { continue };
        if !concerns(descriptor, *from) {
            continue;
        }
        for to in view.takers(descriptor).filter(|to| to != from) {
            let gain = Gain {
                taker_us: Reverse(loads.get(&to).copied().filter(|_| view.load_us(descriptor.id) > 0).unwrap_or(0)),
                evenness: leads(&counts, *from) - leads(&counts, to) - 1,
                home: homeward(descriptor, *from, to),
            };
            if lowers_cost(gain) && best.as_ref().is_none_or(|(known, _)| gain > *known) {
                best = Some((gain, Step::TransferLeader { partition: descriptor.id, from: *from, to }));
            }
        }
    }
    best.map(|(_, step)| step)
}

fn leads(counts: &BTreeMap<NodeId, usize>, node: NodeId) -> isize {
    counts.get(&node).copied().unwrap_or(0) as isize
}

fn homeward(descriptor: &Descriptor, from: NodeId, to: NodeId) -> i8 {
    let home = descriptor.replicas.iter().find(|replica| replica.votes()).map(|replica| replica.node);
    i8::from(home == Some(to)) - i8::from(home == Some(from))
}

//! Narrows down which nodes should lead each partition. The planner balances leaders within what
//! remains. In order of priority:
//!
//! 1. A leader that an operator has requested stays.
//! 2. Voters in the preferred zone lead.
//! 3. Leaders gather while the load is low (`pressure`), because the groups that one node leads
//!    share messages and fsyncs.
//!
//! They gather on a *hub*: a node that can lead more than half of the user partitions. The
//! remaining partitions may have a hub of their own. A large cluster has none, because each of its
//! nodes holds only a small part. Of several possible hubs, the one that leads the most wins. Each
//! transfer confirms that choice, so a new driver agrees with it, and a restarted node attracts
//! nothing.
//!
//! **Invariant:** where a hub or a zone applies, the system partition keeps its leader for as long
//! as that node is fit to lead. The placement driver moves with that leader, and two drivers with
//! different releases or settings would undo each other's steps forever.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_types::partitioning::Figures;
use kontiki_types::{Descriptor, NodeId, PartitionId, Role};

use crate::leaders::Wanted;
use crate::load::Periods;
use crate::pressure::{LoadHistory, Pressure};
use crate::{Step, View, planner, splits};

/// A hub leads about this many times its even share. Rounds have as many times more transfers, so
/// that its leaders leave a slow or busy hub as quickly as they would leave any node.
const HUB_TRANSFER_FACTOR: usize = 3;

/// The settings for leaders, and what one placement driver has observed about them.
#[derive(Clone, Debug, Default)]
pub struct LeaderPolicy {
    always_spreads: bool,
    zone: String,
    periods: Periods,
    history: LoadHistory,
    pressure: Pressure,
    requested: BTreeSet<PartitionId>,
}

impl LeaderPolicy {
    /// Creates a policy that has observed nothing. An empty `zone` prefers none.
    pub fn new(always_spreads: bool, zone: String, periods: Periods) -> Self {
        Self { always_spreads, zone, periods, ..Self::default() }
    }

    /// Records one round's measurements, and the partitions whose leaders an operator has
    /// `requested`. `now` counts from any fixed moment.
    pub fn observe(
        &mut self,
        view: &View,
        figures: &BTreeMap<PartitionId, Figures>,
        requested: BTreeSet<PartitionId>,
        now: Duration,
    ) {
        self.pressure = self.history.add(view, figures, self.periods, now);
        self.requested = requested;
    }

    /// Returns the preferred zone if no member is in it.
    pub fn unknown_zone(&self, view: &View) -> Option<&str> {
        let members = view.map.nodes.iter().filter(|node| node.state.is_member());
        let is_known =
            members.flat_map(|node| node.failure_domains()).any(|zone| zone == self.zone);
        (!self.zone.is_empty() && !is_known).then_some(&self.zone)
    }

    /// Like [`plan_round`](crate::plan_round), within this policy.
    pub fn plan_round(&self, view: &View) -> impl Iterator<Item = Step> + use<> {
        let (wanted, has_hub) = self.wanted(view);
        planner::round(
            narrowed(view, &wanted),
            wanted,
            if has_hub { HUB_TRANSFER_FACTOR } else { 1 },
        )
    }

    /// Like [`first_leader`](crate::first_leader), within this policy.
    pub fn first_leader(&self, view: &View, parent: &Descriptor) -> NodeId {
        let (wanted, _) = self.wanted(view);
        splits::first_leader(&narrowed(view, &wanted), parent)
    }

    /// Returns the nodes that should lead, and whether the cluster has a hub.
    fn wanted(&self, view: &View) -> (Wanted, bool) {
        let mut wanted: Wanted =
            view.user_partitions().map(|of| (of.id, self.candidates(view, of))).collect();
        let hubs = if self.always_spreads { BTreeMap::new() } else { self.hubs(view, &wanted) };

        for (partition, nodes) in &mut wanted {
            let Some(hub) = hubs.get(partition) else { continue };
            let only = match self.pressure {
                Pressure::Low => Some(hub),
                Pressure::Unsure => {
                    view.leaders.get(partition).filter(|leader| nodes.contains(leader))
                }
                Pressure::High => None,
            };
            if let Some(only) = only {
                *nodes = BTreeSet::from([*only]);
            }
        }

        let has_hub = !hubs.is_empty();
        let system = (has_hub || !self.zone.is_empty()).then_some(&PartitionId::SYSTEM);
        for partition in self.requested.iter().chain(system) {
            if let Some(leader) =
                view.leaders.get(partition).filter(|leader| view.is_fit_to_lead(**leader))
            {
                wanted.insert(*partition, BTreeSet::from([*leader]));
            }
        }
        (wanted, has_hub)
    }

    /// Returns the healthy voters in the preferred zone, or all healthy voters if it has none. A
    /// voter that lags counts too, so that a moment's lag does not change the hub.
    fn candidates(&self, view: &View, descriptor: &Descriptor) -> BTreeSet<NodeId> {
        let voters = descriptor
            .replicas
            .iter()
            .filter(|replica| replica.role == Role::Voter)
            .map(|replica| replica.node);
        let healthy =
            voters.filter(|node| view.works(descriptor.id, *node) && view.is_fit_to_lead(*node));
        let (preferred, others): (BTreeSet<_>, _) =
            healthy.partition(|node| view.domains(*node).any(|zone| zone == self.zone));
        if preferred.is_empty() { others } else { preferred }
    }

    /// Returns the hub of each partition that has one. Requested leaders do not attract others.
    fn hubs(&self, view: &View, candidates: &Wanted) -> BTreeMap<PartitionId, NodeId> {
        let mut hubs = BTreeMap::new();
        loop {
            let remaining: Vec<_> =
                candidates.iter().filter(|(partition, _)| !hubs.contains_key(*partition)).collect();
            let mut counts: BTreeMap<NodeId, Counts> = BTreeMap::new();
            for (partition, nodes) in &remaining {
                let leader =
                    view.leaders.get(partition).filter(|_| !self.requested.contains(partition));
                for node in *nodes {
                    let count = counts.entry(*node).or_default();
                    count.leads += usize::from(leader == Some(node));
                    count.could_lead += 1;
                }
            }

            let possible =
                counts.into_iter().filter(|(_, count)| count.could_lead * 2 > remaining.len());
            let Some((hub, _)) = possible
                .max_by_key(|(node, count)| (count.leads, count.could_lead, Reverse(*node)))
            else {
                return hubs;
            };
            hubs.extend(
                remaining
                    .into_iter()
                    .filter(|(_, nodes)| nodes.contains(&hub))
                    .map(|(partition, _)| (*partition, hub)),
            );
        }
    }
}

/// The numbers of partitions by which a hub is chosen.
#[derive(Default)]
struct Counts {
    leads: usize,
    could_lead: usize,
}

/// Returns a view in which only the wanted nodes may become leaders, so that every rule of the
/// planner follows the policy. A leader that must leave its node does not wait for them to catch
/// up.
fn narrowed(view: &View, wanted: &Wanted) -> View {
    let mut narrowed = view.clone();
    for (partition, caught_up) in &mut narrowed.caught_up {
        let Some(nodes) = wanted.get(partition) else { continue };
        let must_leave =
            view.leaders.get(partition).is_some_and(|leader| !view.is_fit_to_lead(*leader));
        if !must_leave || !caught_up.is_disjoint(nodes) {
            // A learner never leads, and the next one is added only when it has caught up.
            let learner = view.map.get(*partition).and_then(|descriptor| descriptor.learner());
            caught_up.retain(|node| {
                nodes.contains(node) || learner.is_some_and(|learner| learner.node == *node)
            });
        }
    }
    narrowed
}

//! Inspects all nodes and checks the invariants. The cheap invariants are checked every
//! [`LOOK_EVERY_STEPS`] steps. Those that hash whole replicas or read disks are checked less often.
//! More frequent checks would leave time for fewer seeds, and more seeds find more bugs.
//!
//! Periodic checks are enough, because a violation leaves traces. Each invariant compares the
//! current state with what it has seen before, and examines every log entry since the last check.
//! An invariant misses only violations that heal within 10 ms and leave no trace in a log, on a
//! disk or at a client. A violation is reported up to one interval late, so read the event log
//! backwards from there.
//!
//! Checks happen at fixed intervals whereas faults start at any time, so a crash can fall anywhere
//! between two checks.

use std::collections::BTreeSet;
use std::ops::Deref;

use crate::clock;
use crate::cluster::Cluster;
use crate::faults::Lost;
use crate::invariants::flapping::Flapping;
use crate::invariants::{self, Invariant};
use crate::shapes::{self, Shape};

use kontiki_storage::simulation;
use kontiki_testing::look;
pub use kontiki_testing::look::NodeSeen;
use kontiki_types::{NodeId, limits};

/// The number of 1 ms steps between two checks of the cheap invariants.
pub const LOOK_EVERY_STEPS: u64 = 10;
/// The number of 1 ms steps between two comparisons of the replicas' contents.
pub const COMPARE_EVERY_STEPS: u64 = 500;
/// The number of 1 ms steps between two checks of the invariants about durability and about the
/// findings of replica checks.
pub const PLATTERS_EVERY_STEPS: u64 = 100;

/// How far an administrator's versions may be ahead of a leader's wall clock.
const CLOCK_AHEAD_MS_MAX: u64 = 30 * 24 * 60 * 60 * 1000;

/// The current state of all nodes.
pub struct Seen {
    all: look::Seen,
    /// The nodes whose disks were lost, rolled back or damaged.
    pub lost: Lost,
    /// Whether links between machines are cut or slow.
    pub has_link_trouble: bool,
    /// The nodes on which some disk calls hang. They may refuse Raft's messages.
    pub hanging_disks: BTreeSet<NodeId>,
    /// The replicas in the engine of each node, in the order of the nodes.
    shapes: Vec<Vec<Shape>>,
}

impl Seen {
    /// Captures the current state of the cluster.
    pub fn look(cluster: &Cluster) -> Self {
        Self {
            has_link_trouble: cluster.has_link_trouble(),
            hanging_disks: cluster.nodes_with_hanging_disks(),
            ..Self::of(look::Seen::look(cluster), cluster.lost.clone())
        }
    }

    pub(crate) fn of(all: look::Seen, lost: Lost) -> Self {
        let shapes = all
            .nodes
            .iter()
            .map(|node| {
                shapes::of(&node.engine).expect("invariant: an engine in memory can be read")
            })
            .collect();
        Self { all, lost, has_link_trouble: false, hanging_disks: BTreeSet::new(), shapes }
    }

    /// Each node with the replicas in its engine.
    pub fn shapes(&self) -> impl Iterator<Item = (&NodeSeen, &[Shape])> {
        self.all.nodes.iter().zip(self.shapes.iter().map(Vec::as_slice))
    }
}

impl Deref for Seen {
    type Target = look::Seen;

    fn deref(&self) -> &look::Seen {
        &self.all
    }
}

/// The invariants, and what they have seen.
pub struct Watch {
    cheap: Vec<Box<dyn Invariant>>,
    contents: Vec<Box<dyn Invariant>>,
    platters: Vec<Box<dyn Invariant>>,
    bounds: Flapping,
    /// The violations found so far.
    pub violations: Vec<String>,
    /// The number of checks so far.
    pub looks: u64,
    /// When the clocks were first so far apart that a node might refuse to order a write after its
    /// cause.
    pub clocks_apart_us: Option<u64>,
}

impl Default for Watch {
    fn default() -> Self {
        Self {
            cheap: invariants::cheap(),
            contents: invariants::contents(),
            platters: invariants::platters(),
            bounds: Flapping::default(),
            violations: Vec::new(),
            looks: 0,
            clocks_apart_us: None,
        }
    }
}

impl Watch {
    /// Checks the invariants that are due in this step.
    pub fn step(&mut self, cluster: &Cluster) {
        let steps = cluster.steps();
        if !steps.is_multiple_of(LOOK_EVERY_STEPS) {
            return;
        }
        let seen = Seen::look(cluster);
        self.looks += 1;
        let widest = cluster
            .hosts()
            .iter()
            .filter_map(|host| Some(host.running()?.groups()?.widest_window()))
            .max();
        simulation::probe("wide-window", widest >= Some(8));
        if self.clocks_apart_us.is_none() && are_clocks_apart(cluster, &seen) {
            self.clocks_apart_us = Some(clock::now_us().saturating_sub(LOOK_EVERY_STEPS * 1000));
        }

        let mut due: Vec<&mut (dyn Invariant + 'static)> =
            self.cheap.iter_mut().map(Box::as_mut).collect();
        if steps.is_multiple_of(COMPARE_EVERY_STEPS) {
            due.extend(self.contents.iter_mut().map(Box::as_mut));
        }
        if steps.is_multiple_of(PLATTERS_EVERY_STEPS) {
            due.extend(self.platters.iter_mut().map(Box::as_mut));
        }
        // Injected disk errors are meant for the nodes, so the checks must not consume them.
        cluster.hosts().iter().for_each(|host| host.log.observed(true));
        let held = seen.shapes().flat_map(|(_, shapes)| shapes).map(|shape| &shape.descriptor);
        let flapping = (
            "no flapping",
            self.bounds.check(held, &cluster.asked(), cluster.plan().bounds_stay_ms()),
        );
        for (name, checked) in due
            .into_iter()
            .map(|invariant| (invariant.name(), invariant.check(&seen)))
            .chain([flapping])
        {
            if let Err(why) = checked {
                let why = format!("{name}: {why}");
                cluster.story().tell(format!("VIOLATION {why}"));
                self.violations.push(why);
            }
        }
        cluster.hosts().iter().for_each(|host| host.log.observed(false));
        if let Some(map) = self.bounds.take_news() {
            cluster.note_bounds(map);
        }
    }
}

/// Returns whether a partition's clock is further ahead of some wall clock than the run's clients
/// may demand.
fn are_clocks_apart(cluster: &Cluster, seen: &Seen) -> bool {
    let ahead_ms_max =
        if cluster.plan().is_closed { limits::USER_CLOCK_AHEAD_MS_MAX } else { CLOCK_AHEAD_MS_MAX };
    let slowest_ms = cluster.hosts().iter().map(|host| host.wall.now_ms()).min().unwrap_or(0);
    seen.replicas().any(|(_, group)| group.clock.ms() >= slowest_ms + ahead_ms_max)
}

//! Looks into all nodes and checks the invariants: the cheap ones every [`LOOK_EVERY_STEPS`], those that hash whole
//! replicas or read disks less often. More looks would mean fewer seeds, which find more.
//!
//! Looking now and then is enough, because a violation leaves traces. Each invariant compares with what it has seen
//! before, and with every log entry since the last look. It misses what heals within 10 ms and leaves no trace in a
//! log, on a disk or with a client. A violation is reported up to one interval late, so read the story backwards from
//! there.
//!
//! Looks have fixed steps and faults begin at any step, so crashes fall at every distance from a look.

use std::ops::Deref;

use crate::cluster::Cluster;
use crate::faults::Lost;
use crate::invariants::flapping::Flapping;
use crate::invariants::{self, Invariant};
use crate::shapes::{self, Shape};

use kontiki_testing::look;
pub use kontiki_testing::look::NodeSeen;

/// Steps of 1 ms between two looks at what is cheap.
pub const LOOK_EVERY_STEPS: u64 = 10;
/// Steps between two comparisons of contents.
pub const COMPARE_EVERY_STEPS: u64 = 500;
/// Steps between two looks at what is durable.
pub const PLATTERS_EVERY_STEPS: u64 = 100;

/// All nodes as they are now.
pub struct Seen {
    all: look::Seen,
    /// The nodes whose disks are not what they were.
    pub lost: Lost,
    /// Whether links between machines are cut or slow.
    pub has_link_trouble: bool,
    /// The replicas in the engine of each node, in the order of the nodes.
    shapes: Vec<Vec<Shape>>,
}

impl Seen {
    /// Looks.
    pub fn look(cluster: &Cluster) -> Self {
        Self { has_link_trouble: cluster.has_link_trouble(), ..Self::of(look::Seen::look(cluster), cluster.lost.clone()) }
    }

    pub(crate) fn of(all: look::Seen, lost: Lost) -> Self {
        let shapes =
            all.nodes.iter().map(|node| shapes::of(&node.engine).expect("invariant: an engine in memory can be read")).collect();
        Self { all, lost, has_link_trouble: false, shapes }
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
    pub(crate) bounds: Flapping,
    /// What was found to be broken.
    pub violations: Vec<String>,
    /// Looks made so far.
    pub looks: u64,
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
        }
    }
}

impl Watch {
    /// Looks if it is time to.
    pub fn step(&mut self, cluster: &Cluster) {
        let steps = cluster.steps();
        if !steps.is_multiple_of(LOOK_EVERY_STEPS) {
            return;
        }
        let seen = Seen::look(cluster);
        self.looks += 1;
        let mut due: Vec<&mut Box<dyn Invariant>> = self.cheap.iter_mut().collect();
        if steps.is_multiple_of(COMPARE_EVERY_STEPS) {
            due.extend(&mut self.contents);
        }
        if steps.is_multiple_of(PLATTERS_EVERY_STEPS) {
            due.extend(&mut self.platters);
        }
        // Failures that were asked for are meant for the nodes.
        cluster.hosts().iter().for_each(|host| host.log.observed(true));
        let held = seen.shapes().flat_map(|(_, shapes)| shapes).map(|shape| &shape.descriptor);
        let flapping = ("no flapping", self.bounds.check(held, &cluster.merges_asked(), cluster.plan().bounds_stay_ms()));
        for (name, checked) in due.into_iter().map(|invariant| (invariant.name(), invariant.check(&seen))).chain([flapping]) {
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

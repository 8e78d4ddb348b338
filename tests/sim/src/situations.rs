//! Counts the named situations that a run reaches, and draws its small thresholds. Production code
//! and the simulator both report through [`kontiki_storage::simulation`].
//! `tests/sim/situations.txt` lists the names.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use kontiki_storage::simulation::{self, Hooks};

use crate::dice::Dice;

/// How often each situation has occurred.
pub type Counts = BTreeMap<&'static str, u64>;

/// Begins the line of a run's report that lists the counts as `name=count`.
pub const HEADING: &str = "situations:";

/// Determines which thresholds a run lowers, and how far.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    /// The run's seed.
    pub seed: u64,
    /// Whether the workloads tolerate expired sessions, so that the session table may be small too.
    pub may_evict_sessions: bool,
}

thread_local! {
    static COUNTS: RefCell<Counts> = const { RefCell::new(Counts::new()) };
    static THRESHOLDS: Cell<Option<Thresholds>> = const { Cell::new(None) };
}

/// Starts counting on this thread. Without `thresholds`, all keep their usual values.
pub fn begin(thresholds: Option<Thresholds>) {
    COUNTS.set(Counts::new());
    THRESHOLDS.set(thresholds);
    simulation::install(Hooks { count, factor });
}

/// Returns the counts since [`begin`].
pub fn counts() -> Counts {
    COUNTS.with_borrow(Counts::clone)
}

fn count(name: &'static str) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(name).or_default() += 1);
}

fn factor(name: &'static str) -> Option<usize> {
    let thresholds = THRESHOLDS
        .get()
        .filter(|thresholds| name != "sessions" || thresholds.may_evict_sessions)?;
    let mut dice = Dice::of(thresholds.seed, name);
    // Leave some thresholds alone, because a small one can hide the paths behind another.
    dice.chance(3, 4).then(|| dice.between(1, 4) as usize)
}

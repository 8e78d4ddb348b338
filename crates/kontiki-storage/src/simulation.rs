//! Lets the simulator count rare situations, and lower the thresholds that hide them from short
//! runs. The idea is that of FoundationDB's code probes and randomised knobs.
//!
//! **Invariant:** without debug assertions, [`probe`] and [`threshold`] compile to nothing. With
//! them, they have an effect only on a thread that has called [`install`].

use std::cell::Cell;

/// The simulator's side of [`probe`] and [`threshold`].
#[derive(Clone, Copy, Debug)]
pub struct Hooks {
    /// Counts one occurrence of a situation.
    pub count: fn(&'static str),
    /// Returns the factor by which a threshold exceeds its smallest value, or `None` for the usual
    /// value. It must return the same for a name throughout a run, because all replicas must agree.
    pub factor: fn(&'static str) -> Option<usize>,
}

thread_local! {
    static HOOKS: Cell<Option<Hooks>> = const { Cell::new(None) };
}

/// Installs the hooks for the calling thread.
pub fn install(hooks: Hooks) {
    HOOKS.set(Some(hooks));
}

#[inline]
fn hooks() -> Option<Hooks> {
    if cfg!(debug_assertions) { HOOKS.get() } else { None }
}

/// Reports a situation if `occurs` is true. Each name must be listed in `tests/sim/situations.txt`.
/// Every build may evaluate the condition, so keep it trivial on a hot path.
#[inline]
pub fn probe(name: &'static str, occurs: bool) {
    if occurs && let Some(hooks) = hooks() {
        (hooks.count)(name);
    }
}

/// Returns `usual`, or a small multiple of `smallest` in a simulated run that has lowered this
/// threshold.
#[inline]
pub fn threshold(name: &'static str, usual: usize, smallest: usize) -> usize {
    let factor = hooks().and_then(|hooks| (hooks.factor)(name));
    factor.map_or(usual, |factor| usual.min(factor * smallest))
}

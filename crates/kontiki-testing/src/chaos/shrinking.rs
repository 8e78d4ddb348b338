//! Shrinks a failed run to the fewest faults.
//!
//! Most bugs need one fault, and a run with one fault is short. Each fault is therefore tried alone before delta debugging begins.

use super::fault::Fault;
use super::plan::Trial;
use super::timeline::Trace;
use crate::shrink::fewest;

/// How many timings are tried for a failure that seems to need several faults.
const VARIATIONS: u8 = 3;
/// How many are tried for a single pause, whose effect depends on which of the overdue timers is served first.
const PAUSE_VARIATIONS: u8 = 5;
const RUNS_MAX: u64 = 100;

/// Runs a trial. Returns `None` if it has no result.
type Attempt<'a> = &'a dyn Fn(&Trial) -> Option<Trace>;

/// The smallest failing run that was found.
pub(super) struct Shrunk {
    pub(super) trial: Trial,
    pub(super) trace: Trace,
    pub(super) runs: u64,
}

impl Shrunk {
    pub(super) fn of(trial: Trial, trace: Trace, attempt: Attempt<'_>) -> Self {
        let singles = singles(&trace);
        let mut shrunk = Self { trial, trace, runs: 0 };
        for (number, variation) in singles.into_iter().take(RUNS_MAX as usize / 2) {
            if shrunk.adopts(&[number], variation, attempt) {
                break;
            }
        }

        for variation in 0..VARIATIONS {
            let faults: Vec<usize> = shrunk.trace.faults().map(|(number, _)| number).collect();
            // All variations of a trial without faults are the same.
            fewest(faults, |kept| (variation == 0 || !kept.is_empty()) && shrunk.adopts(kept, variation, attempt));
        }
        shrunk
    }

    /// Runs the seed with only these faults, and keeps that run if it fails in the same way.
    fn adopts(&mut self, kept: &[usize], variation: u8, attempt: Attempt<'_>) -> bool {
        if self.runs == RUNS_MAX {
            return false;
        }
        self.runs += 1;

        let trial = Trial { seed: self.trial.seed, kept: Some(kept.to_vec()), variation };
        let Some(trace) = attempt(&trial).filter(|trace| signature(trace) == signature(&self.trace)) else { return false };
        self.trial = trial;
        self.trace = trace;
        true
    }
}

/// Returns the faults to try alone, each with a variation. The most common causes come first.
fn singles(trace: &Trace) -> Vec<(usize, u8)> {
    let mut ranked: Vec<(u8, usize, u8)> = Vec::new();
    for (number, fault) in trace.faults() {
        match fault {
            Fault::LostReply | Fault::ClockJump => ranked.push((0, number, 0)),
            Fault::Pause => ranked.extend((0..PAUSE_VARIATIONS).map(|variation| (1 + variation, number, variation))),
            Fault::Crash | Fault::LostRequest | Fault::Refusal => ranked.push((3, number, 0)),
            _ => ranked.push((5, number, 0)),
        }
    }
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, number, variation)| (number, variation)).collect()
}

/// Returns what two runs have in common if they fail in the same way: the place of a panic, or the words with which an error begins.
fn signature(trace: &Trace) -> Option<&str> {
    let why = trace.failure.as_deref()?;
    if why.starts_with("panicked at") {
        why.lines().next()
    } else {
        why.split(|char: char| !char.is_alphabetic() && char != ' ').next()
    }
}

//! The result of a chaos test that passed, as values and as text.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::fault::Fault;
use super::report::counted;
use super::timeline::Kind;
use super::trace::without_numbers;
use super::verdict::{Remark, Verdict};

/// The number of different notes that the text shows.
const NOTES_MAX: usize = 12;
/// The number of different errors that it shows, and of the characters of each.
const ERRORS_MAX: usize = 3;
const ERROR_CHARS_MAX: usize = 160;

/// What happened in a chaos test that passed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    test: String,
    seeds: u64,
    succeeded: u64,
    failed: u64,
    faults: BTreeMap<Fault, u64>,
    notes: BTreeMap<String, u64>,
    /// The errors of operations and jobs that differ in more than their numbers, each with its count
    /// and an example.
    errors: BTreeMap<String, (u64, String)>,
    /// The number of attempts at each kind of job.
    attempts: BTreeMap<String, u64>,
    /// The seeds whose check passed only after a wait, each with its first failure.
    late: BTreeMap<u64, String>,
    /// What to say about a service that ends by refusing its operations.
    refusal: Option<String>,
}

impl Summary {
    pub(super) fn new(test: &str) -> Self {
        Self { test: test.to_owned(), ..Self::default() }
    }

    pub(super) fn add(&mut self, verdict: &Verdict) {
        self.seeds += 1;
        for fault in &verdict.trace.relevant {
            self.faults.entry(*fault).or_default();
        }
        for (jobs, count) in &verdict.trace.attempts {
            *self.attempts.entry(jobs.clone()).or_default() += count;
        }
        for event in &verdict.trace.events {
            if let Some(error) = event.error() {
                let error: String = error.chars().take(ERROR_CHARS_MAX).collect();
                let pattern = without_numbers(&error);
                self.errors.entry(pattern).or_insert((0, error)).0 += 1;
            }
            match event.kind {
                Kind::Fault(_, fault) => *self.faults.entry(fault).or_default() += 1,
                Kind::Success => self.succeeded += 1,
                Kind::FailedOperation => self.failed += 1,
                Kind::Note => *self.notes.entry(event.text.clone()).or_default() += 1,
                _ => {}
            }
        }
        verdict.remark.iter().for_each(|remark| self.remark(verdict.trial.seed, remark));
    }

    pub(super) fn remark(&mut self, seed: u64, remark: &Remark) {
        match remark {
            Remark::CaughtUp(why) => drop(self.late.insert(seed, why.replace('\n', " "))),
            Remark::RefusesAnyway(error) => {
                self.refusal = Some(format!(
                    "operations end up failing even without faults, as if sold out: {error}"
                ));
            }
            Remark::Unrecovered(error) => {
                self.refusal = Some(format!(
                    "WARNING: in seed {seed} the service never recovered from its faults; \
                     `recovers_within` makes that a failure\n    its last error: {error}"
                ));
            }
            Remark::Persists(_) | Remark::Expired(_) | Remark::Unrepeatable => {}
        }
    }

    /// The number of seeds that ran.
    pub fn seeds(&self) -> u64 {
        self.seeds
    }

    /// The number of operations that succeeded, in all seeds.
    pub fn succeeded(&self) -> u64 {
        self.succeeded
    }

    /// How often a fault really happened, in all seeds.
    pub fn count(&self, fault: Fault) -> u64 {
        self.faults.get(&fault).copied().unwrap_or(0)
    }

    /// The number of [notes](super::note) that begin with this text, in all seeds.
    pub fn notes(&self, prefix: &str) -> u64 {
        self.notes.iter().filter(|(text, _)| text.starts_with(prefix)).map(|(_, count)| count).sum()
    }

    /// Lists the notes, the most frequent first. If there are many, those that differ only in their
    /// numbers count as one.
    fn list_notes(&self) -> String {
        let mut counts = BTreeMap::<String, u64>::new();
        for (text, count) in &self.notes {
            let text =
                if self.notes.len() > NOTES_MAX { without_numbers(text) } else { text.clone() };
            *counts.entry(text).or_default() += count;
        }

        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        let mut items: Vec<_> = counts
            .iter()
            .take(NOTES_MAX)
            .map(|(text, count)| format!("\"{text}\" {count}"))
            .collect();
        if counts.len() > NOTES_MAX {
            items.push(counted((counts.len() - NOTES_MAX) as u64, "other"));
        }
        items.join(", ")
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { test, seeds, succeeded, failed, faults, notes, errors, attempts, late, refusal } =
            self;
        write!(
            f,
            "{test}: {} passed; {succeeded} of {} operations succeeded",
            counted(*seeds, "seed"),
            succeeded + failed
        )?;

        if let Some(refusal) = refusal {
            write!(f, "\n  {refusal}")?;
        }
        if let Some((seed, why)) = late.first_key_value() {
            let seeds = counted(late.len() as u64, "seed");
            write!(
                f,
                "\n  {seeds} passed only after a wait for background work; without it, seed {seed} \
                 fails: {why}"
            )?;
        }
        if !notes.is_empty() {
            write!(f, "\n  notes: {}", self.list_notes())?;
        }

        let mut errors = Vec::from_iter(errors.values());
        errors.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
        for (count, example) in errors.into_iter().take(ERRORS_MAX) {
            write!(f, "\n  {} like: {example}", counted(*count, "error"))?;
        }
        for (jobs, _) in attempts.iter().filter(|(_, count)| **count == 0) {
            write!(f, "\n  never ran, so not tested: {jobs}")?;
        }

        let happened: Vec<_> = faults
            .iter()
            .filter(|(_, count)| **count > 0)
            .map(|(fault, count)| format!("{fault} {count}"))
            .collect();
        write!(
            f,
            "\n  faults: {}",
            if happened.is_empty() { "none".to_owned() } else { happened.join(", ") }
        )?;

        let missing: Vec<_> = faults
            .iter()
            .filter(|(_, count)| **count == 0)
            .map(|(fault, _)| fault.to_string())
            .collect();
        if !missing.is_empty() {
            write!(f, "\n  never happened, so not tested: {}", missing.join(", "))?;
        }
        Ok(())
    }
}

//! The result of one run, which its process sends to the search.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::fault::Fault;
use super::timeline::{Actor, Event};

/// A run that has ended.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Trace {
    pub(super) events: Vec<Event>,
    pub(super) failure: Option<String>,
    /// The operation or job that has gone wrong, if that is known.
    pub(super) suspect: Option<Actor>,
    pub(super) reached: Reached,
    /// Whether the run fails only because its service has not recovered.
    pub(super) is_unrecovered: bool,
    /// The number of attempts at each kind of job.
    pub(super) attempts: BTreeMap<String, u64>,
    /// Describes the jobs that were not complete when the check began.
    pub(super) unfinished: Vec<String>,
    /// The selected kinds of fault that concern this service.
    pub(super) relevant: Vec<Fault>,
    /// When all operations had ended and all services had started. Runs that differ only in their
    /// wait are identical until then.
    pub(super) settled_ms: u64,
    /// Set if the latest operations had failed when the faults were over. It has the last error.
    pub(super) refusal: Option<String>,
    /// The first key that expired during the wait for background work, among those that the check
    /// looked at.
    pub(super) expired: Option<Expired>,
}

/// How far a run has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Reached {
    #[default]
    Workload,
    Check,
    /// The check has passed. The run fails all the same if its service had to recover, and has not.
    End,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Expired {
    pub(super) key: String,
    /// How long the wait had lasted.
    pub(super) after_ms: u64,
}

impl Trace {
    /// The faults that really happened, with their numbers in the plan.
    pub(super) fn faults(&self) -> impl Iterator<Item = (usize, Fault)> {
        self.events.iter().filter_map(Event::fault)
    }

    /// Describes the first difference between the events of two runs before a time.
    pub(super) fn divergence(&self, other: &Self, before_ms: u64) -> Option<String> {
        let mut own = self.events.iter().take_while(|event| event.at_ms < before_ms);
        let mut others = other.events.iter().take_while(|event| event.at_ms < before_ms);
        let line = |event: Option<&Event>| {
            event.map_or_else(|| "  (no further event)".to_owned(), Event::to_string)
        };
        loop {
            match (own.next(), others.next()) {
                (None, None) => return None,
                (one, another) if one != another => {
                    return Some(format!("{}\n{}", line(one), line(another)));
                }
                _ => {}
            }
        }
    }
}

/// Replaces each word that contains a digit by `…`, so that messages of one kind become equal.
pub(super) fn without_numbers(text: &str) -> String {
    let mut pattern = String::new();
    for piece in text.split_inclusive(|char: char| !char.is_alphanumeric()) {
        let word = piece.trim_end_matches(|char: char| !char.is_alphanumeric());
        pattern += if word.contains(|char: char| char.is_ascii_digit()) { "…" } else { word };
        pattern += &piece[word.len()..];
    }
    pattern
}

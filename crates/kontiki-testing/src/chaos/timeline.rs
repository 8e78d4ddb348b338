//! What happened in one run, in order.

use std::fmt;
use std::ops::Range;

use kontiki_types::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::fault::Fault;
use crate::clock;

/// Longer descriptions of an event are cut off.
const TEXT_CHARS_MAX: usize = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    /// A fault begins. It has this number in the plan.
    Fault(usize, Fault),
    Repair,
    Leader,
    FailedCall,
    Success,
    FailedOperation,
    Note,
    Phase,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Event {
    pub(super) at_ms: u64,
    /// The duration of the fault that begins, or of the operation that ends.
    pub(super) span_ms: Range<u64>,
    /// `None` stands for the whole cluster.
    pub(super) node: Option<NodeId>,
    pub(super) kind: Kind,
    pub(super) text: String,
}

impl Event {
    pub(super) fn label(&self) -> String {
        match self.kind {
            Kind::Fault(_, fault) => return fault.to_string().to_uppercase(),
            Kind::Repair => "repair",
            Kind::Leader => "leader",
            Kind::FailedCall => "failed call",
            Kind::Success | Kind::FailedOperation => "operation",
            Kind::Note => "note",
            Kind::Phase => "test",
        }
        .to_owned()
    }

    pub(super) fn place(&self) -> String {
        self.node.map_or_else(String::new, |node| node.to_string())
    }

    pub(super) fn fault(&self) -> Option<(usize, Fault)> {
        if let Kind::Fault(number, fault) = self.kind { Some((number, fault)) } else { None }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>10}  {:<3} {:<13} {}", seconds(self.at_ms), self.place(), self.label(), self.text)
    }
}

pub(super) fn seconds(ms: u64) -> String {
    format!("{}.{:03} s", ms / 1000, ms % 1000)
}

/// The events of a run in progress.
#[derive(Default)]
pub(super) struct Timeline(Mutex<Vec<Event>>);

impl Timeline {
    pub(super) fn add(&self, node: Option<NodeId>, kind: Kind, text: &str) {
        self.add_span(node, kind, clock::now_ms()..clock::now_ms(), text);
    }

    pub(super) fn add_span(&self, node: Option<NodeId>, kind: Kind, span_ms: Range<u64>, text: &str) {
        let mut chars = text.chars().map(|char| if char.is_control() { ' ' } else { char });
        let mut text: String = chars.by_ref().take(TEXT_CHARS_MAX).collect();
        text.extend(chars.next().map(|_| '…'));
        self.0.lock().push(Event { at_ms: clock::now_ms(), span_ms, node, kind, text });
    }

    pub(super) fn take(&self) -> Vec<Event> {
        std::mem::take(&mut self.0.lock())
    }
}

/// A run that has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Trace {
    pub(super) events: Vec<Event>,
    pub(super) failure: Option<String>,
}

impl Trace {
    /// The faults that really happened, with their numbers in the plan.
    pub(super) fn faults(&self) -> impl Iterator<Item = (usize, Fault)> {
        self.events.iter().filter_map(Event::fault)
    }

    /// Divides the events into stretches, and says of each whether it is routine: successes and notes that are far from any other
    /// event.
    pub(super) fn stretches(&self) -> Vec<(bool, &[Event])> {
        const AFTER_EVENT: usize = 3;
        const BEFORE_EVENT: usize = 2;

        let is_routine = |event: &Event| matches!(event.kind, Kind::Success | Kind::Note);
        let mut stretches = Vec::new();
        for chunk in self.events.chunk_by(|one, next| is_routine(one) && is_routine(next)) {
            if chunk.len() <= AFTER_EVENT + BEFORE_EVENT + 1 {
                stretches.push((false, chunk));
                continue;
            }
            let end = chunk.len() - BEFORE_EVENT;
            stretches.extend([(false, &chunk[..AFTER_EVENT]), (true, &chunk[AFTER_EVENT..end]), (false, &chunk[end..])]);
        }
        stretches
    }
}

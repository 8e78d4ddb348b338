//! What happened in one run, in order.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;

use kontiki_types::{Bytes, KeyRange, NodeId, Version};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task;

use super::fault::Fault;
use crate::clock;

/// Longer descriptions of an event are cut off.
const TEXT_CHARS_MAX: usize = 500;

tokio::task_local! {
    /// Set while an operation runs, or the start of a service.
    pub(super) static ACTOR: Actor;
}

/// The code that makes a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Actor {
    Operation(u64),
    /// A background task. Tasks are numbered in the order of their first calls.
    Task(usize),
    Start,
    Check,
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Operation(id) => write!(f, "#{id}"),
            Self::Task(number) => write!(f, "task {number}"),
            Self::Start => f.write_str("start"),
            Self::Check => f.write_str("check"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    /// A fault begins. It has this number in the plan.
    Fault(usize, Fault),
    Repair,
    Leader,
    Read,
    Write,
    Watch,
    FailedCall,
    Success,
    FailedOperation,
    Note,
    Phase,
}

/// What a call has done with one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Access {
    /// It has seen all writes of the key up to this version.
    Read(Version),
    /// It has replaced the value, whatever that was.
    Overwrite(Version),
    /// It has changed the value on a condition, or added to it.
    Update(Version),
    /// It has only named the key, or its outcome is unknown.
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Event {
    pub(super) at_ms: u64,
    /// The duration of the fault that begins, or of the operation that ends.
    pub(super) span_ms: Range<u64>,
    /// `None` stands for the whole cluster, or the test's machine.
    pub(super) node: Option<NodeId>,
    /// Who acts, or whose call a fault was aimed at.
    pub(super) actor: Option<Actor>,
    pub(super) kind: Kind,
    pub(super) text: String,
    /// The internal keys of a call.
    pub(super) keys: Vec<(Bytes, Access)>,
    /// The ranges that a call has scanned, watched or deleted.
    pub(super) ranges: Vec<KeyRange>,
}

impl Event {
    /// Creates an event that happens now.
    pub(super) fn new(kind: Kind, text: &str) -> Self {
        let mut chars = text.chars().map(|char| if char.is_control() { ' ' } else { char });
        let mut text: String = chars.by_ref().take(TEXT_CHARS_MAX).collect();
        text.extend(chars.next().map(|_| '…'));

        let at_ms = clock::now_ms();
        Self {
            at_ms,
            span_ms: at_ms..at_ms,
            node: None,
            actor: None,
            kind,
            text,
            keys: Vec::new(),
            ranges: Vec::new(),
        }
    }

    pub(super) fn by(self, node: Option<NodeId>, actor: Actor) -> Self {
        Self { node, actor: Some(actor), ..self }
    }

    pub(super) fn label(&self) -> String {
        match self.kind {
            Kind::Fault(_, fault) => return fault.to_string().to_uppercase(),
            Kind::Repair => "repair",
            Kind::Leader => "leader",
            Kind::Read => "read",
            Kind::Write => "write",
            Kind::Watch => "watch",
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

    /// The text with its actor.
    pub(super) fn sentence(&self) -> String {
        match (self.actor, self.kind) {
            (None, _) => self.text.clone(),
            (Some(actor), Kind::Fault(..)) => format!("{} ({actor})", self.text),
            (Some(actor), Kind::Success | Kind::FailedOperation) => {
                format!("{actor} {}", self.text)
            }
            (Some(actor), _) => format!("{actor}: {}", self.text),
        }
    }

    pub(super) fn fault(&self) -> Option<(usize, Fault)> {
        if let Kind::Fault(number, fault) = self.kind { Some((number, fault)) } else { None }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>10}  {:<3} {:<13} {}",
            seconds(self.at_ms),
            self.place(),
            self.label(),
            self.sentence()
        )
    }
}

pub(super) fn seconds(ms: u64) -> String {
    format!("{}.{:03} s", ms / 1000, ms % 1000)
}

/// The events of a run in progress.
#[derive(Default)]
pub(super) struct Timeline {
    events: Mutex<Vec<Event>>,
    tasks: Mutex<HashMap<Option<task::Id>, usize>>,
}

impl Timeline {
    pub(super) fn add(&self, node: Option<NodeId>, kind: Kind, text: &str) {
        self.push(Event { node, ..Event::new(kind, text) });
    }

    pub(super) fn push(&self, event: Event) {
        self.events.lock().push(event);
    }

    /// Identifies the code that is running in a node's process.
    pub(super) fn actor(&self) -> Actor {
        ACTOR.try_with(|actor| *actor).unwrap_or_else(|_| {
            let mut tasks = self.tasks.lock();
            let next = tasks.len() + 1;
            Actor::Task(*tasks.entry(task::try_id()).or_insert(next))
        })
    }

    pub(super) fn take(&self) -> Vec<Event> {
        std::mem::take(&mut self.events.lock())
    }
}

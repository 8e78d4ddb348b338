//! The facts about a call on which the router, the transport and the node must agree.

use std::time::Duration;

use kontiki_types::command::Route;
use kontiki_types::{Bytes, CallError, PartitionId};

/// Where a call goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// The node that the caller names.
    Node,
    /// The leader of a partition.
    Leader(PartitionId),
    /// The replica to which the router has routed the call's keys. The node reports such a call if
    /// it is slow.
    Routed(Route),
    /// The nearest replica of the partition that holds this internal key.
    Near(Bytes),
}

/// Where a call goes, what it is called, and what a lost response means for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Terms {
    /// Where the call goes.
    pub destination: Destination,
    /// The call's name in the metrics. A call without one is not counted, and a node serves it even
    /// while it starts or stops.
    pub name: Option<&'static str>,
    /// Whether a call that gets no response ends as `Ambiguous`, and not as `Unavailable`.
    pub is_ambiguous_if_lost: bool,
    /// Whether a cluster that has not reached the floor serves the call.
    pub works_below_floor: bool,
    /// Whether every rejection ends the call, even one after which the router would retry a write.
    pub(crate) ends_at_rejection: bool,
    /// The extra time that each attempt gets.
    pub(crate) allowance: Duration,
}

impl Terms {
    /// A call that the node answers from its memory.
    pub(super) fn immediate(destination: Destination) -> Self {
        Self {
            destination,
            name: None,
            is_ambiguous_if_lost: false,
            works_below_floor: false,
            ends_at_rejection: false,
            allowance: Duration::ZERO,
        }
    }

    /// A call that reads, or that the caller simply repeats until it succeeds.
    pub(super) fn repeatable(name: &'static str, destination: Destination) -> Self {
        Self { name: Some(name), ..Self::immediate(destination) }
    }

    /// A call whose caller must learn that it may have been applied.
    pub(super) fn applying(name: &'static str, destination: Destination) -> Self {
        Self { is_ambiguous_if_lost: true, ..Self::repeatable(name, destination) }
    }

    pub(super) fn below_floor(self) -> Self {
        Self { works_below_floor: true, ..self }
    }

    /// Marks a call that is based on an earlier state of the cluster. After a rejection, its caller
    /// has to decide again.
    pub(super) fn ending_at_rejection(self) -> Self {
        Self { ends_at_rejection: true, ..self }
    }

    pub(super) fn allowing(self, allowance: Duration) -> Self {
        Self { allowance, ..self }
    }

    /// Returns the constructor of the error for a call that got no response.
    pub fn lost(&self) -> fn(String) -> CallError {
        if self.is_ambiguous_if_lost { CallError::ambiguous } else { CallError::unavailable }
    }
}

//! The model of a counter that starts at 0, with reads and with increments that count exactly once.

use super::{Conflict, Model, Object, Placed, entry, matters};
use crate::history::{Call, Outcome, Reply};

/// A call on a counter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CounterCall {
    /// An increment by one.
    Increment {
        /// The resulting value, if it was returned.
        made: Option<u64>,
    },
    /// A read.
    Count {
        /// The value read.
        number: u64,
    },
}

/// The specification of one counter.
#[derive(Debug)]
pub struct Counter {
    key: String,
}

impl Counter {
    /// Builds the model from the operations on one counter.
    ///
    /// # Errors
    /// Never fails. The signature matches the other models.
    pub fn read(key: &str, operations: &[Placed<'_>]) -> Result<Object<Self>, Conflict> {
        let call = |placed: &Placed<'_>| match (&placed.1.call, &placed.1.outcome) {
            (_, Outcome::Ok { reply: Reply::Number(made), .. })
                if placed.1.call == Call::Increment =>
            {
                Some(CounterCall::Increment { made: Some(*made) })
            }
            (_, Outcome::Ok { reply: Reply::Number(number), .. }) => {
                Some(CounterCall::Count { number: *number })
            }
            (Call::Increment, _) => Some(CounterCall::Increment { made: None }),
            _ => None,
        };
        let of_interest = operations.iter().filter(|(_, operation)| matters(operation));
        let entries = of_interest
            .filter_map(|placed| call(placed).map(|call| entry(*placed, call)))
            .collect();
        Ok(Object { model: Self { key: key.to_owned() }, entries })
    }
}

impl Model for Counter {
    type Call = CounterCall;
    type State = u64;
    /// Whether a pending call needs the counter to have a higher value.
    type Needs = bool;

    fn initial(&self) -> u64 {
        0
    }

    fn step(&self, state: &u64, call: &CounterCall) -> Option<u64> {
        match call {
            CounterCall::Increment { made } => {
                made.is_none_or(|made| made == state + 1).then_some(state + 1)
            }
            CounterCall::Count { number } => (number == state).then_some(*state),
        }
    }

    fn observes(&self, call: &CounterCall) -> bool {
        matches!(call, CounterCall::Count { .. })
    }

    fn needs(&self, state: &u64, waiting: &[&CounterCall], _: &[&CounterCall]) -> bool {
        waiting.iter().any(|other| match other {
            CounterCall::Count { number } => number > state,
            CounterCall::Increment { made } => made.is_some_and(|made| made > state + 1),
        })
    }

    /// An increment without a returned value can be postponed unless a waiting call needs a higher
    /// value. In the absence of such a call, only other increments without a value can be
    /// linearized, and they commute with this one. A waiting call that needs the current value or a
    /// lower one has either been linearized already or never can be.
    fn useful(&self, _: &u64, call: &CounterCall, _: bool, needs_more: &bool) -> bool {
        *call != CounterCall::Increment { made: None } || *needs_more
    }

    fn describe(&self, state: &u64) -> String {
        format!("`{}` was {state}", self.key)
    }
}

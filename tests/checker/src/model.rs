//! Sequential specifications, which define how each kind of object behaves when calls run one at a
//! time. [`crate::linear`] searches for an order in which every call matches its specification.
//!
//! ```text
//!   operations of one object ── read ── Entry { call, start, end } ─┐
//!                                  └─── the model, and its states ──┴─ linear::search
//! ```
//!
//! A model's `read` function turns values into small numbers, and derives what it can without a
//! search, such as which values were never observed and in which order elements were appended. A
//! contradiction found at this stage is a [`Conflict`], and needs no search.
//!
//! **Invariant:** a completed call is never omitted from the search. The only omitted calls are
//! failed calls (which had no effect), reads whose response is unknown or may be stale, and writes
//! with an unknown outcome whose effect no call can have observed.

pub mod counter;
pub mod lists;
pub mod register;
pub mod set;

use std::fmt::Debug;
use std::hash::Hash;

use crate::history::{Operation, Outcome};

/// A sequential specification.
pub trait Model {
    /// One call with its response. Equal calls are interchangeable.
    type Call: Clone + Debug + Eq + Hash;
    /// The object's state between two calls.
    type State: Clone + Debug + Eq + Hash;
    /// A summary of the states that the pending calls need in order to be linearized, in a form
    /// that is fast to query.
    type Needs;

    /// Returns the state before the first call.
    fn initial(&self) -> Self::State;

    /// Returns the state after `call`, or `None` if its response is impossible in `state`.
    fn step(&self, state: &Self::State, call: &Self::Call) -> Option<Self::State>;

    /// Returns whether `call` is read-only, which means that it changes no state in which its
    /// response is possible. Such a call may still refine what is known about the state, such as
    /// its version.
    fn observes(&self, call: &Self::Call) -> bool;

    /// Summarizes which changes to `state` the `waiting` calls need, directly or through `open`
    /// calls. Waiting calls will return and are not yet linearized, whereas open calls never
    /// return.
    fn needs(
        &self,
        state: &Self::State,
        waiting: &[&Self::Call],
        open: &[&Self::Call],
    ) -> Self::Needs;

    /// Returns whether linearizing the write `call` now can help to linearize a waiting call. If
    /// not, the write can just as well follow all waiting calls, or be omitted if it never returns
    /// (`open`). Returning true is always safe. An implementation that returns false must give the
    /// proof in a comment.
    fn useful(
        &self,
        state: &Self::State,
        call: &Self::Call,
        open: bool,
        needs: &Self::Needs,
    ) -> bool;

    /// Describes a state for error messages.
    fn describe(&self, state: &Self::State) -> String;
}

/// One call of an object, as the search sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<C> {
    /// The call and its response.
    pub call: C,
    /// When it began.
    pub start_us: u64,
    /// When it returned, or `None` if it never did.
    pub end_us: Option<u64>,
    /// The index of its operation in the history.
    pub operation: usize,
}

/// All calls of one object, and its specification.
#[derive(Debug)]
pub struct Object<M: Model> {
    /// The specification.
    pub model: M,
    /// The calls, in any order.
    pub entries: Vec<Entry<M::Call>>,
}

/// A problem in a history that is found without a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// Some operations contradict each other in any order.
    Contradiction {
        /// Their indexes in the history.
        operations: Vec<usize>,
        /// A description of the contradiction.
        why: String,
    },
    /// The history cannot be checked, because it breaks an assumption of the checker.
    Unusable {
        /// Which assumption is broken, and where.
        why: String,
    },
}

/// An operation with its index in the history.
pub type Placed<'a> = (usize, &'a Operation);

/// Returns the time by which an operation must have taken effect, or `None` if it need never take
/// effect.
fn deadline(operation: &Operation) -> Option<u64> {
    if matches!(operation.outcome, Outcome::Unknown { .. }) { None } else { operation.end_us }
}

/// Returns whether the search considers an operation at all.
fn matters(operation: &Operation) -> bool {
    let answered = matches!(operation.outcome, Outcome::Ok { .. } | Outcome::Refused);
    !operation.stale && (answered || operation.may_have_applied())
}

fn entry<C>((place, operation): Placed<'_>, call: C) -> Entry<C> {
    Entry { call, start_us: operation.start_us, end_us: deadline(operation), operation: place }
}

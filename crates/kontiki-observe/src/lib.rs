//! This crate measures where a call spends its time, and passes the result to the call's node,
//! caller and trace.
//!
//! ```text
//!   stopwatch   the code that waits names its stage; the node that serves the call adds up the
//!               times
//!   explain     collects the reports of all calls that a future makes, on any node
//!   trace       carries the context of a trace from one process to the next
//! ```
//!
//! All three modules keep their context in thread-local variables, which are set only while a
//! future is polled. The functions between the caller and the code that waits therefore need no
//! extra argument to pass the context along.
//!
//! **Invariant:** a task inherits no context unless its future is wrapped in [`inherit`].

mod explain;
mod stopwatch;
mod trace;

pub use explain::{Explanation, collect, explained, inherit, is_explaining};
pub use stopwatch::{Blocker, Stopwatch, blocked, replicating, waiting};
pub use trace::{Propagator, TRACE_TARGET, may_trace, request_span, set_propagator, traceparent};

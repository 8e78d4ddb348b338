//! Scenarios: clients of watches, leases, locks, queues, namespaces and etcd's API. What they see
//! does not fit a history of calls, so they keep [`Observations`] for checkers of their own. The
//! simulator and chaos runs play the same scenarios, and apply the same checks.
//!
//! ```text
//!   simulator ─┐                          ┌── watchers, expiry, recipes, etcd ── Observations
//!              ├── impl World ── Actor ───┤
//!   chaos ─────┘                          └── namespaces ── checked as it runs
//! ```
//!
//! **Invariant:** a slow machine may hide a wrong answer, but never causes one to be reported. A
//! real thread can stall between any two statements, so each recorded time errs on the side that
//! proves less. Only deadlines depend on speed, and they allow for [`Setting::stall_us`].

mod actor;
pub mod etcd;
pub mod expiry;
pub mod namespaces;
pub mod recipes;
pub mod watchers;
mod world;

pub use actor::Actor;
pub use kontiki_testing::dice::Dice;
pub use world::{Observations, Setting, World};

use std::time::Duration;

/// The timeout that an actor's client must have, for all attempts at one call.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Converts a key or a value to the text form that the checkers use.
pub fn text(bytes: &[u8]) -> String {
    // Map each byte to one character, so that keys created by appends keep their sort order.
    bytes.iter().copied().map(char::from).collect()
}

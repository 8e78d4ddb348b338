//! Locks, elections, a registry of services, configuration and a queue, made of the public calls of Kontiki's client.
//! `docs/recipes.md` lists their keys; `examples/shop` uses four of them together.
//!
//! | Recipe | Gives |
//! |---|---|
//! | [`Lock`] | one holder at a time, in turn, whom the store checks on any write |
//! | [`Election`] | the same with a value, which others follow |
//! | [`Registry`] | the living instances of a service, and a tonic [`Channel`] over them |
//! | [`Watched`] | the JSON of a key as a typed value in memory |
//! | [`Queue`] | jobs that end once, in turn for each order key |
//!
//! Each file uses only those below it:
//!
//! ```text
//!   queue  registry  watched  election  lock
//!   line      candidates in the order of their appends
//!   live      a value that a task keeps up to date
//!   mirror    a copy of a few rows
//!   tenancy   a lease that ends when it is dropped
//!   calls     names, and calls that outlast an outage
//! ```
//!
//! **Invariant:** no clock but `tokio::time`, no randomness of its own, no socket but those of a `Dial`. So all recipes run in
//! `kontiki::testing`.

mod calls;
mod election;
mod line;
mod live;
mod lock;
mod mirror;
mod queue;
mod registry;
mod tenancy;
mod watched;

pub use election::{Election, Leader, Term};
pub use live::Live;
pub use lock::{Held, Lock};
pub use queue::{DeadLetter, Job, JobError, Queue};
pub use registry::{Channel, Instance, Registration, Registry};
pub use watched::Watched;

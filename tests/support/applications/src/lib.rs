//! Small applications with the access patterns of real ones. They show what tests of single
//! features cannot: whether ordinary programs commit, in fair time and on every instance.
//!
//! ```text
//!   shop, identity, jobs    each defines its requests twice: as a transaction, and on a model
//!   deployment              instances that serve drawn requests, and the replay of their journal
//!                           on the model
//!   application             what the two have in common
//! ```
//!
//! **Invariant:** the applications use only the public API, and no clock except `tokio::time` and
//! the one that they are given.

mod application;
mod deployment;
mod identity;
mod jobs;
mod shop;

pub use application::{Application, Clock, Size};
pub use deployment::{Deployment, Figures};
pub use identity::Identity;
pub use jobs::Jobs;
pub use shop::Shop;

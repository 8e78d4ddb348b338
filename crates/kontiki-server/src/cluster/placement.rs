//! Decides where replicas and leaders should be, and when a node has those that it should have.

pub(crate) mod driver;
pub(crate) mod failed_merges;
mod lull;
pub(crate) mod measure;
mod probation;
pub(crate) mod readiness;
pub(crate) mod slowness;

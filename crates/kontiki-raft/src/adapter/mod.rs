//! Implements openraft's traits on top of the log, the state machine and the transport. Calls pass
//! through here in both directions. openraft calls `log_store`, `state_machine` and `network`, and
//! a replica calls openraft through the handle in `raft`.
//!
//! **Invariant:** no other folder implements an openraft trait, except for the runtime in `base`.

pub(crate) mod abstention;
pub(crate) mod acknowledged;
pub(crate) mod applier;
mod heartbeat;
pub(crate) mod link;
pub(crate) mod log_store;
pub(crate) mod network;
pub(crate) mod peer;
mod pipeline;
pub(crate) mod raft;
mod snapshot_sender;
pub(crate) mod state_machine;

//! openraft's traits, implemented over the log, the state machine and the transport. Calls go both ways through here:
//! openraft calls `log_store`, `state_machine` and `network`; a replica calls openraft by the handle in `raft`.
//!
//! **Invariant:** no other folder implements a trait of openraft, but for the runtime in `base`.

pub(crate) mod acknowledged;
pub(crate) mod applier;
pub(crate) mod link;
pub(crate) mod log_store;
pub(crate) mod network;
mod pipeline;
pub(crate) mod raft;
pub(crate) mod snapshot_sender;
pub(crate) mod state_machine;

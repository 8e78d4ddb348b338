//! One replica: how its writes and reads enter Raft, its leader, how its members change, and when it rests.
//!
//! **Invariant:** a replica knows no other replica of its node.

pub(crate) mod bypass;
pub(crate) mod claims;
pub(crate) mod election;
pub(crate) mod freshness;
pub(crate) mod group;
pub(crate) mod hand_over;
pub(crate) mod leadership;
pub(crate) mod led_time;
pub(crate) mod membership;
pub(crate) mod proposer;
pub(crate) mod quiescence;
pub(crate) mod read_index;
pub(crate) mod status;
pub(crate) mod step_down;
pub(crate) mod trimming;

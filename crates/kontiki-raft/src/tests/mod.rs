//! Tests of whole groups, with several nodes in one process over an in-memory transport. Also runs
//! openraft's own test suite against the log and the state machine.

mod catch_up;
mod cluster;
mod compaction;
mod divergence;
mod flow_control;
mod follower_reads;
mod hand_over;
mod membership;
mod offline;
mod openraft_suite;
mod quiescence;
mod read_index;
mod reopen;
mod snapshot;
mod snapshot_crash;
mod snapshot_offer;
mod survey;
mod turns;
mod window;

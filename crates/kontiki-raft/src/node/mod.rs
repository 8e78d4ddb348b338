//! All replicas of one node: how they are opened, created, removed and reopened, and how they
//! receive messages from other nodes.

pub(crate) mod appends;
pub(crate) mod groups;
pub(crate) mod heartbeat;
pub(crate) mod heartbeat_state;
pub(crate) mod heartbeat_wire;
pub(crate) mod inbound;
pub(crate) mod laggards;
pub(crate) mod log_room;
pub(crate) mod offline;
pub(crate) mod snapshot_receiver;

//! What all other folders stand on: the types that openraft is instantiated with, the encoding of everything that Raft
//! stores or sends, the identity of both ends of a message, the transport and the options.
//!
//! **Invariant:** nothing here knows a log, a replica or a node.

pub(crate) mod codec;
pub(crate) mod identity;
pub(crate) mod options;
pub(crate) mod runtime;
pub(crate) mod transport;
pub(crate) mod type_config;
pub(crate) mod worker;

//! The foundation of all other folders: the types that openraft is instantiated with, the encoding
//! of everything that Raft stores or sends, the identity checks for messages, the transport and the
//! options.
//!
//! **Invariant:** nothing here depends on a log, a replica or a node.

pub(crate) mod codec;
pub(crate) mod dormancy;
pub(crate) mod failures;
pub(crate) mod identity;
pub(crate) mod latency;
pub(crate) mod loops;
pub(crate) mod options;
pub(crate) mod runtime;
pub(crate) mod transport;
pub(crate) mod type_config;
pub(crate) mod worker;

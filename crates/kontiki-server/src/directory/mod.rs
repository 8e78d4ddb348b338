//! The owner of the data directory, and the incarnation of the node.

pub(crate) mod cluster_ids;
pub(crate) mod identity;
pub(crate) mod incarnation;
pub(crate) mod members;
pub mod offline;
pub(crate) mod rules;

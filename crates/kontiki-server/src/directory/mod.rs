//! The files that identify a data directory: the cluster and node that it belongs to, and the
//! node's incarnation (start counter).

pub(crate) mod cluster_ids;
pub(crate) mod departure;
pub(crate) mod identity;
pub(crate) mod incarnation;
pub(crate) mod members;
pub mod offline;
pub(crate) mod peers;
pub(crate) mod readmitted;
pub(crate) mod rivals;
pub(crate) mod rules;

//! The background loops by which a node cooperates with the others. A folder uses only those below
//! it.
//!
//! ```text
//!   placement/    where replicas and leaders should be
//!   identity/     which cluster this node belongs to
//!   replicas/     this node's replicas, their disk and their checks
//!   namespaces/   quotas, pinning and purging
//!   reshape/      splits and merges
//!   peers/        pings, addresses and the other members' maps
//!   access/       users, namespaces and the copies of their rules
//!   members/      joins, removals, replication factors and the cluster level
//!   system/       reading and writing the system partition
//! ```

pub(crate) mod access;
pub(crate) mod identity;
pub(crate) mod members;
pub(crate) mod namespaces;
pub(crate) mod peers;
pub(crate) mod placement;
pub(crate) mod replicas;
pub(crate) mod reshape;
pub(crate) mod system;

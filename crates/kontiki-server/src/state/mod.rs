//! The shared state and counters of a running node. Background loops write them, and calls read them.

pub(crate) mod access;
pub(crate) mod admission;
pub(crate) mod allowance;
mod authorizer;
pub(crate) mod buffers;
pub(crate) mod commit_queue;
pub(crate) mod connectivity;
mod disk;
pub(crate) mod feeds;
pub(crate) mod fitness;
pub(crate) mod leaders;
pub(crate) mod links;
pub(crate) mod map;
pub(crate) mod meters;
pub(crate) mod metrics;
pub(crate) mod origin;
pub(crate) mod paused;
pub(crate) mod port_limit;
pub(crate) mod redundancy;
pub(crate) mod refusals;
pub(crate) mod repartitioning;
mod replicas;
pub(crate) mod round_trips;
pub(crate) mod slow_calls;
pub(crate) mod system_partition;
pub(crate) mod tenants;
pub(crate) mod this_node;
pub(crate) mod transactions;
pub(crate) mod usage;

pub(crate) use self::access::Access;
pub(crate) use self::authorizer::Authorizer;
pub(crate) use self::disk::Disk;
pub(crate) use self::map::MapCopy;
pub(crate) use self::replicas::Replicas;
pub(crate) use self::system_partition::SystemPartition;

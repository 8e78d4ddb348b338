//! Starts and stops a node: the order in which its parts are opened, and released again.

mod assembly;
pub(crate) mod builder;
mod dormancy;
pub(crate) mod ending;
#[cfg(feature = "etcd")]
mod etcd;
mod exposure;
mod handoff;
pub(crate) mod joining;
mod loops;
mod member_list;
pub(crate) mod node;
mod own_port;
pub(crate) mod running;
mod site;
mod sockets;
mod unclaimed_departure;
mod upkeep;
pub(crate) mod watchdog;

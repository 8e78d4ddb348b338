//! Starts and stops a node: the order in which its parts are opened, and released again.

pub(crate) mod builder;
pub(crate) mod ending;
#[cfg(feature = "etcd")]
mod etcd;
pub(crate) mod joining;
mod member_list;
pub(crate) mod node;
pub(crate) mod running;
mod sockets;
pub(crate) mod watchdog;

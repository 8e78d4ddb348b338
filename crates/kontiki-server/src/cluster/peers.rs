//! Keeps in touch with the other members: their addresses, their health and their maps.

pub(crate) mod address_discovery;
pub(crate) mod announce;
pub(crate) mod failure_detector;
pub(crate) mod link_probe;
pub(crate) mod map_sync;
pub(crate) mod ping;

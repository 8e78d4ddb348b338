//! Changes users and namespaces, and keeps each node's copy of the access rules current.

pub(crate) mod access_change;
pub(crate) mod clocks;
pub(crate) mod exposure;
pub(crate) mod rules;
pub(crate) mod succession;

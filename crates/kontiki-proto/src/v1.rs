//! The messages, clients and servers generated from `proto/kontiki/v1/*.proto` (`make generate`).

#![allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    reason = "generated; documented in the proto files"
)]

include!("generated/kontiki.v1.rs");

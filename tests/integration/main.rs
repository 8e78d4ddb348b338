//! The integration tests that span crates. They are one program, so that the store's generic code
//! is compiled and linked once. A name selects a module: `make test-all ARGS=backup::`.

mod api;
mod backup;
mod bad_disk;
#[path = "../compat/mod.rs"]
mod compat;
mod console;
mod crash_import;
mod embedding;
mod etcd;
mod founding;
mod manual;
mod mistakes;
mod nodes;
mod recipes;
mod replication;
mod security;
mod service_chaos;
mod testing;
mod transient_faults;

kontiki::testing::deterministic!();

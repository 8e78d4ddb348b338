//! The integration tests that span crates. They are one program, so that the store's generic code is compiled and linked
//! once. A name selects a module: `make test ARGS=backup::`. The folder `layering` is a package of its own.

mod api;
mod backup;
mod bad_disk;
mod console;
mod crash_import;
mod docs;
mod drills;
mod embedding;
mod etcd;
mod founding;
mod kill;
mod mistakes;
mod nodes;
mod passing;
mod recipes;
mod released;
mod replication;
mod security;
mod testing;

kontiki::testing::deterministic!();

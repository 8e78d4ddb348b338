//! Tests compatibility with released versions: their data opens completely, and their clusters can be upgraded node by
//! node.
//!
//! ```text
//!   open        the data directories, logs and backups in `data`, with the current program      `make test`
//!   logged      the logs in `data` have every command among their unapplied entries             `make test-all`
//!   recipes     the tables and queues in `data`                                                 `make test-all`
//!   upgrade     three nodes of the released program, under load, to the current one, and back   `make upgrade`
//!   closing     enabling TLS and authentication under load, and back; also from a release       both
//!   merge_down  32 partitions from before level 13 are upgraded, and merged under load          `make drill NAME=merge-down`
//!   keep        writes a new folder in `data`                                                   by hand
//! ```
//!
//! `make upgrade`, `merge_down` and `keep` run the program that `KONTIKI_RELEASED` names. `docs/internals/formats/README.md`
//! describes how to add a folder.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: it packs and unpacks files, and reads the environment"
)]

mod closing;
mod keep;
mod left;
mod logged;
mod merge_down;
mod open;
mod pinned;
mod recipes;
mod sample;
mod tokens;
mod upgrade;

use std::path::PathBuf;

/// Returns the path of the released `kontiki` program under test.
fn released() -> PathBuf {
    let named =
        std::env::var_os("KONTIKI_RELEASED").expect("KONTIKI_RELEASED names the released program: `make upgrade` builds it");
    std::path::absolute(PathBuf::from(named)).expect("a path")
}

//! Tests compatibility with released versions: their data opens completely, and their clusters can
//! be upgraded node by node.
//!
//! ```text
//!   open        the data directories, logs and backups in `data`, with the current program      `make test-all`
//!   logged      the logs in `data` have every command among their unapplied entries             `make test-all`
//!   pair        a sole voter with a learner                                                      `make test-all`
//!   recipes     the tables and queues in `data`                                                 `make test-all`
//!   upgrade     three nodes of the released program, under load, to the current one, and back   `make upgrade`
//!   upgrade_queue  workers with the released library hand their queue to current ones           `make upgrade`
//!   upgrade_table  programs with the released library share tables with current ones            both
//!   closing     enabling TLS and authentication under load, and back; also from a release       both
//!   floor       clusters of older releases, stopped as a whole or refused node by node          `make drill NAME=floor`
//!   keep        writes a new folder in `data`                                                   by hand
//! ```
//!
//! `make upgrade`, `floor` and `keep` run the program that `KONTIKI_RELEASED` names.
//! `docs/internals/formats/README.md` describes how to add a folder.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: it packs and unpacks files, and reads the environment"
)]

mod closing;
mod floor;
mod keep;
mod left;
mod logged;
mod open;
mod pair;
mod pinned;
mod recipes;
mod sample;
mod tokens;
mod upgrade;
mod upgrade_queue;
mod upgrade_table;

use std::path::PathBuf;

/// Returns the path of the released `kontiki` program under test.
fn released() -> PathBuf {
    let named = std::env::var_os("KONTIKI_RELEASED")
        .expect("KONTIKI_RELEASED names the released program: `make upgrade` builds it");
    std::path::absolute(PathBuf::from(named)).expect("a path")
}

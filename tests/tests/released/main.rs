//! What was released goes on working: data that earlier programs have left is opened whole, and a cluster of such programs is upgraded node by node.
//!
//! ```text
//!   open      every folder of tests/released: its data directories, logs and backup, with the present program        in `make test`
//!   programs  a program written against the API of each release                                                      in `make test`
//!   upgrade   three nodes of the released program, under load, to the present one, and back                          `make upgrade`
//!   closing   an open cluster gets TLS and is closed, under load, and back; also one of the released program         both
//!   keep      writes such a folder                                                                                   by hand
//! ```
//!
//! `make upgrade` and `keep` run another program, which `KONTIKI_RELEASED` names. How a folder is added: `docs/formats/README.md`.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: it packs and unpacks files, and reads the environment"
)]

mod closing;
mod keep;
mod left;
mod open;
mod pinned;
mod programs;
mod upgrade;

use std::path::PathBuf;

/// The program that was released.
fn released() -> PathBuf {
    let named =
        std::env::var_os("KONTIKI_RELEASED").expect("KONTIKI_RELEASED names the released program: `make upgrade` builds it");
    std::path::absolute(PathBuf::from(named)).expect("a path")
}

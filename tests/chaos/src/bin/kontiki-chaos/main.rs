//! `kontiki-chaos`: injects faults into real clusters, and checks what their clients observed.
//!
//! ```text
//!   kontiki-chaos run --time 60s --nemesis kill,partition --workload register,set --seed 7
//!   kontiki-chaos gaps --times 20                measures write outages, with each leader fault
//!                                                twenty times
//!   kontiki-chaos judge target/chaos/seed-7      checks a recorded history again, and rewrites its
//!                                                report
//!   kontiki-chaos kinds                          lists the nemeses and workloads
//! ```
//!
//! Exit codes: 0 no violation, 1 a violation or an undecided check, 2 the harness itself failed,
//! 130 interrupted.
#![allow(
    unreachable_pub,
    reason = "nothing of a program is reached from outside; `pub` marks what a module offers to \
              the others"
)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test program: it reads its command line, starts itself and writes files"
)]

#[cfg(target_os = "linux")]
mod args;
#[cfg(target_os = "linux")]
mod commands;
#[cfg(target_os = "linux")]
mod story;

use std::process::ExitCode;

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    commands::run()
}

#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    eprintln!(
        "kontiki-chaos: its faults need Linux; `make sim` and `kontiki local` also inject faults \
         on this system"
    );
    ExitCode::from(2)
}

//! Makes the disk's syncs slower for this process and all that it starts, as on a network volume.
//!
//! A seccomp filter hands each sync to a supervisor, which delays it. A preloaded library would
//! miss etcd, because Go makes its system calls itself, and ptrace would slow other calls too. The
//! supervisor is `slow_sync.c`, as this crate has no `unsafe`.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use crate::Failure;

/// The variable through which the restarted program knows that its syncs are delayed.
const DELAY_VARIABLE: &str = "BENCH_SYNC_DELAY_MS";

/// Returns the delay of this process's syncs, if they have one.
pub fn delay_ms() -> Option<u32> {
    std::env::var(DELAY_VARIABLE).ok()?.parse().ok()
}

/// Restarts this program with delayed syncs. Returns only if they are delayed already, or on a
/// failure.
pub fn enter(ms: u32) -> Result<(), Failure> {
    if delay_ms().is_some() {
        return Ok(());
    }
    let own = std::env::current_exe().map_err(Failure::doing("finding this program's own path"))?;
    let source = own.with_file_name("slow-sync.c");
    let supervisor = own.with_file_name("slow-sync");
    std::fs::write(&source, include_str!("slow_sync.c"))
        .map_err(Failure::doing(format!("writing {}", source.display())))?;
    let compiled =
        Command::new("cc").args(["-O2", "-pthread", "-o"]).args([&supervisor, &source]).status();
    if !compiled.map_err(Failure::doing("starting the C compiler `cc`"))?.success() {
        return Err(Failure::new(
            "--slow-sync needs the headers of Linux 5.19 or later; see the compiler's errors above",
        ));
    }
    let mut command = Command::new(&supervisor);
    let error = command
        .arg(ms.to_string())
        .arg(own)
        .args(std::env::args_os().skip(1))
        .env(DELAY_VARIABLE, ms.to_string())
        .exec();
    Err(Failure::new(format!("starting {}: {error}", supervisor.display())))
}

//! A sandbox of kernel namespaces around a run, with the harness as process 1. When the harness
//! exits for any reason, the kernel removes all processes, network interfaces and mounts in the
//! sandbox.
//!
//! ```text
//!   outside   kontiki-chaos run ... ── waits, passes Ctrl-C on
//!   inside      └── the same program, process 1 of its own namespaces: pids, network, mounts
//!                     ├── kontiki server (node 1), in one more network namespace
//!                     └── ...
//! ```
//!
//! **Invariant:** nothing inside can reach any network but the run's virtual one.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Gid, Pid, Uid};
use tokio::signal::unix::{SignalKind, signal};

/// The option that indicates to the program that it is inside the sandbox.
pub const INSIDE: &str = "--inside";
/// How long the sandboxed process may take to exit after Ctrl-C.
const GRACE: Duration = Duration::from_secs(20);

/// Creates the namespaces, and runs this program again inside them with the same arguments plus
/// [`INSIDE`]. If this machine does not allow namespaces, the inner result holds the reason.
///
/// # Errors
/// If the program cannot be started or waited for.
pub fn run_inside() -> io::Result<Result<ExitStatus, String>> {
    if let Err(why) = leave() {
        return Ok(Err(why));
    }

    let mut command = Command::new(std::env::current_exe()?);
    // Use a separate process group, so that Ctrl-C reaches the child only once, through this
    // process.
    command.args(std::env::args_os().skip(1)).arg(INSIDE).process_group(0);

    let mut child = command.spawn()?;
    let pid = Pid::from_raw(child.id() as i32);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut ends_at = None;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(Ok(status));
            }

            if ends_at.is_some_and(|at| tokio::time::Instant::now() > at) {
                // The child is process 1 of the sandbox, so killing it kills everything inside.
                child.kill()?;
            }

            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                () = tokio::time::sleep(Duration::from_millis(20)) => continue,
            }

            if ends_at.is_some() {
                child.kill()?;
            } else {
                ends_at = Some(tokio::time::Instant::now() + GRACE);
                let _ = kill(pid, Signal::SIGINT);
            }
        }
    })
}

/// Leaves the host's Linux namespaces (mount, network and PID). This process's children run in new
/// namespaces.
fn leave() -> Result<(), String> {
    let own = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWPID;
    let user = Uid::current();
    let group = Gid::current();
    if user.is_root() {
        return unshare(own).map_err(|error| format!("this machine gives no namespaces: {error}"));
    }
    unshare(own | CloneFlags::CLONE_NEWUSER)
        .map_err(|error| format!("not root, and no namespaces for users either: {error}"))?;
    let write = |file: &str, text: String| {
        std::fs::write(format!("/proc/self/{file}"), text)
            .map_err(|error| format!("/proc/self/{file}: {error}"))
    };
    write("setgroups", "deny".to_owned())?;
    write("uid_map", format!("0 {user} 1"))?;
    write("gid_map", format!("0 {group} 1"))
}

/// Sets up the sandbox from the inside.
///
/// # Errors
/// If a system call or command fails.
pub fn furnish() -> Result<(), String> {
    // If the outer process exits, everything in the sandbox must exit too.
    set_pdeathsig(Signal::SIGKILL).map_err(|error| error.to_string())?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
        .map_err(|error| format!("mounts of its own: {error}"))?;
    mount(Some("proc"), "/proc", Some("proc"), MsFlags::empty(), none)
        .map_err(|error| format!("/proc: {error}"))?;
    run("ip", &["link", "set", "lo", "up"])
}

/// Runs a system command to completion.
///
/// # Errors
/// Its error output, if it fails.
pub fn run(program: &str, args: &[&str]) -> Result<(), String> {
    let said = Command::new(program)
        .args(args)
        .output()
        .map_err(|error| format!("{program} cannot be started: {error}"))?;
    if said.status.success() {
        return Ok(());
    }
    Err(format!("{program} {}: {}", args.join(" "), String::from_utf8_lossy(&said.stderr).trim()))
}

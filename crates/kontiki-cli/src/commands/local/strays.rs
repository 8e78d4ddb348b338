//! Nodes that use the cluster's directories without a supervisor: those whose supervisor was killed
//! a moment ago, and those that `scripts/local-cluster` of version 0.1.4 or older has started.

use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{Instant, sleep};

use super::control::{NodeState, POLL_EVERY, is_locked, is_supervised};
use super::layout::Layout;
use super::relay::Faults;
use crate::failure::Failure;

const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns whether a process has the node's data directory open.
fn is_in_use(layout: &Layout, node: u8) -> bool {
    is_locked(&layout.data(node).join("LOCK"))
}

/// Returns the node's process. A pid file can outlive its process, so the process's arguments must
/// name this node.
fn process_of(layout: &Layout, node: u8) -> Option<Pid> {
    let pid: i32 = std::fs::read_to_string(layout.pid_file(node))
        .ok()?
        .trim()
        .parse()
        .ok()
        .filter(|pid| *pid > 1)?;
    let listed =
        Command::new("ps").args(["-ww", "-o", "args=", "-p", &pid.to_string()]).output().ok()?;

    let arguments = String::from_utf8_lossy(&listed.stdout);
    let is_node = arguments.contains(" server --data ")
        && arguments.contains(&format!(" --listen {} ", layout.grpc(node)));
    is_node.then(|| Pid::from_raw(pid))
}

/// Returns the state of a node in a cluster without a supervisor.
pub fn state(layout: &Layout, node: u8) -> NodeState {
    let process = is_in_use(layout, node).then(|| process_of(layout, node)).flatten();
    NodeState {
        node,
        pid: process.map(|pid| pid.as_raw().cast_unsigned()),
        is_paused: false,
        faults: Faults::default(),
    }
}

/// Fails if there are such nodes, because a new supervisor would stop them.
pub fn refuse(layout: &Layout) -> Result<(), Failure> {
    if is_supervised(layout) || !layout.all().into_iter().any(|node| is_in_use(layout, node)) {
        return Ok(());
    }
    let why = "the cluster does not run under a supervisor, but some of its nodes do run; `up` \
               restarts them, and `down` stops them";
    Err(Failure::refused(why))
}

/// Stops these nodes, and returns how many ran. The caller holds the supervisor's lock.
pub async fn stop(layout: &Layout) -> Result<usize, Failure> {
    let running: Vec<u8> =
        layout.all().into_iter().filter(|node| is_in_use(layout, *node)).collect();
    for pid in running.iter().filter_map(|node| process_of(layout, *node)) {
        // An error shows below, as a directory that stays in use.
        let _ = kill(pid, Signal::SIGCONT).and_then(|()| kill(pid, Signal::SIGTERM));
    }

    let deadline = Instant::now() + STOP_TIMEOUT;
    for &node in &running {
        while is_in_use(layout, node) {
            if Instant::now() > deadline {
                return Err(Failure::refused(format!(
                    "a process still uses {}; stop it yourself",
                    layout.data(node).display()
                )));
            }
            sleep(POLL_EVERY).await;
        }
        let _ = std::fs::remove_file(layout.pid_file(node));
    }
    Ok(running.len())
}

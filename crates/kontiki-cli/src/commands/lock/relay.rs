//! The relay is the `kontiki lock` process that the user started. It starts a second process, the
//! supervisor, which holds the lock. The relay forwards signals to the supervisor, and exits with
//! the supervisor's status.

use std::ffi::OsString;

use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::sleep;

use super::job::CHECK_EVERY;
use super::processes::{self, Child, Ended, Process};
use super::{PARENT, lost};
use crate::failure::Failure;
use crate::output::Stop;
use crate::signals::{self, Signals};

/// The maximum number of rounds of SIGKILL for the processes that a killed supervisor left behind.
const KILL_ROUNDS_MAX: usize = 50;

/// Runs this program again with the same arguments, as the supervisor.
pub async fn run() -> Result<(), Stop> {
    let mut signals = Signals::listen_until_exit();
    let mut exits = unix::signal(SignalKind::child())
        .map_err(|error| Failure::file("listening for signals", &error))?;

    // If a shell started this program with `exec`, the shell's children are now children of this
    // process. They must not be killed.
    let strangers: Vec<Pid> = descendants(&[]).iter().map(|process| process.pid).collect();
    processes::adopt_orphans();
    let mut words: Vec<OsString> = std::env::args_os().collect();
    if let (Some(program), Ok(path)) = (words.first_mut(), std::env::current_exe()) {
        *program = path.into();
    }

    // Block SIGTTIN and SIGTTOU too. If the command reads the terminal from the background, its
    // whole process group is stopped, and the supervisor may still be in that group.
    let blocked = SigSet::from_iter(signals::HANDLED) | Signal::SIGTTIN | Signal::SIGTTOU;
    let mut supervisor =
        Child::spawn(&words, (PARENT, Pid::this().to_string()), &blocked, false)
            .map_err(|error| Failure::file("starting the supervisor of the lock", &error))?;
    let ended = loop {
        supervisor.reap();
        if let Some(ended) = supervisor.ended {
            break ended;
        }
        tokio::select! {
            _ = exits.recv() => {}
            received = signals.next() => {
                let _ = kill(
                    supervisor.pid,
                    if received.is_typed { signals::RELAYED_INTERRUPT } else { received.signal },
                );
            }
        }
    };

    let killed_by = match ended {
        Ended::Signal(signal) if !signals::STOPPING.contains(&signal) => Some(signal.as_str()),
        Ended::RealTimeSignal(_) => Some("a real-time signal"),
        Ended::Signal(_) | Ended::Code(_) => None,
    };
    match killed_by {
        Some(signal) if kill_orphans(&mut supervisor, &strangers).await => Err(lost(format!(
            "{signal} has ended the process that held the lock, so the command was killed"
        ))
        .into()),
        _ => Err(ended.into()),
    }
}

fn descendants(strangers: &[Pid]) -> Vec<Process> {
    let this = Pid::this();
    processes::trees(processes::table(), |process| {
        process.parent == this && !strangers.contains(&process.pid)
    })
}

/// Kills the orphaned processes that this process adopted when the supervisor died. Returns whether
/// there were any.
async fn kill_orphans(supervisor: &mut Child, strangers: &[Pid]) -> bool {
    for round in 0..KILL_ROUNDS_MAX {
        let orphans = descendants(strangers);
        if orphans.is_empty() {
            return round > 0;
        }
        for orphan in orphans {
            let _ = kill(orphan.pid, Signal::SIGKILL);
        }
        sleep(CHECK_EVERY).await;
        supervisor.reap();
    }
    true
}

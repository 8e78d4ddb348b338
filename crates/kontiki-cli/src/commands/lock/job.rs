//! The command that runs under the lock, with all processes that it starts.

use std::ffi::OsString;
use std::io;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, setsid};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, timeout};

use super::processes::{self, Child, Ended, Process};
use crate::failure::{Exit, Failure};

/// The environment variable that passes the fencing token to the command.
const NUMBER: &str = "KONTIKI_LOCK_NUMBER";
/// The longest wait in [`Job::changed`].
pub const CHECK_EVERY: Duration = Duration::from_millis(100);
/// How long to keep sending SIGKILL. A process may survive SIGKILL if it belongs to another user or
/// is blocked on disk I/O.
const KILLING_TIME_MAX: Duration = Duration::from_secs(5);

/// A running command and its descendants. This process must have no other children.
pub struct Job {
    command: Child,
    /// Whether the command leads a process group of its own.
    has_group: bool,
    /// Whether this process is a subreaper, which adopts orphaned descendants. If so, the job is
    /// over exactly when this process has no children left.
    adopts_orphans: bool,
    /// If this process is not a subreaper, the descendants that were alive when the process table
    /// was last read.
    known: Vec<Pid>,
    exits: unix::Signal,
}

impl Job {
    /// Starts the command, and moves this process into a session of its own, where job control
    /// cannot stop it.
    ///
    /// With a controlling terminal, the command stays in the caller's process group, because only
    /// the foreground group may read the terminal. Otherwise the command gets its own group, so
    /// that a signal to the caller's group does not reach it both directly and by forwarding.
    pub fn start(words: &[OsString], number: u64) -> Result<Self, Failure> {
        let exits = unix::signal(SignalKind::child())
            .map_err(|error| Failure::file("listening for signals", &error))?;
        let adopts_orphans = processes::adopt_orphans();
        let has_group = std::fs::File::open("/dev/tty").is_err();
        let command =
            Child::spawn(words, (NUMBER, number.to_string()), &SigSet::empty(), has_group)
                .map_err(|error| Failure {
                    exit: if error.kind() == io::ErrorKind::NotFound {
                        Exit::NoCommand
                    } else {
                        Exit::CannotRun
                    },
                    ..Failure::file(
                        format!(
                            "running `{}`",
                            words.first().cloned().unwrap_or_default().display()
                        ),
                        &error,
                    )
                })?;
        // This fails only for the leader of a process group, which the supervisor never is.
        let _ = setsid();
        Ok(Self { command, has_group, adopts_orphans, known: Vec::new(), exits })
    }

    /// Waits until a process may have exited.
    pub async fn changed(&mut self) {
        let _ = timeout(CHECK_EVERY, self.exits.recv()).await;
    }

    /// Reaps the processes that have exited, and returns whether none is left.
    pub fn is_over(&mut self) -> bool {
        if self.command.reap() {
            return false;
        }
        self.known.retain(|pid| processes::exists(*pid));
        self.adopts_orphans
            || (self.known.is_empty() && !self.group().is_some_and(processes::exists))
    }

    /// Returns the exit status of the command itself, as of the last [`Job::is_over`].
    pub fn ended(&self) -> Option<Ended> {
        self.command.ended
    }

    /// The command's own process group, as the negative id that `kill` accepts.
    fn group(&self) -> Option<Pid> {
        self.has_group.then(|| Pid::from_raw(-self.command.pid.as_raw()))
    }

    fn is_in_group(&self, process: &Process) -> bool {
        self.has_group && process.group == self.command.pid
    }

    fn processes(&mut self) -> Vec<Process> {
        let this = Pid::this();
        let is_orphan =
            |process: &Process| self.known.contains(&process.pid) || self.is_in_group(process);
        let found = processes::trees(processes::table(), |process| {
            process.parent == this || (!self.adopts_orphans && is_orphan(process))
        });
        if !self.adopts_orphans {
            self.known = found.iter().map(|process| process.pid).collect();
        }
        found
    }

    /// The ids of the processes that are left, for a message.
    pub fn show_processes(&mut self) -> String {
        self.processes()
            .iter()
            .map(|process| process.pid.to_string())
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Sends a signal to the command alone.
    pub fn signal_command(&self, signal: Signal) {
        if self.command.ended.is_none() {
            let _ = kill(self.command.pid, signal);
        }
    }

    /// Sends a signal to each process once, followed by SIGCONT so that stopped processes can act
    /// on it.
    pub fn signal_all(&mut self, signal: Signal) {
        let found = self.processes();
        // Signalling the process group also reaches a process that was just forked. Skip a group
        // that is known to be empty, because its id may have been reused.
        let group = self
            .group()
            .filter(|_| found.is_empty() || found.iter().any(|process| self.is_in_group(process)));
        let others =
            found.iter().filter(|process| !self.is_in_group(process)).map(|process| process.pid);
        let mut targets: Vec<Pid> = group.into_iter().chain(others).collect();
        if targets.is_empty() && self.command.ended.is_none() {
            targets.push(self.command.pid);
        }
        for signal in [signal, Signal::SIGCONT] {
            for target in &targets {
                let _ = kill(*target, signal);
            }
        }
    }

    /// Stops all processes with SIGTERM, and from `kill_at` on with SIGKILL. Returns whether all
    /// have ended.
    pub async fn stop(&mut self, kill_at: Instant) -> bool {
        if Instant::now() < kill_at && !self.is_over() {
            self.signal_all(Signal::SIGTERM);
        }
        while Instant::now() < kill_at && !self.is_over() {
            let _ = tokio::time::timeout_at(kill_at, self.changed()).await;
        }
        let give_up_at = Instant::now() + KILLING_TIME_MAX;
        while !self.is_over() {
            if Instant::now() >= give_up_at {
                return false;
            }
            self.signal_all(Signal::SIGKILL);
            self.changed().await;
        }
        true
    }
}

//! Starts, signals and reaps the processes of the integration tests, the command line's tests,
//! chaos runs and benchmarks. It uses no other Kontiki crate, so that all of them can depend on it.
//!
//! **Invariant:** a process is signalled only through its own handle, and does not outlive that
//! handle.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it starts processes, binds ports and reads logs"
)]

pub mod ports;
pub mod programs;

use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{Instant, sleep};

/// The timeout for anything that a healthy cluster does quickly. It is generous because the machine
/// may be busy.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// The usual polling interval.
pub const ASK_EVERY: Duration = Duration::from_millis(20);
/// The interval for polling an exiting process, and therefore the precision of the stop times that
/// benchmarks report.
const REAP_EVERY: Duration = Duration::from_millis(1);

/// Builds a command that has no standard input, and does not inherit the user's `KONTIKI_`
/// variables. The command cannot find the user's credentials for S3 either, so a URL in a test
/// never reaches a real bucket.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null());
    for (name, _) in std::env::vars_os().filter(|(name, _)| {
        ["KONTIKI_", "AWS_", "OTEL_"].iter().any(|own| name.to_string_lossy().starts_with(own))
    }) {
        command.env_remove(name);
    }
    command.env("AWS_CONFIG_FILE", "/dev/null").env("AWS_SHARED_CREDENTIALS_FILE", "/dev/null");
    command
}

/// Makes a command append its standard output and standard error to the file `log`.
pub fn log_to<'a>(command: &'a mut Command, log: &Path) -> io::Result<&'a mut Command> {
    let log = File::options().create(true).append(true).open(log)?;
    Ok(command.stdout(log.try_clone()?).stderr(log))
}

/// Returns the last lines of a file for a report, or a note if the file cannot be read.
pub fn tail(path: &Path, lines: usize) -> String {
    let text = match std::fs::read(path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) => return format!("({} cannot be read: {error})", path.display()),
    };
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// A child process. Dropping it kills the process and waits for it, so that its files can be
/// removed afterwards.
#[derive(Debug)]
pub struct Process {
    /// The handle, for its id, pipes and exit status.
    pub child: Child,
}

impl Process {
    /// Starts a process from the calling thread, whose network namespace it inherits. This needs no
    /// async runtime.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        command.spawn().map(|child| Self { child })
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill(Pid::from_raw(self.child.id().cast_signed()), signal)?)
    }

    /// Sends SIGKILL, and blocks until the process is gone.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill().and_then(|()| self.child.wait()).map(drop)
    }

    /// Waits until the process has exited, and returns its status.
    pub async fn ended(&mut self, within: Duration) -> Result<ExitStatus, String> {
        let status =
            || std::future::ready(self.child.try_wait().transpose().ok_or("it has not exited"));
        until(within, REAP_EVERY, status).await?.map_err(|error| error.to_string())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // An error means that the process is already gone.
        let _ = self.kill();
    }
}

/// Repeats `attempt` until it succeeds. After the time limit, returns the last error. An attempt is
/// never interrupted.
pub async fn until<T, E: Display, F: Future<Output = Result<T, E>>>(
    within: Duration,
    every: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<T, String> {
    let deadline = Instant::now() + within;
    loop {
        match attempt().await {
            Ok(found) => return Ok(found),
            Err(why) if Instant::now() >= deadline => {
                return Err(format!("after {within:?}: {why}"));
            }
            Err(_) => {}
        }
        sleep(every).await;
    }
}

/// Like [`until`] with the usual timing, but panics after [`DEADLINE`].
pub async fn eventually<T, E: Display, F: Future<Output = Result<T, E>>>(
    what: &str,
    attempt: impl FnMut() -> F,
) -> T {
    until(DEADLINE, ASK_EVERY, attempt)
        .await
        .unwrap_or_else(|why| panic!("gave up waiting until {what}, {why}"))
}

/// Turns a condition into the result of an attempt.
pub fn ensure<E>(holds: bool, otherwise: E) -> Result<(), E> {
    if holds { Ok(()) } else { Err(otherwise) }
}

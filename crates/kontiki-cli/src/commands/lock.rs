//! `lock`: runs a command while a lock is held, and stops it before another holder can begin.

use std::io::{self, IsTerminal as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use kontiki::{Client, ErrorKind};
use kontiki_recipes::{Held, Lock};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{sleep, timeout};

use crate::args::OutputFormat;
use crate::args::coordination::LockArgs;
use crate::failure::{Exit, Failure};
use crate::log::say;
use crate::output::{Output, Stop};

/// The variable in which the command finds the fencing number.
const NUMBER: &str = "KONTIKI_LOCK_NUMBER";
/// How long it waits before it says so.
const TELL_AFTER: Duration = Duration::from_secs(1);
/// For SIGKILL to take effect before the next holder begins.
const KILL_TAKES: Duration = Duration::from_millis(500);
/// For a place that is given up to leave the line. If that takes longer, its TTL ends it.
const LEAVING_TAKES: Duration = Duration::from_millis(500);
/// How often it looks whether the processes of a command have ended: only the first one can be waited for.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The signals that ask a program to stop.
struct Signals([unix::Signal; 4]);

impl Signals {
    fn listen() -> io::Result<Self> {
        let [a, b, c, d] =
            [SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate(), SignalKind::hangup()].map(unix::signal);
        Ok(Self([a?, b?, c?, d?]))
    }

    async fn next(&mut self) -> Signal {
        let [interrupt, quit, terminate, hangup] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => Signal::SIGINT,
            _ = quit.recv() => Signal::SIGQUIT,
            _ = terminate.recv() => Signal::SIGTERM,
            _ = hangup.recv() => Signal::SIGHUP,
        }
    }
}

/// The command that runs.
struct Job {
    child: Child,
    /// Its process group, as a negative number. At a terminal, which only one group may read, its process alone.
    group: Option<Pid>,
}

impl Job {
    fn start(asked: &LockArgs, number: u64) -> Result<Self, Failure> {
        let (program, args) = asked.command.split_first().ok_or_else(|| Failure::usage("no command; give one after --"))?;
        let (mut command, has_group) = (Command::new(program), !io::stdin().is_terminal());
        if has_group {
            command.process_group(0);
        }
        let child = command.args(args).env(NUMBER, number.to_string()).spawn().map_err(|error| Failure {
            exit: if error.kind() == io::ErrorKind::NotFound { Exit::NoCommand } else { Exit::CannotRun },
            ..Failure::file(format!("running `{}`", program.display()), &error)
        })?;
        Ok(Self { group: child.id().filter(|_| has_group).map(|id| Pid::from_raw(-(id as i32))), child })
    }

    /// Whether there was a process to get it. `None` only asks that.
    fn signal(&self, signal: Option<Signal>) -> bool {
        let whom = self.group.or_else(|| self.child.id().map(|id| Pid::from_raw(id as i32)));
        whom.is_some_and(|whom| kill(whom, signal).is_ok())
    }

    /// Passes on what it has not got from the terminal.
    fn forward(&self, signal: Signal) {
        if self.group.is_some() || !matches!(signal, Signal::SIGINT | Signal::SIGQUIT) {
            self.signal(Some(signal));
        }
    }

    async fn stop(mut self, kill_after: Duration) {
        self.signal(Some(Signal::SIGTERM));
        let ending = async {
            let _ = self.child.wait().await;
            while self.signal(None) {
                sleep(LOOK_EVERY).await;
            }
        };
        if timeout(kill_after, ending).await.is_err() {
            self.signal(Some(Signal::SIGKILL));
            let _ = self.child.wait().await;
        }
    }
}

/// Waits for the lock, runs the command, and exits as that does.
pub async fn run(client: &Client, output: Output, name: Bytes, asked: LockArgs) -> Result<(), Stop> {
    let mut signals = Signals::listen().map_err(|error| Failure::file("listening for signals", &error))?;
    let lock = Lock::new(client, &name).ttl(asked.ttl).delay(asked.kill_after.saturating_add(KILL_TAKES));
    let name = output.cell(&name);
    let held = tokio::select! {
        held = acquire(&lock, &asked, &name, output) => held?,
        _ = signals.next() => {
            sleep(LEAVING_TAKES).await;
            return Err(Failure::interrupted(format!("interrupted while waiting for the lock `{name}`; the command has not run")).into());
        }
    };
    let ended = match Job::start(&asked, held.number()) {
        Ok(job) => supervise(job, &held, &mut signals, asked.kill_after).await,
        Err(failure) => Err(failure),
    };
    let Some(ended) = ended.transpose() else {
        let _ = timeout(LEAVING_TAKES, held.release()).await;
        let why = format!("the cluster has not answered for {:?}, or another caller has ended its lease", asked.ttl);
        return Err(lost(format!("the lock `{name}` was lost while the command ran, which is stopped: {why}")).into());
    };
    if let Err(error) = held.release().await {
        say(&format!("kontiki: the lock `{name}` was not released, and ends by its TTL: {error}"));
    }
    let status = ended?;
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Err(Stop::Exited(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)))
}

fn lost(message: String) -> Failure {
    Failure { exit: Exit::Lost, kind: ErrorKind::LeaseEnded.name(), message }
}

async fn acquire(lock: &Lock, asked: &LockArgs, name: &str, output: Output) -> Result<Held, Failure> {
    let mut acquiring = std::pin::pin!(async {
        match asked.wait.or(asked.no_wait.then_some(Duration::ZERO)) {
            Some(patience) => lock.acquire_within(patience).await,
            None => lock.acquire().await.map(Some),
        }
    });
    let acquired = match timeout(TELL_AFTER, &mut acquiring).await {
        Ok(acquired) => acquired,
        Err(_) => {
            if output.format == OutputFormat::Table {
                say(&format!("kontiki: waiting for the lock `{name}`"));
            }
            acquiring.await
        }
    };
    match acquired {
        Ok(Some(held)) => Ok(held),
        Ok(None) => Err(Failure {
            exit: Exit::NotFound,
            kind: "held",
            message: format!("another holds the lock `{name}`; the command has not run"),
        }),
        Err(error) if error.kind() == ErrorKind::LeaseEnded => {
            Err(lost(format!("the place in the line for the lock `{name}` was lost; the command has not run: try again")))
        }
        Err(error) => Err(Failure::from(error).with_advice("the command has not run")),
    }
}

/// How the command has ended; `None` if the lock may have ended before.
async fn supervise(
    mut job: Job,
    held: &Held,
    signals: &mut Signals,
    kill_after: Duration,
) -> Result<Option<ExitStatus>, Failure> {
    let mut lost = std::pin::pin!(held.lost());
    loop {
        tokio::select! {
            biased;
            () = &mut lost => break,
            status = job.child.wait() => {
                // After a pause of this process, the command's end may be noticed before the lock's.
                if held.lost().now_or_never().is_some() {
                    break;
                }
                return status.map(Some).map_err(|error| Failure::file("waiting for the command", &error));
            }
            signal = signals.next() => job.forward(signal),
        }
    }
    job.stop(kill_after).await;
    Ok(None)
}

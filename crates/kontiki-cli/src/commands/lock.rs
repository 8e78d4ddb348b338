//! `lock`: runs a command while holding a distributed lock. If the lock is lost, the command is
//! stopped before another holder can start.
//!
//! ```text
//!   shell ── kontiki lock (relay) ── supervisor ── command ── its descendants
//!            passes signals on       holds the lock, in a session of its own
//! ```
//!
//! A suspended or killed process can neither renew a lease nor stop a command. The lock is
//! therefore held by a second process, the supervisor, which Ctrl-Z and other signals to the shell
//! job do not reach. If either the relay or the supervisor is killed, the other stops the command.

mod job;
mod processes;
pub mod relay;

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use kontiki::{Client, ErrorKind};
use kontiki_recipes::{Held, Lock};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tokio::time::{Instant, sleep, timeout};

use crate::args::OutputFormat;
use crate::args::coordination::LockArgs;
use crate::failure::{Exit, Failure};
use crate::log::note;
use crate::output::{Output, Stop};
use crate::signals::{Received, Signals};
use job::{CHECK_EVERY, Job};
use processes::Ended;

/// The environment variable that makes this program run as the lock supervisor. It holds the
/// process id of the parent, called the relay.
const PARENT: &str = "KONTIKI_LOCK_PARENT";
/// How long to wait silently before printing what is being waited for.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(1);
/// The time allowed for SIGKILL to take effect before the next holder starts.
const KILL_TAKES: Duration = Duration::from_millis(500);
/// The time allowed for an interrupted waiter to leave the wait queue. If that takes longer, its
/// entry expires after the TTL.
const LEAVING_TAKES: Duration = Duration::from_millis(500);
/// The timeout for releasing a lock that was lost. The result of the release shows why it was lost.
const EXPLAINING_TAKES: Duration = Duration::from_secs(2);

/// Returns the process id of the parent (the relay), if this process was started as the lock
/// supervisor.
pub fn parent() -> Option<Pid> {
    std::env::var(PARENT).ok()?.parse().ok().map(Pid::from_raw)
}

/// Runs as the supervisor: waits for the lock, runs the command, and exits with the command's
/// status.
pub async fn run(
    client: &Client,
    output: Output,
    name: Bytes,
    asked: LockArgs,
    relay: Pid,
) -> Result<(), Stop> {
    // Rename this process, so that `killall kontiki` kills only its parent, the relay.
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_name(c"lock-supervisor");
    let mut signals = Signals::listen_until_exit();
    // The user knows the process id of the relay, and not that of this process.
    let own_label = String::from_utf8_lossy(&client.process_label())
        .replace(&format!("[{}]", Pid::this()), &format!("[{relay}]"));
    let lock = Lock::new(client, &name).label(asked.label.clone().unwrap_or(own_label));
    let lock = lock.ttl(asked.ttl).delay(asked.kill_after.saturating_add(KILL_TAKES));
    let name = output.key(&name);
    let acquired = tokio::select! {
        biased;
        () = interrupted(&mut signals, relay) => None,
        held = acquire(&lock, &asked, &name, output) => Some(held?),
    };
    let Some(held) = acquired else {
        sleep(LEAVING_TAKES).await;
        let message =
            format!("interrupted while waiting for the lock `{name}`; the command has not run");
        return Err(Failure::interrupted(message).into());
    };

    let acquired_at = Instant::now();
    let stop = match Job::start(&asked.command, held.number()) {
        Err(failure) => Stop::Failed(failure),
        Ok(job) => {
            let mut supervisor = Supervisor { job, asked: &asked, name: &name, output, relay };
            match supervisor.wait(&held, acquired_at, &mut signals).await {
                Outcome::Ended(ended) => ended.into(),
                Outcome::Lost { since } => return Err(supervisor.stop(held, since).await.into()),
            }
        }
    };

    match held.release().await {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::LeaseEnded => {
            return Err(lost(format!(
                "the lock `{name}` was lost before the command ended, so another holder may have \
                 run meanwhile"
            ))
            .into());
        }
        Err(error) => {
            note(&format!("the lock `{name}` was not released, and expires after its TTL: {error}"))
        }
    }
    Err(stop)
}

/// Waits for a signal, or for the parent process (the relay) to exit.
async fn interrupted(signals: &mut Signals, relay: Pid) {
    while Pid::parent() == relay && timeout(CHECK_EVERY, signals.next()).await.is_err() {}
}

fn lost(message: String) -> Failure {
    Failure { exit: Exit::Lost, kind: ErrorKind::LeaseEnded.name(), message }
}

async fn acquire(
    lock: &Lock,
    asked: &LockArgs,
    name: &str,
    output: Output,
) -> Result<Held, Failure> {
    let mut acquiring = std::pin::pin!(async {
        match asked.wait.or(asked.no_wait.then_some(Duration::ZERO)) {
            Some(wait_max) => lock.acquire_within(wait_max).await,
            None => lock.acquire().await.map(Some),
        }
    });
    let acquired = match timeout(REPORT_WAIT_AFTER, &mut acquiring).await {
        Ok(acquired) => acquired,
        Err(_) => {
            if output.format == OutputFormat::Table {
                note(&format!("waiting for the lock `{name}`"));
            }
            acquiring.await
        }
    };

    match acquired {
        Ok(Some(held)) => Ok(held),
        Ok(None) => Err(Failure {
            exit: Exit::NotFound,
            kind: "held",
            message: format!("another client holds the lock `{name}`; the command has not run"),
        }),
        Err(error) if error.kind() == ErrorKind::LeaseEnded => Err(lost(format!(
            "the place in the wait queue for the lock `{name}` was lost; the command has not run: \
             try again"
        ))),
        Err(error) => Err(Failure::from(error).with_advice("the command has not run")),
    }
}

/// The outcome of waiting for a command.
enum Outcome {
    /// The command and its processes exited while the lock was held.
    Ended(Ended),
    /// The lock may have been lost, no earlier than `since`.
    Lost { since: Instant },
}

/// A command that was started under the lock.
struct Supervisor<'a> {
    job: Job,
    asked: &'a LockArgs,
    name: &'a str,
    output: Output,
    relay: Pid,
}

impl Supervisor<'_> {
    /// Forwards signals to the command until all its processes have exited or the lock may have
    /// been lost.
    async fn wait(&mut self, held: &Held, acquired_at: Instant, signals: &mut Signals) -> Outcome {
        let mut lost = std::pin::pin!(held.lost());
        let mut checked_at = acquired_at;
        let mut ended_at = None;
        let mut interrupted_at = None::<Instant>;
        let mut has_explained = self.output.format != OutputFormat::Table;
        let mut is_abandoned = false;
        loop {
            let is_over = self.job.is_over();
            let result =
                self.job.ended().filter(|_| is_over || (self.asked.only_command && !is_abandoned));
            // Check the lock explicitly. If this process was suspended, it may notice other events
            // before the lease's expiry timer fires.
            if (result.is_some() || checked_at.elapsed() > 2 * CHECK_EVERY)
                && held.lost().now_or_never().is_some()
            {
                break;
            }
            if let Some(ended) = result {
                return Outcome::Ended(ended);
            }

            checked_at = Instant::now();
            if !is_abandoned && Pid::parent() != self.relay {
                is_abandoned = true;
                note(&format!(
                    "killed while holding the lock `{}`; stopping the command",
                    self.name
                ));
                self.job.stop(checked_at + self.asked.kill_after).await;
                continue;
            }

            if self.job.ended().is_some() {
                if ended_at.get_or_insert(checked_at).elapsed() >= REPORT_WAIT_AFTER
                    && !std::mem::replace(&mut has_explained, true)
                {
                    self.explain_waiting();
                }
                // Escalate to SIGTERM, because shells start background processes with SIGINT and
                // SIGQUIT ignored.
                if interrupted_at.take_if(|at| at.elapsed() >= self.asked.kill_after).is_some() {
                    self.job.signal_all(Signal::SIGTERM);
                }
            }

            tokio::select! {
                biased;
                () = &mut lost => break,
                received = signals.next() => {
                    if matches!(received.signal, Signal::SIGINT | Signal::SIGQUIT) {
                        interrupted_at.get_or_insert_with(Instant::now);
                    }
                    self.forward(received);
                }
                () = self.job.changed() => {}
            }
        }

        Outcome::Lost { since: Instant::now().min(checked_at + CHECK_EVERY) }
    }

    fn explain_waiting(&mut self) {
        let name = self.name;
        let left = self.job.show_processes();
        note(&format!(
            "the command has ended; the lock `{name}` is held until the processes that it \
             has started end: {left} (--only-command does not wait for them)"
        ));
    }

    fn forward(&mut self, Received { signal, is_typed }: Received) {
        match signal {
            // The command has already received this signal from the terminal.
            _ if is_typed => {}
            Signal::SIGHUP | Signal::SIGINT | Signal::SIGQUIT | Signal::SIGTERM => {
                self.job.signal_all(signal)
            }
            // Other signals, such as SIGUSR1, go only to the command. Their meaning is specific to
            // the command, and they would kill its descendants.
            _ => self.job.signal_command(signal),
        }
    }

    /// Stops the command after the lock was lost, and returns a failure that explains the loss.
    async fn stop(mut self, held: Held, lost_since: Instant) -> Failure {
        let name = self.name;
        let ttl = self.asked.ttl;
        if !self.job.stop(lost_since + self.asked.kill_after).await {
            // Leak the guard. Dropping it would revoke the lease, and let the next holder start
            // sooner while these processes still run.
            std::mem::forget(held);
            let left = self.job.show_processes();
            return lost(format!(
                "the lock `{name}` was lost, and these processes of the command could not be \
                 killed: {left}"
            ));
        }
        let why = match timeout(EXPLAINING_TAKES, held.release()).await {
            Ok(Err(error)) if error.kind() != ErrorKind::LeaseEnded => error.to_string(),
            Ok(_) => {
                format!("another caller has removed it, or it could not be renewed for {ttl:?}")
            }
            Err(_) => format!("the cluster has not answered for {ttl:?}"),
        };
        lost(format!(
            "the lock `{name}` was lost while the command ran, so the command was stopped: {why}"
        ))
    }
}

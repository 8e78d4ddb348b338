//! Handles the signals by which users and supervisors control a command.
//!
//! A command that has something to clean up catches SIGINT, SIGTERM and SIGHUP, and then ends with
//! the same signal, so that Ctrl-C also stops a shell's loop. A server exits with 0 after the first
//! two, and outlives SIGHUP. `lock` forwards them to its command.
//!
//! No signal handler is installed. Every thread blocks the signals, and one thread receives them
//! and passes them to the current listeners. A signal without a listener has its default effect.
//! The process therefore keeps the signal dispositions that it started with. A signal can still
//! terminate it, and under `nohup`, SIGHUP stays ignored in the command that `lock` runs.

use std::io;
use std::mem::ManuallyDrop;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal::{
    SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGVTALRM,
};
use nix::sys::signal::{SigSet, Signal, raise};
use tokio::sync::mpsc;

/// All signals that a command can listen for.
pub const HANDLED: [Signal; 8] =
    [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM, SIGVTALRM];
/// The signal with which `lock` tells its supervisor about Ctrl-C or Ctrl-\. The supervisor treats
/// it as a SIGINT from the terminal.
pub const RELAYED_INTERRUPT: Signal = SIGVTALRM;
/// The signals that stop a command. After cleaning up, the process re-raises the signal, because a
/// shell aborts a running loop only if the command died from the signal.
pub const STOPPING: [Signal; 3] = [SIGHUP, SIGINT, SIGTERM];
/// Repeats of a stopping signal within this time count as one, because the `timeout` command
/// signals first its child and then the whole process group.
const REPEATED_WITHIN: Duration = Duration::from_millis(100);
/// How long [`Signals::listen_with_deadline`] lets a command clean up.
const CLEANUP_TIME: Duration = Duration::from_secs(3);
/// The maximum number of signals queued for one listener. Further signals are dropped, just as the
/// kernel merges pending signals.
const QUEUED_MAX: usize = 64;

static STATE: Mutex<State> = Mutex::new(State { listeners: Vec::new(), last: None });

struct State {
    listeners: Vec<Listener>,
    last: Option<Signal>,
}

struct Listener {
    wanted: Vec<Signal>,
    sender: mpsc::Sender<Received>,
    has_deadline: bool,
}

/// A signal that has arrived.
#[derive(Clone, Copy, Debug)]
pub struct Received {
    pub signal: Signal,
    /// Whether it is Ctrl-C or Ctrl-\, which the terminal has sent to the whole foreground process
    /// group.
    pub is_typed: bool,
}

/// A signal listener. While it exists, the signals that it listens for do not terminate the
/// process.
pub struct Signals(mpsc::Receiver<Received>);

impl Signals {
    /// Listens for some of [`HANDLED`].
    pub fn listen_for(wanted: &[Signal]) -> Self {
        Self::register(wanted, false)
    }

    /// Listens for all of [`HANDLED`] until the process exits. A signal that arrives late therefore
    /// cannot replace the exit status.
    pub fn listen_until_exit() -> ManuallyDrop<Self> {
        ManuallyDrop::new(Self::listen_for(&HANDLED))
    }

    /// Listens for [`STOPPING`].
    pub fn listen() -> Self {
        Self::register(&STOPPING, false)
    }

    /// Listens for [`STOPPING`] in a command that may block while writing its output. If the
    /// process is still running [`CLEANUP_TIME`] after a signal, that signal terminates it.
    pub fn listen_with_deadline() -> Self {
        Self::register(&STOPPING, true)
    }

    fn register(wanted: &[Signal], has_deadline: bool) -> Self {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        state().listeners.push(Listener { wanted: wanted.to_vec(), sender, has_deadline });
        Self(receiver)
    }

    /// Waits for the next signal. Cancel-safe.
    pub async fn next(&mut self) -> Received {
        let Some(received) = self.0.recv().await else { return std::future::pending().await };
        state().last = Some(received.signal);
        received
    }
}

/// Waits for one of [`STOPPING`].
pub async fn until_stopped() {
    Signals::listen().next().await;
}

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the signal that a listener received most recently.
pub fn last() -> Option<Signal> {
    state().last
}

/// The exit code that shells report for a process that a signal has ended.
pub fn exit_code(signal: Signal) -> u8 {
    128 + signal as u8
}

/// Raises a signal with its default effect. Returns only if the signal is ignored, as every signal
/// is for PID 1 of a container.
pub fn raise_default(signal: Signal) {
    let only = SigSet::from(signal);
    let _ = only.thread_unblock().and_then(|()| raise(signal));
    let _ = only.thread_block();
}

/// Starts receiving signals. It must be called before any other thread is started, because threads
/// inherit the signal mask.
pub fn start(is_lock_supervisor: bool) -> io::Result<()> {
    let handled = SigSet::from_iter(HANDLED);
    handled.thread_block()?;

    let source = Source::open(&handled)?;
    let ignored = ignored();
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut previous = None::<(Signal, Instant)>;
        loop {
            let received @ Received { signal, is_typed } = match source.next() {
                Some(Received { signal: RELAYED_INTERRUPT, .. }) if is_lock_supervisor => {
                    Received { signal: SIGINT, is_typed: true }
                }
                Some(received) => received,
                None => continue,
            };

            // A script starts its background commands with SIGINT ignored, to protect them from
            // Ctrl-C. An explicit `kill -INT` must still work, so only a SIGINT from the terminal
            // is ignored.
            let is_ignored = ignored.contains(signal) && (signal != SIGINT || is_typed);
            let is_repeated =
                previous.is_some_and(|(last, at)| last == signal && at.elapsed() < REPEATED_WITHIN);
            if !is_ignored && !is_repeated {
                previous = STOPPING.contains(&signal).then(|| (signal, Instant::now()));
                deliver(received);
            }
        }
    })?;

    Ok(())
}

fn deliver(received: Received) {
    let signal = received.signal;
    let mut is_wanted = false;
    let mut has_deadline = false;
    let mut state = state();
    state.listeners.retain(|listener| !listener.sender.is_closed());
    for listener in state.listeners.iter().filter(|listener| listener.wanted.contains(&signal)) {
        let _ = listener.sender.try_send(received);
        is_wanted = true;
        has_deadline |= listener.has_deadline;
    }
    drop(state);
    if has_deadline {
        std::thread::sleep(CLEANUP_TIME);
    } else if is_wanted {
        return;
    }
    raise_default(signal);
    if has_deadline || std::process::id() == 1 {
        exit(exit_code(signal));
    }
}

/// Ends the process without running static destructors. RocksDB's destructors abort the process if
/// another thread still uses a database, and wait for threads that may be blocked on a hung disk.
/// Skipping them is safe, because every acknowledged write is in the Raft log.
pub fn exit(code: u8) -> ! {
    signal_hook::low_level::exit(code.into())
}

/// Returns the signals that were ignored when the process started. They must be filtered out on
/// Linux, which queues an ignored signal while it is blocked. Other systems discard such a signal.
fn ignored() -> SigSet {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status
        .lines()
        .find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    HANDLED
        .into_iter()
        .filter(|signal| mask.is_some_and(|mask| mask & (1 << (*signal as u32 - 1)) != 0))
        .collect()
}

#[cfg(target_os = "linux")]
struct Source(nix::sys::signalfd::SignalFd);

#[cfg(target_os = "linux")]
impl Source {
    fn open(signals: &SigSet) -> nix::Result<Self> {
        use nix::sys::signalfd::{SfdFlags, SignalFd};
        SignalFd::with_flags(signals, SfdFlags::SFD_CLOEXEC).map(Self)
    }

    fn next(&self) -> Option<Received> {
        let info = self.0.read_signal().ok()??;
        let signal = Signal::try_from(info.ssi_signo.cast_signed()).ok()?;
        // A positive code means that the kernel has sent the signal, not a process.
        Some(Received { signal, is_typed: matches!(signal, SIGINT | SIGQUIT) && info.ssi_code > 0 })
    }
}

#[cfg(not(target_os = "linux"))]
struct Source(SigSet);

#[cfg(not(target_os = "linux"))]
impl Source {
    fn open(signals: &SigSet) -> nix::Result<Self> {
        Ok(Self(*signals))
    }

    /// On this system the sender of a signal is unknown. The terminal is assumed to be the sender
    /// if this process is in the foreground process group.
    fn next(&self) -> Option<Received> {
        use nix::unistd::{getpgrp, tcgetpgrp};
        let signal = self.0.wait().ok()?;
        let is_foreground = || {
            std::fs::File::open("/dev/tty")
                .is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
        };
        Some(Received { signal, is_typed: matches!(signal, SIGINT | SIGQUIT) && is_foreground() })
    }
}

//! Tests the program as people and supervisors use it: with the variables that Compose passes, with files saved by other
//! systems, and with output to full disks and closed pipes.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test that starts processes and looks at files")]

mod addresses;
mod checks;
mod coordination;
mod counters;
mod explanations;
mod imports;
mod locks;
mod names;
mod namespaces;
mod outputs;
mod partitions;
mod shell;
mod signals;
mod traces;
mod variables;

use std::net::TcpListener;
use std::process::{ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout};

/// The program.
const KONTIKI: &str = env!("CARGO_BIN_EXE_kontiki");
/// The timeout for any wait. It is generous because the machine may be busy.
const DEADLINE: Duration = Duration::from_secs(60);

/// Builds a command of the program, without the `KONTIKI_` variables of the user who runs the tests.
fn command(args: &[&str]) -> Command {
    let mut command = Command::new(KONTIKI);
    command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("KONTIKI_")) {
        command.env_remove(name);
    }
    command
}

/// Runs a command to completion. Returns its exit code, and its standard output and standard error unless the test has
/// redirected them.
async fn run(command: &mut Command) -> (Option<i32>, String, String) {
    let output = command.spawn().expect("it can be started").wait_with_output();
    let Output { status, stdout, stderr } = timeout(DEADLINE, output).await.expect("it ends in time").expect("its own child");
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    (status.code(), text(stdout), text(stderr))
}

/// Returns a free local address with a port below the kernel's ephemeral range.
fn free_addr() -> String {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let begin = (std::process::id() % 50) as u16 * 50;
    loop {
        let port = 30_000 + (begin + NEXT.fetch_add(1, Ordering::Relaxed)) % 2700;
        // Reserve the port number by leaving a UDP socket bound to it. Tests in other processes then skip it, even while the
        // server is down.
        let is_reserved = std::net::UdpSocket::bind(("127.0.0.1", port)).map(std::mem::forget).is_ok();
        if is_reserved && TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return format!("127.0.0.1:{port}");
        }
    }
}

/// A single-node server.
struct Server {
    child: Child,
    addr: String,
    // Declared last, so that the folder is removed after the process has been killed.
    _folder: TempDir,
}

impl Server {
    /// Starts it, and waits until it serves.
    async fn start(options: &[&str], variables: &[(&str, &str)], log: Stdio) -> Self {
        Self::start_in(tempfile::tempdir().expect("a folder"), options, variables, log).await
    }

    /// Like `start`, using the directory `data` in `folder`.
    async fn start_in(folder: TempDir, options: &[&str], variables: &[(&str, &str)], log: Stdio) -> Self {
        let (addr, data) = (free_addr(), folder.path().join("data").to_string_lossy().into_owned());
        let mut command = command(&["server", "--data", &data, "--listen", &addr]);
        command.args(options).envs(variables.iter().copied()).stdout(Stdio::null()).stderr(log);
        let mut server = Self { child: command.spawn().expect("it can be started"), addr, _folder: folder };
        let until = Instant::now() + DEADLINE;
        // Exit code 6 (denied) also shows that the server is up, if it requires authentication.
        while !matches!(server.run(&["--timeout", "2s", "scan", "--count"]).await.0, Some(0 | 6)) {
            let ended = server.child.try_wait().expect("its own child");
            assert!(ended.is_none() && Instant::now() < until, "it does not serve: {ended:?}");
        }
        server
    }

    /// Builds a client command that connects to this server.
    fn command(&self, args: &[&str]) -> Command {
        let mut command = command(args);
        command.env("KONTIKI_ENDPOINTS", &self.addr);
        command
    }

    /// Runs a client command against this server.
    async fn run(&self, args: &[&str]) -> (Option<i32>, String, String) {
        run(&mut self.command(args)).await
    }

    /// Standard output of a command that must succeed.
    async fn ok(&self, args: &[&str]) -> String {
        let (code, out, err) = self.run(args).await;
        assert_eq!(code, Some(0), "{args:?}: {err}");
        out
    }

    /// Sends SIGTERM, and returns the exit status.
    async fn stop(mut self) -> ExitStatus {
        let pid = self.child.id().expect("it runs");
        kill(Pid::from_raw(pid as i32), Signal::SIGTERM).expect("own children can be signalled");
        timeout(DEADLINE, self.child.wait()).await.expect("it ends in time").expect("its own child")
    }
}

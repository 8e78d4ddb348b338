//! Tests the program as people and supervisors use it: with the variables that Compose passes, with
//! files saved by other systems, and with output to full disks and closed pipes.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test that starts processes and looks at files"
)]

mod addresses;
mod checks;
mod coordination;
mod counters;
mod explanations;
mod imports;
mod local;
mod locks;
mod members;
mod names;
mod namespaces;
mod outputs;
mod page;
mod partitions;
mod recipes;
mod reference;
mod shell;
mod signals;
mod tables;
mod traces;
mod variables;

use std::process::{ExitStatus, Output, Stdio};

use kontiki_launcher::ports::free_addr;
use kontiki_launcher::{DEADLINE, Process};
use nix::sys::signal::Signal;
use tempfile::TempDir;
use tokio::process::{ChildStderr, Command};
use tokio::time::{Instant, timeout};

/// The program.
const KONTIKI: &str = env!("CARGO_BIN_EXE_kontiki");

/// Builds a command of the program, without the `KONTIKI_` variables of the user who runs the
/// tests.
fn command(args: &[&str]) -> Command {
    let mut command = Command::from(kontiki_launcher::command(KONTIKI));
    command.args(args).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

/// Runs a command to completion. Returns its exit code, and its standard output and standard error
/// unless the test has redirected them.
async fn run(command: &mut Command) -> (Option<i32>, String, String) {
    let output = command.spawn().expect("it can be started").wait_with_output();
    let Output { status, stdout, stderr } =
        timeout(DEADLINE, output).await.expect("it ends in time").expect("its own child");
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    (status.code(), text(stdout), text(stderr))
}

/// A single-node server.
struct Server {
    process: Process,
    addr: String,
    // Declared last, so that the folder is removed after the process has been killed.
    _folder: TempDir,
}

impl Server {
    /// Starts the server, and waits until it serves requests.
    async fn start(options: &[&str], variables: &[(&str, &str)], log: Stdio) -> Self {
        Self::start_in(tempfile::tempdir().expect("a folder"), options, variables, log).await
    }

    /// Like `start`, using the directory `data` in `folder`.
    async fn start_in(
        folder: TempDir,
        options: &[&str],
        variables: &[(&str, &str)],
        log: Stdio,
    ) -> Self {
        let addr = free_addr();
        let data = folder.path().join("data").to_string_lossy().into_owned();
        let mut command = command(&["server", "--data", &data, "--listen", &addr]);
        command.args(options).envs(variables.iter().copied()).stdout(Stdio::null()).stderr(log);
        let mut server = Self {
            process: Process::spawn(command.as_std_mut()).expect("it can be started"),
            addr,
            _folder: folder,
        };
        let until = Instant::now() + DEADLINE;
        // Exit code 6 (denied) also shows that the server is up, if it requires authentication.
        while !matches!(server.run(&["--timeout", "2s", "scan", "--count"]).await.0, Some(0 | 6)) {
            let ended = server.process.child.try_wait().expect("its own child");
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

    /// Takes the pipe to which the server writes its log.
    fn log(&mut self) -> ChildStderr {
        ChildStderr::from_std(self.process.child.stderr.take().expect("piped")).expect("a pipe")
    }

    /// Sends SIGTERM, and returns the exit status.
    async fn stop(mut self) -> ExitStatus {
        self.process.signal(Signal::SIGTERM).expect("own children can be signalled");
        self.process.ended(DEADLINE).await.expect("it ends in time")
    }
}

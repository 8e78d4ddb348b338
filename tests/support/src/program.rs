//! Locates the real `kontiki` program, and runs its commands to completion.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

pub use kontiki_launcher::tail;
use tokio::process::Command;

/// The timeout of one command. It is generous because the machine may be busy.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the path of the `kontiki` program that was built next to this test or demo program.
///
/// # Panics
///
/// If it is missing.
pub fn kontiki() -> PathBuf {
    kontiki_launcher::programs::built("kontiki")
}

/// The output and exit status of a command.
#[derive(Clone, Debug)]
pub struct Said {
    /// The exit code; `None` if a signal ended the command.
    pub code: Option<i32>,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Said {
    fn new(output: Output) -> Self {
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Self { code: output.status.code(), out: text(output.stdout), err: text(output.stderr) }
    }

    /// Standard output of a command that must have succeeded.
    ///
    /// # Panics
    /// If the command failed.
    #[track_caller]
    pub fn expect_ok(self) -> String {
        assert_eq!(
            self.code,
            Some(0),
            "the command failed\n--- out\n{}\n--- err\n{}",
            self.out,
            self.err
        );
        self.out
    }

    /// Checks the exit code, and that standard error holds each of the words.
    ///
    /// # Panics
    /// If either check fails.
    #[track_caller]
    pub fn expect_failure(&self, code: i32, words: &[&str]) {
        assert_eq!(
            self.code,
            Some(code),
            "another exit code was expected\n--- out\n{}\n--- err\n{}",
            self.out,
            self.err
        );
        for word in words {
            assert!(self.err.contains(word), "`{word}` is missing in what it said:\n{}", self.err);
        }
        assert!(!self.err.contains("panicked"), "a panic is no error message:\n{}", self.err);
    }
}

/// Builds a command of the program without starting it. It has no standard input, and is killed
/// when its handle is dropped.
pub fn command<S: AsRef<std::ffi::OsStr>>(args: impl IntoIterator<Item = S>) -> Command {
    command_of(&kontiki(), args)
}

/// Like `command`, for another program such as an older version.
pub fn command_of<S: AsRef<std::ffi::OsStr>>(
    program: &Path,
    args: impl IntoIterator<Item = S>,
) -> Command {
    let mut command = Command::from(kontiki_launcher::command(program));
    command.args(args).kill_on_drop(true);
    command
}

/// Runs one command to its end.
///
/// # Panics
/// If it does not end in time.
pub async fn run<S: AsRef<std::ffi::OsStr>>(args: impl IntoIterator<Item = S>) -> Said {
    end(command(args)).await
}

/// Runs a prepared command to completion.
///
/// # Panics
///
/// If it does not finish in time.
pub async fn end(mut command: Command) -> Said {
    let output = command.output();
    let output = tokio::time::timeout(COMMAND_TIMEOUT, output)
        .await
        .expect("the command ends within its time");
    Said::new(output.expect("the command can be started"))
}

/// Runs one command against a cluster.
///
/// # Panics
/// If it does not end in time.
pub async fn run_at(addrs: &[String], args: &[&str]) -> Said {
    let addrs = addrs.join(",");
    let all: Vec<&str> = ["--endpoints", &addrs].into_iter().chain(args.iter().copied()).collect();
    run(all).await
}

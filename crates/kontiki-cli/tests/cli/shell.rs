//! Runs the program from a bash script, either with pipes or on a pseudo-terminal.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::{DEADLINE, KONTIKI};

/// A running script. It has its own process session and working directory, ignores no signals, and
/// has `kontiki` in its `PATH`.
pub(crate) struct Shell {
    child: Child,
    input: File,
    /// The script's standard output and standard error. The buffer is small, so the script blocks
    /// if the test does not read.
    output: mpsc::Receiver<Vec<u8>>,
    unread: String,
    _folder: TempDir,
}

impl Shell {
    /// Starts a script without a terminal.
    pub(crate) fn start(endpoints: &str, script: &str) -> Self {
        let (stdin, input) = std::io::pipe().expect("a pipe");
        let (output, stdout) = std::io::pipe().expect("a pipe");
        Self::spawn(
            &[],
            endpoints,
            script,
            [stdin.into(), stdout.into(), input.into(), output.into()],
        )
    }

    /// Starts a script with a controlling terminal.
    pub(crate) fn at_terminal(endpoints: &str, script: &str) -> Self {
        let terminal = nix::pty::openpty(None, None).expect("a pseudo-terminal");
        let ends = [&terminal.slave, &terminal.slave, &terminal.master, &terminal.master];
        for end in ends {
            fcntl(end, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC)).expect("an open file");
        }
        Self::spawn(
            &["--ctty"],
            endpoints,
            script,
            ends.map(|end| end.try_clone().expect("an open file")),
        )
    }

    fn spawn(
        options: &[&str],
        endpoints: &str,
        script: &str,
        [stdin, stdout, input, output]: [OwnedFd; 4],
    ) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let programs = Path::new(KONTIKI).parent().expect("a folder").display();
        let mut command = Command::new("setsid");
        command
            .args(options)
            .args(["env", "--default-signal", "bash", "-c", script])
            .current_dir(folder.path())
            .env_clear();
        command
            .env("PATH", format!("{programs}:{}", std::env::var("PATH").expect("a path")))
            .env("KONTIKI_ENDPOINTS", endpoints);
        command
            .stdin(Stdio::from(stdin))
            .stderr(stdout.try_clone().expect("an open file"))
            .stdout(stdout)
            .kill_on_drop(true);
        let (sender, receiver) = mpsc::channel(1);
        std::thread::spawn(move || {
            let mut output = File::from(output);
            let mut buffer = [0; 4096];
            while let Ok(size @ 1..) = output.read(&mut buffer)
                && sender.blocking_send(buffer[..size].to_vec()).is_ok()
            {}
        });
        let child = command.spawn().expect("setsid can be started");
        Self {
            child,
            input: input.into(),
            output: receiver,
            unread: String::new(),
            _folder: folder,
        }
    }

    /// Writes to the script's standard input, or types at its terminal.
    pub(crate) fn write(&mut self, text: &str) {
        self.input.write_all(text.as_bytes()).expect("it has its input open");
    }

    /// Signals the shell, or the program that has replaced it by `exec`.
    pub(crate) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().expect("it runs").cast_signed()), signal)
            .expect("own children can be signalled");
    }

    async fn read(&mut self, waits_for: &str) -> bool {
        let Ok(bytes) = timeout(DEADLINE, self.output.recv()).await else {
            panic!("no {waits_for} after: {}", self.unread)
        };
        bytes.inspect(|bytes| self.unread += &String::from_utf8_lossy(bytes)).is_some()
    }

    /// Waits until the script prints `text`, and returns the output between the previous match and
    /// this one.
    pub(crate) async fn until(&mut self, text: &str) -> String {
        loop {
            if let Some((before, after)) = self.unread.split_once(text) {
                let before = before.to_owned();
                self.unread = after.to_owned();
                return before;
            }
            assert!(self.read(text).await, "it has ended without `{text}`: {}", self.unread);
        }
    }

    /// Waits for the shell's exit status without reading its output.
    pub(crate) async fn status(&mut self) -> ExitStatus {
        let Ok(status) = timeout(DEADLINE, self.child.wait()).await else {
            let later: Vec<u8> =
                std::iter::from_fn(|| self.output.try_recv().ok()).flatten().collect();
            panic!("it has not ended after: {}{}", self.unread, String::from_utf8_lossy(&later))
        };
        status.expect("its own child")
    }

    /// Waits until no process holds the output open, and returns the shell's exit status.
    pub(crate) async fn end(&mut self) -> ExitStatus {
        while self.read("end").await {}
        self.status().await
    }
}

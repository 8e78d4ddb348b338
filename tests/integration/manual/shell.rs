//! A shell in its own Linux PID and network namespaces, so that commands from the documentation can
//! use fixed ports and kill processes by name. Everything started in the shell ends with it.

use std::path::Path;
use std::process::Stdio;

use kontiki_tests::processes::DEADLINE;
use kontiki_tests::program;
use kontiki_tests::skip::skip;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{Duration, Instant, sleep, timeout};

use super::document::{Block, Step, steps};

/// The marker that the shell prints before the exit code when a line is done.
const DONE: &str = "=== done";
/// The interval for repeating a command until its output matches.
const AGAIN_EVERY: Duration = Duration::from_millis(200);
/// The commands that run until they are stopped.
const ENDLESS: [&str; 4] =
    ["kontiki server ", "kontiki console ", "kontiki watch ", "kontiki etcd import "];

/// The shell. Commands create their directories in its temporary directory.
pub(crate) struct Shell {
    typed: ChildStdin,
    said: Lines<BufReader<ChildStdout>>,
    /// The transcript so far, for the report of a failed test.
    all: Vec<String>,
    // Declared before `folder`, so that the shell ends before its directory is removed.
    _shell: Child,
    folder: TempDir,
}

impl Shell {
    /// Starts the shell. If this process may not create Linux namespaces, skips the test and
    /// returns `None`.
    pub(crate) async fn open() -> Option<Self> {
        let folder = tempfile::Builder::new()
            .prefix("kontiki-drill-")
            .tempdir()
            .expect("a temporary folder");
        let program = program::kontiki();
        let programs =
            program.parent().unwrap_or_else(|| Path::new("/")).to_string_lossy().into_owned();
        let path = format!("{programs}:{}", std::env::var("PATH").unwrap_or_default());
        let mut command = Command::new("unshare");
        if !nix::unistd::geteuid().is_root() {
            command.arg("--map-root-user");
        }

        command.args(["--fork", "--pid", "--kill-child", "--mount-proc", "--net", "bash"]);
        for (name, _) in std::env::vars_os().filter(|(name, _)| is_setting(&name.to_string_lossy()))
        {
            command.env_remove(name);
        }

        command.current_dir(folder.path()).env("PATH", path).kill_on_drop(true);
        let spawned =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn();
        let mut shell = spawned.expect("unshare (util-linux) can be started");
        let typed = shell.stdin.take().expect("piped");
        let said = BufReader::new(shell.stdout.take().expect("piped")).lines();
        let mut shell = Self { typed, said, all: Vec::new(), _shell: shell, folder };
        if shell.try_type("exec 2>&1; ip link set lo up").await != Some((0, String::new())) {
            skip(format!(
                "this process may not create namespaces for processes and networks: {:?}",
                shell.all
            ));
            return None;
        }
        Some(shell)
    }

    /// Returns the shell's temporary directory.
    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Gives this machine the addresses from 10.0.0.1 to 10.0.0.`count`.
    pub(crate) async fn add_hosts(&mut self, count: usize) {
        for host in 1..=count {
            self.line(&format!("ip address add 10.0.0.{host}/32 dev lo")).await;
        }
    }

    /// Makes a secret in the file `secret`, and gives it to all later servers and commands.
    pub(crate) async fn export_a_secret(&mut self) {
        self.line("kontiki secret > secret && export KONTIKI_SECRET=$(cat secret)").await;
    }

    /// Lets a client that is started together with its server wait for as long as a busy test
    /// machine needs.
    pub(crate) async fn allow_a_slow_start(&mut self) {
        self.line("export KONTIKI_TIMEOUT=50s").await;
    }

    /// Writes a block to a file, with the reader's own values filled in.
    pub(crate) fn save(&self, block: Block, values: &[(&str, &str)], file: &str) {
        std::fs::write(self.folder().join(file), block.adapted(values, self.folder()))
            .expect("the directory is writable");
    }

    /// Runs the commands of a block without pauses, checks each, and returns their output.
    pub(crate) async fn paste(&mut self, block: Block) -> String {
        self.paste_with(block, &[]).await
    }

    /// Like `paste`, but first fills in the reader's own values, given as (example, own value).
    pub(crate) async fn paste_with(&mut self, block: Block, values: &[(&str, &str)]) -> String {
        let all = steps(&block.adapted(values, self.folder()));
        assert!(
            !all.iter().rev().skip(1).any(is_endless),
            "{block:?} has commands after one that does not end"
        );
        let mut said = Vec::new();
        for step in &all {
            said.push(self.run(step).await);
        }
        said.join("\n")
    }

    /// Runs one command of a block, and checks its exit code and output. A server is left running
    /// in the background. Any other endless command is stopped once it has printed what it
    /// promises.
    pub(crate) async fn run(&mut self, step: &Step) -> String {
        let mut line = step.command.clone();
        if is_endless(step) && line.starts_with("kontiki server ") {
            line.push_str(" &");
        } else if is_endless(step) {
            assert!(
                !step.promises.is_empty(),
                "`{line}` does not end, so it needs a comment that says what it prints"
            );
            self.line(&format!("{line} > endless.out 2>&1 &")).await;
            self.repeat("cat endless.out", &format!("{:?}", step.promises), |said| {
                step.is_kept_by(said)
            })
            .await;
            line = "kill -TERM $!; wait $! || [ $? -gt 128 ] && cat endless.out && rm endless.out"
                .to_owned();
        }
        let (code, said) = self.try_line(&line).await;
        if (code != 0) != step.fails {
            self.fail(&format!("`{}` ends with {code}", step.command));
        }
        if !step.is_kept_by(&said) {
            self.fail(&format!("`{}` does not print {:?}", step.command, step.promises));
        }
        said
    }

    /// Types one line, and returns its exit code and output, or `None` if the shell has exited.
    async fn try_type(&mut self, line: &str) -> Option<(i32, String)> {
        self.all.push(format!("$ {line}"));
        // The command that prints the `DONE` marker follows the line on standard input, so the line
        // must not read standard input.
        let typed = format!("{line}\nprintf '\\n{DONE} %s\\n' \"$?\"\n");
        self.typed.write_all(typed.as_bytes()).await.ok()?;
        let mut said = String::new();
        loop {
            let line = self.said.next_line().await.ok()??;
            if let Some(code) = line.strip_prefix(DONE) {
                return Some((code.trim().parse().ok()?, said.trim().to_owned()));
            }
            self.all.push(line.clone());
            said.push_str(&line);
            said.push('\n');
        }
    }

    /// Types one line and waits until it is done.
    pub(crate) async fn try_line(&mut self, line: &str) -> (i32, String) {
        match timeout(DEADLINE, self.try_type(line)).await {
            Ok(Some(done)) => done,
            Ok(None) => self.fail(&format!("`{line}` has ended the shell")),
            Err(_) => self.fail(&format!("`{line}` does not end")),
        }
    }

    /// Like `try_line`, but the line must succeed. If it starts a server, this waits until the
    /// server responds.
    pub(crate) async fn line(&mut self, line: &str) -> String {
        let (code, said) = self.try_line(line).await;
        if code != 0 {
            self.fail(&format!("`{line}` ends with {code}"));
        }
        if let Some(addr) = served(line) {
            self.until(&format!("kontiki --endpoints {addr} --timeout 2s node list"), &[]).await;
        }
        said
    }

    /// Repeats a line until it succeeds and, for each entry of `lines`, prints a line that contains
    /// all of the entry's words.
    pub(crate) async fn until(&mut self, line: &str, lines: &[&[&str]]) {
        let says = |said: &str, words: &[&str]| {
            said.lines().any(|line| words.iter().all(|word| line.contains(word)))
        };
        self.repeat(line, &format!("{lines:?}"), |said| {
            lines.iter().all(|&words| says(said, words))
        })
        .await;
    }

    /// Repeats a line until it succeeds with output that `is_wanted` accepts. `wanted` describes
    /// that output.
    async fn repeat(&mut self, line: &str, wanted: &str, is_wanted: impl Fn(&str) -> bool) {
        let until = Instant::now() + DEADLINE;
        loop {
            let (code, said) = self.try_line(line).await;
            if code == 0 && is_wanted(&said) {
                return;
            }
            if Instant::now() > until {
                self.fail(&format!("`{line}` ends with {code} and does not say {wanted}"));
            }
            sleep(AGAIN_EVERY).await;
        }
    }

    fn fail(&self, why: &str) -> ! {
        let tail = self.all[self.all.len().saturating_sub(60)..].join("\n");
        panic!("{why}\n{tail}");
    }
}

/// Returns whether an environment variable would change what the commands of the manual do.
fn is_setting(name: &str) -> bool {
    ["KONTIKI_", "ETCDCTL_", "OTEL_"].iter().any(|prefix| name.starts_with(prefix))
        || name.to_lowercase().ends_with("_proxy")
}

fn is_endless(step: &Step) -> bool {
    ENDLESS.iter().any(|&start| step.command.starts_with(start)) && !step.command.ends_with('&')
}

/// Returns the server's address if the line starts a server in the background.
fn served(line: &str) -> Option<String> {
    let command = line.trim().strip_suffix('&')?.trim_start().strip_prefix("kontiki server ")?;
    let mut words = command.split_whitespace();
    let listens = words.by_ref().any(|word| word == "--listen");
    Some(if listens { words.next()?.to_owned() } else { "127.0.0.1:7601".to_owned() })
}

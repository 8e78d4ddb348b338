//! One node of a local cluster, as a child process of the supervisor.
//!
//! **Invariant:** a node does not outlive its supervisor. Its standard input is a pipe from the
//! supervisor, and it stops when that pipe closes. A paused node notices too, because the kernel
//! resumes a stopped process group that has lost its parent.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, ChildStdin, Command};

use super::layout::Layout;
use super::options::{Options, ServerOptions};
use super::relay::{ROUTE_VARIABLE, Route};

/// Makes this process stop when its supervisor is gone, if it is a node of a local cluster.
pub fn stop_with_supervisor() {
    if Route::from_environment().is_none() {
        return;
    }
    tokio::task::spawn_blocking(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        let _ = kill(Pid::this(), Signal::SIGTERM);
    });
}

/// A node, which may or may not run.
pub struct Node {
    pub number: u8,
    /// The program that it runs, or ran last.
    pub program: PathBuf,
    layout: Layout,
    route: Route,
    process: Option<Process>,
}

struct Process {
    child: Child,
    is_paused: bool,
    /// Kept apart from `child`, which would close it in `wait`.
    _lifeline: Option<ChildStdin>,
}

impl Node {
    /// Returns a node that does not run yet.
    pub fn new(layout: &Layout, number: u8, program: PathBuf, route: Route) -> Self {
        Self { number, program, layout: layout.clone(), route, process: None }
    }

    /// Its process id, if it runs.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref()?.child.id()
    }

    /// Returns whether it runs, but is paused.
    pub fn is_paused(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.is_paused)
    }

    /// Returns the arguments with which the node finds its cluster.
    fn cluster_arguments(&self, options: &ServerOptions) -> Vec<String> {
        let Self { layout, number, .. } = self;
        let current = layout.all();
        if current.iter().copied().eq(layout.initial()) {
            let members: Vec<_> =
                layout.initial().map(|node| format!("{node}={}", layout.grpc(node))).collect();
            // The node finds itself by its address. It has another id if it has left and returned.
            let mut arguments = vec!["--members".to_owned(), members.join(",")];
            if !options.has("--boundaries") {
                arguments.extend(["--partitions".to_owned(), layout.partitions.to_string()]);
            }
            return arguments;
        }

        // The initial nodes may all be gone, so a node without data must not rely on them.
        let others: Vec<_> = current
            .iter()
            .filter(|node| *node != number)
            .map(|node| layout.grpc(*node).to_string())
            .collect();
        if others.is_empty() { Vec::new() } else { vec!["--join".to_owned(), others.join(",")] }
    }

    pub fn start(&mut self, program: PathBuf, options: &Options) -> io::Result<()> {
        let Self { layout, number, .. } = &*self;
        let given = options.of(*number);
        let mut command = std::process::Command::new(&program);
        command.arg("server").arg("--data").arg(layout.data(*number));
        command.args([
            "--listen",
            &layout.grpc(*number).to_string(),
            "--http",
            &layout.http(*number).to_string(),
        ]);
        command.args(self.cluster_arguments(given)).args(["--cluster-name", "local"]);
        if let Some(address) = options.etcd(*number) {
            command.args(["--etcd", &address.to_string()]);
        }
        command.args(&given.words);
        if given.working_dir.is_dir() {
            command.current_dir(&given.working_dir);
        }

        // The user's settings are meant for a server of their own.
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("KONTIKI_"))
        {
            command.env_remove(name);
        }
        command.env(ROUTE_VARIABLE, serde_json::to_string(&self.route)?);
        // Breaking any node should show a failover. A flag among the options overrides this.
        command.env("KONTIKI_SPREAD_LEADERS", "true");

        // In a process group of its own, the node does not get the terminal's Ctrl-C.
        let log = File::options().create(true).append(true).open(layout.log(*number))?;
        command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).process_group(0);
        let mut child = Command::from(command).kill_on_drop(true).spawn()?;

        self.process = Some(Process { _lifeline: child.stdin.take(), child, is_paused: false });
        self.program = program;
        Ok(())
    }

    /// Sends a signal to the node's process group, which includes the server if the program is a
    /// wrapper script.
    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        let Some(pid) = self.pid() else { return Ok(()) };
        killpg(Pid::from_raw(pid.cast_signed()), signal)?;

        if let Some(process) = &mut self.process {
            process.is_paused =
                signal == Signal::SIGSTOP || (process.is_paused && signal != Signal::SIGCONT);
        }
        Ok(())
    }

    /// Returns the exit status if the process has exited since the last call.
    pub fn reap(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.child.try_wait().ok()??;
        self.process = None;
        Some(status)
    }

    /// Waits until the process has exited. Cancel-safe.
    pub async fn exited(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.child.wait().await.ok()?;
        self.reap()
    }
}

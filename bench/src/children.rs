//! The child processes of a run, one for each node. Dropping [`Children`] kills them through their
//! handles and waits for them, whether the run finished, failed or panicked. No process is ever
//! looked up by name.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kontiki_launcher::{Process, log_to, tail};
use nix::sys::signal::Signal;

use crate::Failure;

/// How many lines of a server's output an error shows.
const LOG_LINES: usize = 20;

/// The commands of the nodes, and the processes of those that run.
pub struct Children {
    /// The directory of their log files.
    logs: PathBuf,
    commands: BTreeMap<u64, Command>,
    running: BTreeMap<u64, Process>,
}

impl Children {
    /// Returns no processes yet. Their output will go to files in `logs`.
    pub fn new(logs: &Path) -> Self {
        Self { logs: logs.to_owned(), commands: BTreeMap::new(), running: BTreeMap::new() }
    }

    /// Starts a process for each node.
    pub fn spawn_all(&mut self, commands: Vec<(u64, Command)>) -> Result<(), Failure> {
        for (node, command) in commands {
            self.commands.insert(node, command);
            self.spawn(node)?;
        }
        Ok(())
    }

    /// Starts the process of a node, for example after it was killed.
    pub fn spawn(&mut self, node: u64) -> Result<(), Failure> {
        let log = log_of(&self.logs, node);
        let command = self.commands.get_mut(&node).ok_or_else(|| absent(node))?;
        log_to(command.stdin(Stdio::null()), &log)
            .map_err(Failure::doing(format!("opening {}", log.display())))?;
        let process = Process::spawn(command)
            .map_err(Failure::doing(format!("starting {}", command.get_program().display())))?;
        self.running.insert(node, process);
        Ok(())
    }

    /// The process ids.
    pub fn pids(&self) -> Vec<u32> {
        self.running.values().map(|process| process.child.id()).collect()
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    pub fn kill(&mut self, node: u64) -> Result<(), Failure> {
        let mut process = self.running.remove(&node).ok_or_else(|| absent(node))?;
        process.kill().map_err(Failure::doing(format!("killing node {node}")))
    }

    /// Sends a signal to one node.
    pub fn signal(&self, node: u64, signal: Signal) -> Result<(), Failure> {
        let process = self.running.get(&node).ok_or_else(|| absent(node))?;
        process.signal(signal).map_err(Failure::doing(format!("sending {signal} to node {node}")))
    }

    /// Returns an error if a child has exited unexpectedly.
    pub fn check(&mut self) -> Result<(), Failure> {
        for (node, process) in &mut self.running {
            if let Some(status) = process
                .child
                .try_wait()
                .map_err(Failure::doing(format!("looking after node {node}")))?
            {
                let tail = tail(&log_of(&self.logs, *node), LOG_LINES);
                return Err(Failure::new(format!(
                    "node {node} ended by itself ({status}); its output ends with:\n{tail}"
                )));
            }
        }
        Ok(())
    }
}

fn log_of(logs: &Path, node: u64) -> PathBuf {
    logs.join(format!("node-{node}.log"))
}

fn absent(node: u64) -> Failure {
    Failure::new(format!("node {node} does not run"))
}

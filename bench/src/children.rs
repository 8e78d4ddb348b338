//! The child processes of a run, one for each node. Dropping [`Children`] kills them through their
//! handles and waits for them, whether the run finished, failed or panicked. No process is ever
//! looked up by name.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use kontiki_launcher::{Process, log_to, tail};
use nix::sys::signal::Signal;

use crate::Failure;

/// How many lines of a server's output an error shows.
const LOG_LINES: usize = 20;

/// The running processes and their log files, by node.
#[derive(Default)]
pub struct Children(BTreeMap<u64, (Process, PathBuf)>);

impl Children {
    /// Starts the process of `node`, appending its output to the file `log`.
    pub fn spawn(&mut self, node: u64, command: &mut Command, log: PathBuf) -> Result<(), Failure> {
        log_to(command.stdin(Stdio::null()), &log)
            .map_err(Failure::doing(format!("opening {}", log.display())))?;
        let process = Process::spawn(command)
            .map_err(Failure::doing(format!("starting {}", command.get_program().display())))?;
        self.0.insert(node, (process, log));
        Ok(())
    }

    /// The process ids.
    pub fn pids(&self) -> Vec<u32> {
        self.0.values().map(|(process, _)| process.child.id()).collect()
    }

    /// Returns the process of a running node.
    fn process(&self, node: u64) -> Result<&Process, Failure> {
        self.0.get(&node).map(|(process, _)| process).ok_or_else(|| absent(node))
    }

    fn take(&mut self, node: u64) -> Result<Process, Failure> {
        self.0.remove(&node).map(|(process, _)| process).ok_or_else(|| absent(node))
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    pub fn kill(&mut self, node: u64) -> Result<(), Failure> {
        self.take(node)?.kill().map_err(Failure::doing(format!("killing node {node}")))
    }

    /// Sends a signal to one node.
    pub fn signal(&self, node: u64, signal: Signal) -> Result<(), Failure> {
        self.process(node)?
            .signal(signal)
            .map_err(Failure::doing(format!("sending {signal} to node {node}")))
    }

    /// Returns an error if a child has exited unexpectedly.
    pub fn check(&mut self) -> Result<(), Failure> {
        for (node, (process, log)) in &mut self.0 {
            if let Some(status) = process
                .child
                .try_wait()
                .map_err(Failure::doing(format!("looking after node {node}")))?
            {
                let tail = tail(log, LOG_LINES);
                return Err(Failure::new(format!(
                    "node {node} ended by itself ({status}); its output ends with:\n{tail}"
                )));
            }
        }
        Ok(())
    }
}

fn absent(node: u64) -> Failure {
    Failure::new(format!("node {node} does not run"))
}

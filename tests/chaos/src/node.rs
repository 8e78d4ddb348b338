//! A node of the cluster: a `kontiki server` process with its machine, disk, log file and simulated
//! faults.

use std::path::PathBuf;

use kontiki_client::Secret;
use kontiki_launcher::{Process, log_to, tail};
use nix::sys::signal::Signal;

use crate::disk::Disk;
use crate::machine::Machine;
use crate::preload::{self, Suffering, Told};
use crate::proxy::Proxy;

/// The settings that all nodes of a run share.
#[derive(Clone, Debug)]
pub struct Common {
    /// The `kontiki` program.
    pub program: PathBuf,
    /// The preload library.
    pub library: PathBuf,
    /// The directory for log files.
    pub logs: PathBuf,
    /// The cluster's secret, if it uses authentication.
    pub secret: Option<Secret>,
}

/// A node of the cluster.
#[derive(Debug)]
pub struct Node {
    /// The node's number in the run, from 1. This is not its node id, which changes when its disk
    /// is wiped.
    pub number: u64,
    /// Its IP address.
    pub host: String,
    /// Its advertised gRPC address.
    pub addr: String,
    /// Its HTTP address.
    pub http: String,
    /// The address of its etcd API, if it serves one.
    pub etcd: Option<String>,
    args: Vec<String>,
    /// The command-line arguments that tell it which cluster to form or join.
    belongs: Vec<String>,
    common: Common,
    // Declared before the machine and the disk, so that the process has exited when they are
    // removed.
    process: Option<Process>,
    machine: Machine,
    proxy: Option<Proxy>,
    /// Its disk.
    pub disk: Disk,
    told: Told,
    /// Its current clock and disk faults.
    pub suffering: Suffering,
    /// Whether it was sent SIGSTOP.
    pub paused: bool,
    /// Whether the process is allowed to exit, because the harness is stopping it or started it
    /// during a fault that may prevent startup.
    may_end: bool,
    /// Unexpected exits of its process.
    ended: Vec<String>,
}

/// Returns the arguments for a node that joins through `addrs`.
pub fn joining(addrs: &[String]) -> Vec<String> {
    vec!["--join".to_owned(), addrs.join(",")]
}

/// The addresses and resources of a node.
#[derive(Debug)]
pub struct NodeResources {
    /// The node's number in the run, from 1.
    pub number: u64,
    /// Its advertised IP address.
    pub host: String,
    /// The IP address that it listens on: `host`, or the address behind its proxy.
    pub serves_at: String,
    /// The gRPC port.
    pub port: u16,
    /// The HTTP port.
    pub http_port: u16,
    /// The port of the etcd API, if it is served. This port is never proxied.
    pub etcd_port: Option<u16>,
    /// The machine.
    pub machine: Machine,
    /// The proxy in front of the node, if it has no network namespace.
    pub proxy: Option<Proxy>,
    /// The disk.
    pub disk: Disk,
}

impl Node {
    /// Creates a node without starting it. `belongs` holds the command-line arguments that tell it
    /// which cluster to form or join.
    ///
    /// # Errors
    /// If the control file for its simulated faults cannot be written.
    pub fn new(
        place: NodeResources,
        belongs: Vec<String>,
        common: &Common,
    ) -> Result<Self, String> {
        let NodeResources {
            number,
            host,
            serves_at,
            port,
            http_port,
            etcd_port,
            machine,
            proxy,
            disk,
        } = place;
        let addr = format!("{host}:{port}");
        let listen = format!("{serves_at}:{port}");
        let http = format!("{serves_at}:{http_port}");
        let data = disk.data().to_string_lossy().into_owned();
        let own =
            ["server", "--data", &data, "--listen", &listen, "--advertise", &addr, "--http", &http]
                .map(str::to_owned);
        let told = Told::create(disk.folder().with_extension("told"))
            .map_err(|error| error.to_string())?;
        let etcd = etcd_port.map(|port| format!("{serves_at}:{port}"));
        let args = own
            .into_iter()
            .chain(etcd.iter().flat_map(|addr| ["--etcd".to_owned(), addr.clone()]))
            .collect();

        let common = common.clone();
        let suffering = Suffering::default();
        Ok(Self {
            number,
            host,
            addr,
            http,
            etcd,
            args,
            belongs,
            common,
            machine,
            proxy,
            disk,
            told,
            suffering,
            process: None,
            paused: false,
            may_end: true,
            ended: Vec::new(),
        })
    }

    /// Returns the path of its log file.
    pub fn log(&self) -> PathBuf {
        self.common.logs.join(format!("node-{}.log", self.number))
    }

    /// Returns the last lines of its log.
    pub fn log_tail(&self, lines: usize) -> String {
        tail(&self.log(), lines)
    }

    /// Makes the node join through these addresses when it next starts with an empty disk.
    pub fn join(&mut self, addrs: &[String]) {
        self.belongs = joining(addrs);
    }

    /// Returns whether its command line names any of these addresses.
    pub fn knows(&self, addrs: &[String]) -> bool {
        self.belongs.iter().any(|told| addrs.iter().any(|addr| told.contains(addr.as_str())))
    }

    /// Starts the process unless it is running. Does not wait for it to become ready.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(&mut self) -> Result<(), String> {
        if self.is_running() {
            return Ok(());
        }
        let trouble =
            |error: std::io::Error| format!("node {} cannot be started: {error}", self.number);
        let mut command = kontiki_launcher::command(&self.common.program);
        command
            .args(self.args.iter().chain(&self.belongs))
            .env("LD_PRELOAD", &self.common.library)
            .env(preload::VARIABLE, self.told.path());
        command.envs(self.common.secret.iter().map(|secret| ("KONTIKI_SECRET", secret.expose())));
        command.envs(self.common.secret.is_none().then_some(("KONTIKI_INSECURE", "1")));
        // Allow unauthenticated HTTP, because the harness reads the metrics without a certificate.
        command.envs(self.common.secret.is_some().then_some(("KONTIKI_HTTP_OPEN", "true")));
        if self.proxy.is_some() {
            command
                .env(preload::ADDRESS, &self.host)
                .env(preload::PARENT, std::process::id().to_string());
        }
        log_to(&mut command, &self.log()).map_err(trouble)?;
        self.process = Some(self.machine.start(command).map_err(trouble)?);
        self.paused = false;
        self.may_end = false;
        Ok(())
    }

    /// Starts the process like `start`, but does not count its exit as a failure.
    ///
    /// # Errors
    /// If the process cannot be spawned.
    pub fn try_to_start(&mut self) -> Result<(), String> {
        self.start()?;
        self.may_end = true;
        Ok(())
    }

    /// Returns whether the process exists, even if it is paused.
    pub fn is_running(&mut self) -> bool {
        let Some(process) = &mut self.process else { return false };
        let how = match process.child.try_wait() {
            Ok(None) => return true,
            Ok(Some(status)) => status.to_string(),
            Err(error) => error.to_string(),
        };
        self.process = None;
        if !self.may_end {
            self.ended.push(format!(
                "node {} has ended by itself: {how}\n{}",
                self.number,
                self.log_tail(10)
            ));
        }
        false
    }

    /// Returns the unexpected exits of its process since the last call.
    pub fn ended_by_itself(&mut self) -> Vec<String> {
        self.is_running();
        std::mem::take(&mut self.ended)
    }

    fn signal(&mut self, signal: Signal) -> Result<(), String> {
        let Some(process) = &self.process else { return Ok(()) };
        process.signal(signal).map_err(|error| format!("node {}: {signal}: {error}", self.number))
    }

    /// Sends SIGKILL without waiting for the exit.
    ///
    /// # Errors
    /// If the signal cannot be sent.
    pub fn kill(&mut self) -> Result<(), String> {
        self.end_by(Signal::SIGKILL)
    }

    /// Sends SIGTERM without waiting for the exit.
    ///
    /// # Errors
    /// If the signal cannot be sent.
    pub fn ask_to_stop(&mut self) -> Result<(), String> {
        self.end_by(Signal::SIGTERM)
    }

    fn end_by(&mut self, signal: Signal) -> Result<(), String> {
        // If the process has already exited, that exit must not be attributed to this signal.
        if !self.is_running() {
            return Ok(());
        }
        self.may_end = true;
        self.signal(signal)
    }

    /// Sends SIGSTOP, which pauses the process until [`Node::go_on`].
    ///
    /// # Errors
    /// If the signal cannot be sent.
    pub fn pause(&mut self) -> Result<(), String> {
        self.paused = true;
        self.signal(Signal::SIGSTOP)
    }

    /// Sends SIGCONT if the process is paused.
    ///
    /// # Errors
    /// If the signal cannot be sent.
    pub fn go_on(&mut self) -> Result<(), String> {
        if std::mem::take(&mut self.paused) { self.signal(Signal::SIGCONT) } else { Ok(()) }
    }

    /// Sets the node's clock and disk faults.
    ///
    /// # Errors
    /// If its control file cannot be written.
    pub fn suffer(&mut self, suffering: Suffering) -> Result<(), String> {
        self.suffering = suffering;
        self.told.tell(&suffering).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_that_nobody_has_asked_for_is_told_and_others_are_not() {
        let folder = tempfile::tempdir().expect("a folder");

        // This program exits immediately, whatever its arguments.
        let program = PathBuf::from("false");
        let common = Common {
            program,
            library: preload::install(folder.path()).expect("written"),
            logs: folder.path().to_owned(),
            secret: None,
        };

        let machine = Machine::on_loopback().expect("a thread");
        let disk = Disk::plain(folder.path().join("disk")).expect("a folder");
        let host = "127.0.0.1".to_owned();
        let serves_at = "127.0.0.1".to_owned();
        let place = NodeResources {
            number: 7,
            host,
            serves_at,
            port: 1,
            http_port: 2,
            etcd_port: None,
            machine,
            proxy: None,
            disk,
        };
        let mut node = Node::new(place, Vec::new(), &common).expect("made");
        let ends = |node: &mut Node| {
            while node.is_running() {
                std::thread::yield_now();
            }
            node.ended_by_itself()
        };

        node.start().expect("started");
        let told = ends(&mut node);
        assert!(
            told.len() == 1 && told[0].contains("node 7 has ended by itself: exit status: 1"),
            "{told:?}"
        );

        node.try_to_start().expect("started");
        assert_eq!(ends(&mut node), Vec::<String>::new());
    }
}

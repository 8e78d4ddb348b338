//! The process that owns a local cluster. It runs the nodes, the relay between them and the
//! console, and carries out one request at a time.
//!
//! **Invariant:** a request is answered only after it has taken effect. One that would change
//! nothing is refused.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::console;
use super::control::{Caller, Lock, NodeState, Request, STOP_TIMEOUT, State};
use super::layout::{Layout, NUMBERS, check_port};
use super::node::Node;
use super::options::Options;
use super::relay::{self, Faults, Route};
use crate::failure::Failure;
use crate::log::say;

/// How often the supervisor looks for nodes that have exited by themselves.
const LOOK_EVERY: Duration = Duration::from_millis(200);

pub struct Supervisor {
    layout: Layout,
    /// One for each possible number, so that the nodes' routes stay valid when a node is added.
    nodes: Vec<Node>,
    faults: watch::Sender<Vec<Faults>>,
    console: SocketAddr,
    calls: mpsc::Receiver<(Request, Caller)>,
    _lock: Lock,
}

impl Supervisor {
    /// Takes over the cluster's directory. No node runs yet.
    pub async fn open(layout: &Layout) -> Result<Self, Failure> {
        let mut lock = Lock::take(layout).await?;

        let opened = async {
            let program = std::env::current_exe()?;
            std::fs::write(layout.program_file(), program.as_os_str().as_bytes())?;

            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            let relay = listener.local_addr()?;
            let faults = watch::Sender::new(vec![Faults::default(); NUMBERS.count()]);
            tokio::spawn(relay::serve(
                listener,
                NUMBERS.map(|node| layout.grpc(node)).collect(),
                faults.subscribe(),
            ));

            let addresses: Vec<_> = NUMBERS.map(|node| layout.grpc(node).to_string()).collect();
            let route = |node: u8| Route { relay, nodes: addresses.clone(), own: node - 1 };
            let nodes =
                NUMBERS.map(|node| Node::new(layout, node, program.clone(), route(node))).collect();
            let console = console::start(layout).await?;
            let calls = lock.listen().await?;
            Ok(Self { layout: layout.clone(), nodes, faults, console, calls, _lock: lock })
        };
        opened.await.map_err(|error| Failure::file("starting the cluster's supervisor", &error))
    }

    /// Serves requests until one stops the cluster, or until the cluster's directory is removed.
    pub async fn serve(mut self) {
        while self.layout.supervisor_file().exists() {
            let call = tokio::select! {
                call = self.calls.recv() => call,
                () = sleep(LOOK_EVERY) => None,
            };
            self.note_exits();
            let Some((request, caller)) = call.filter(|(_, caller)| !caller.is_gone()) else {
                continue;
            };

            let is_last = matches!(request, Request::Down);
            let done = self.carry_out(request).await;
            if let Some(done) = done.as_ref().ok().filter(|done| !done.is_empty()) {
                say(done);
            }

            let answer = done.map(|done| (done, self.state()));
            if is_last {
                // Once `down` has its answer, another command may take the lock.
                drop(self);
                return caller.answer(&answer).await;
            }
            caller.answer(&answer).await;
        }
        say(&format!("{} was removed, so the cluster stops", self.layout.dir.display()));
    }

    fn note_exits(&mut self) {
        for node in &mut self.nodes {
            if let Some(status) = node.reap() {
                say(&format!(
                    "node {} has ended ({status}); its log is {}",
                    node.number,
                    self.layout.log(node.number).display()
                ));
            }
        }
    }

    fn state(&self) -> State {
        let faults = self.faults.borrow();
        let current = self.layout.all();
        let nodes =
            self.nodes.iter().zip(faults.iter()).filter(|(node, _)| current.contains(&node.number));
        let nodes = nodes.map(|(node, &faults)| NodeState {
            node: node.number,
            pid: node.pid(),
            is_paused: node.is_paused(),
            faults,
        });
        State { console: self.console, nodes: nodes.collect() }
    }

    /// Returns a sentence that says what was done, or why nothing was.
    async fn carry_out(&mut self, request: Request) -> Result<String, String> {
        match request {
            Request::State => Ok(String::new()),
            Request::Start(number, program) => self.start(number, program),
            Request::Kill(number) => {
                self.signal(number, Signal::SIGKILL)?.exited().await;
                Ok(format!("node {number} was killed"))
            }
            Request::Stop(number) => {
                let node = self.node(number)?;
                refuse_if(node.pid().is_none(), format!("node {number} does not run"))?;
                let trouble = stop_nodes(std::slice::from_mut(node)).await?;
                Ok(trouble
                    .into_iter()
                    .next()
                    .unwrap_or_else(|| format!("node {number} has stopped")))
            }
            Request::Retire(number) => {
                let mut lines = stop_nodes(std::slice::from_mut(self.node(number)?)).await?;
                self.set_faults(number, Faults::default());
                self.layout.set_retired(number, true).map_err(|failure| failure.message)?;
                lines.push(format!("node {number} has left the cluster, and is stopped"));
                Ok(lines.join("\n"))
            }
            Request::Pause(number) => {
                refuse_if(
                    self.node(number)?.is_paused(),
                    format!("node {number} is paused already"),
                )?;
                self.signal(number, Signal::SIGSTOP)?;
                Ok(format!("node {number} is paused"))
            }
            Request::Resume(number) => {
                let node = self.node(number)?;
                refuse_if(
                    node.pid().is_some() && !node.is_paused(),
                    format!("node {number} is not paused"),
                )?;
                self.signal(number, Signal::SIGCONT)?;
                Ok(format!("node {number} continues"))
            }
            Request::Isolate(number) => {
                let faults = self.faults_of(number)?;
                refuse_if(faults.is_isolated, format!("node {number} is cut off already"))?;
                self.set_faults(number, Faults { is_isolated: true, ..faults });
                Ok(format!("node {number} is cut off from the other nodes"))
            }
            Request::Slow(number, delay_ms) => {
                let faults = self.faults_of(number)?;
                refuse_if(faults.is_isolated, format!("node {number} is cut off; heal it first"))?;
                self.set_faults(number, Faults { delay_ms, ..faults });
                Ok(format!("the links of node {number} take {delay_ms} ms in each direction"))
            }
            Request::Heal(only) => self.heal(only),
            Request::Down => self.stop().await,
        }
    }

    fn node(&mut self, number: u8) -> Result<&mut Node, String> {
        self.layout.check_node(number).map_err(|failure| failure.message)?;
        Ok(&mut self.nodes[usize::from(number) - 1])
    }

    fn signal(&mut self, number: u8, signal: Signal) -> Result<&mut Node, String> {
        let node = self.node(number)?;
        refuse_if(node.pid().is_none(), format!("node {number} does not run"))?;
        node.signal(signal)
            .map_err(|error| format!("sending {signal} to node {number} failed: {error}"))?;
        Ok(node)
    }

    fn start(&mut self, number: u8, program: Option<PathBuf>) -> Result<String, String> {
        refuse_if(self.node(number)?.pid().is_some(), format!("node {number} runs already"))?;
        let advice = "stop that (the cluster keeps its ports; wipe it to choose others)";
        self.layout.check_ports(number, advice).map_err(|failure| failure.message)?;

        let options = Options::load(&self.layout).map_err(|failure| failure.message)?;
        if let Some(address) = options.etcd(number) {
            check_port(address, number, "stop that, or choose other ports with `up --etcd PORT`")
                .map_err(|failure| failure.message)?;
        }

        let node = self.node(number)?;
        let program = program.unwrap_or_else(|| node.program.clone());
        node.start(program.clone(), &options)
            .map_err(|error| format!("starting {} failed: {error}", program.display()))?;
        Ok(format!("node {number} was started as process {}", node.pid().unwrap_or_default()))
    }

    /// Returns the faults on a node's links, or why its links cannot be changed.
    fn faults_of(&mut self, number: u8) -> Result<Faults, String> {
        self.node(number)?;
        refuse_if(self.layout.all().len() == 1, "a single node has no links".to_owned())?;
        Ok(self.faults.borrow()[usize::from(number) - 1])
    }

    fn set_faults(&self, number: u8, faults: Faults) {
        self.faults.send_modify(|all| all[usize::from(number) - 1] = faults);
    }

    fn heal(&mut self, only: Option<u8>) -> Result<String, String> {
        if let Some(number) = only {
            self.node(number)?;
        }
        let named: Vec<NodeState> = self
            .state()
            .nodes
            .into_iter()
            .filter(|one| only.is_none_or(|only| one.node == only))
            .collect();

        let mut lines = Vec::new();
        for one in named.iter().filter(|one| one.faults != Faults::default()) {
            self.set_faults(one.node, Faults::default());
            lines.push(format!("the links of node {} are healed", one.node));
        }
        if lines.is_empty() {
            lines.push("no link was cut or slow".to_owned());
        }

        for NodeState { node, pid, is_paused, .. } in named {
            lines.extend(
                pid.is_none()
                    .then(|| format!("node {node} still does not run; `start {node}` starts it")),
            );
            lines.extend(
                is_paused.then(|| {
                    format!("node {node} is still paused; `resume {node}` lets it continue")
                }),
            );
        }
        Ok(lines.join("\n"))
    }

    async fn stop(&mut self) -> Result<String, String> {
        self.faults.send_modify(|all| all.fill(Faults::default()));
        let mut lines = stop_nodes(&mut self.nodes).await?;
        lines.push(format!("stopped; the data stays in {}", self.layout.dir.display()));
        Ok(lines.join("\n"))
    }
}

/// Stops nodes, and kills those that take too long. Returns a sentence for each node that did not
/// stop cleanly.
async fn stop_nodes(nodes: &mut [Node]) -> Result<Vec<String>, String> {
    for node in &mut *nodes {
        // An error shows below, as a node that does not exit.
        let _ = node.signal(Signal::SIGCONT).and_then(|()| node.signal(Signal::SIGTERM));
    }

    let deadline = Instant::now() + STOP_TIMEOUT;
    let mut lines = Vec::new();
    for node in nodes {
        match timeout_at(deadline, node.exited()).await {
            // A node that has only just started ends by the signal itself.
            Ok(Some(status))
                if !status.success() && status.signal() != Some(Signal::SIGTERM as i32) =>
            {
                lines.push(format!("node {} did not stop cleanly ({status})", node.number));
            }
            Ok(_) => {}
            Err(_) => {
                node.signal(Signal::SIGKILL)
                    .map_err(|error| format!("node {} cannot be stopped: {error}", node.number))?;
                node.exited().await;
                lines.push(format!(
                    "node {} did not stop within {STOP_TIMEOUT:?}, and was killed",
                    node.number
                ));
            }
        }
    }
    Ok(lines)
}

fn refuse_if(is_refused: bool, why: String) -> Result<(), String> {
    if is_refused { Err(why) } else { Ok(()) }
}

//! A cluster of real `kontiki server` processes on loopback, with their data directories and log
//! files in one temporary folder. Only processes that this program started are killed, by their id.
//! Dropping the [`Cluster`] kills those that remain and removes the folder.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use kontiki_client::{Client, ClientOptions};
pub use kontiki_launcher::DEADLINE;
use kontiki_launcher::{ASK_EVERY, Process, ensure, log_to, until};
use kontiki_types::PartitionId;
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use crate::installation::Receiver;
use crate::ports::free_addr;
use crate::program;

/// The number of log lines per process in the report of a failed test.
const LOG_LINES: usize = 40;

/// The initial partitioning of a new cluster.
#[derive(Clone, Debug)]
pub enum Cuts {
    /// This many equal partitions.
    Even(u32),
    /// Partitions with these split keys.
    At(Vec<String>),
}

/// One `kontiki server` process, running or not.
#[derive(Debug)]
pub struct Server {
    id: u64,
    addr: String,
    http: String,
    data: PathBuf,
    log: PathBuf,
    args: Vec<String>,
    /// Which program it runs.
    program: PathBuf,
    env: Vec<(String, String)>,
    process: Option<Process>,
}

impl Server {
    /// A server that is not started yet. `members` are the addresses of all nodes in the order of
    /// their ids, from 1.
    pub fn new(folder: &Path, id: u64, members: &[String], cuts: &Cuts) -> Self {
        let addr = members[id as usize - 1].clone();
        let http = free_addr();
        let data = folder.join(format!("node-{id}"));
        let list: Vec<String> =
            (1..).zip(members).map(|(id, addr)| format!("{id}={addr}")).collect();
        let cuts = match cuts {
            Cuts::Even(count) => ["--partitions".to_owned(), count.to_string()],
            Cuts::At(keys) => ["--boundaries".to_owned(), keys.join(",")],
        };

        let fixed = [
            "server",
            "--data",
            &data.to_string_lossy(),
            "--node-id",
            &id.to_string(),
            "--listen",
            &addr,
            "--http",
            &http,
        ]
        .map(str::to_owned);
        let args =
            fixed.into_iter().chain(["--members".to_owned(), list.join(",")]).chain(cuts).collect();
        Self {
            id,
            addr,
            http,
            data,
            log: folder.join(format!("node-{id}.log")),
            args,
            program: program::kontiki(),
            env: Vec::new(),
            process: None,
        }
    }

    /// Creates a single-node server with its data in `folder/node-1`, without starting it.
    pub fn alone(folder: &Path) -> Self {
        Self::alone_with(folder, &Cuts::Even(2))
    }

    /// Like [`Server::alone`], with the given partitioning.
    pub fn alone_with(folder: &Path, cuts: &Cuts) -> Self {
        Self::new(folder, 1, &[free_addr()], cuts).without("--members")
    }

    /// Creates a server that joins a cluster through the addresses `join`, without starting it.
    /// `id` is the node id that it will be assigned.
    pub fn joining(folder: &Path, id: u64, join: &[String]) -> Self {
        let addrs: Vec<String> = (0..id).map(|_| free_addr()).collect();
        let server =
            Self::new(folder, id, &addrs, &Cuts::Even(1)).without("--members").without("--node-id");
        server.without("--partitions").with("--join", &join.join(","))
    }

    /// Adds a command-line option.
    #[must_use]
    pub fn with(mut self, option: &str, value: &str) -> Self {
        self.add(option, value);
        self
    }

    fn without(mut self, option: &str) -> Self {
        self.remove(option);
        self
    }

    /// Uses a different program, such as an older version, from the next start on.
    pub fn run_by(&mut self, program: &Path) {
        self.program = program.to_owned();
    }

    /// Its node id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Where it serves gRPC.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Its HTTP address.
    pub fn http_addr(&self) -> &str {
        &self.http
    }

    /// Its data directory.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Changes the value of an option, such as `--data`, for future starts.
    ///
    /// # Panics
    ///
    /// If the server does not have that option.
    pub fn set(&mut self, option: &str, value: &str) {
        let at = self
            .args
            .iter()
            .position(|arg| arg == option)
            .unwrap_or_else(|| panic!("{option} is not among {:?}", self.args));
        self.args[at + 1] = value.to_owned();
    }

    /// Adds an option for future starts.
    pub fn add(&mut self, option: &str, value: &str) {
        self.args.extend([option.to_owned(), value.to_owned()]);
    }

    /// Sets an environment variable for future starts.
    pub fn set_env(&mut self, name: &str, value: &str) {
        self.env.push((name.to_owned(), value.to_owned()));
    }

    /// Removes an environment variable for future starts.
    pub fn remove_env(&mut self, name: &str) {
        self.env.retain(|(other, _)| other != name);
    }

    /// Removes an option for future starts.
    ///
    /// # Panics
    ///
    /// If the server does not have that option.
    pub fn remove(&mut self, option: &str) {
        let at = self
            .args
            .iter()
            .position(|arg| arg == option)
            .unwrap_or_else(|| panic!("{option} is not among {:?}", self.args));
        self.args.drain(at..at + 2);
    }

    /// Starts the server, expects it to exit by itself, and returns its exit code and output.
    pub async fn refuses(&mut self) -> (Option<i32>, String) {
        let before = std::fs::metadata(&self.log).map_or(0, |log| log.len() as usize);
        self.start();
        let code = self.ended().await.code();
        (code, self.log_text().split_off(before))
    }

    /// Its process id, while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(|process| process.child.id())
    }

    /// Starts the process without waiting for it. Its output is appended to its log file.
    ///
    /// # Panics
    ///
    /// If it is already running, or cannot be started.
    pub fn start(&mut self) {
        assert!(self.process.is_none(), "node {} runs already", self.id);
        let mut command = kontiki_launcher::command(&self.program);
        let started = log_to(command.args(&self.args).envs(self.env.clone()), &self.log)
            .and_then(Process::spawn);
        self.process = Some(started.expect("the server can be started"));
    }

    /// Sends a signal.
    fn signal(&self, signal: Signal) {
        let process =
            self.process.as_ref().unwrap_or_else(|| panic!("node {} does not run", self.id));
        process.signal(signal).expect("own children can be signalled");
    }

    /// Runs `work` while the process is stopped with SIGSTOP.
    ///
    /// # Panics
    ///
    /// If the process is not running.
    pub fn frozen(&self, work: impl FnOnce(&Self)) {
        self.signal(Signal::SIGSTOP);
        let pid = self.pid().map(|pid| Pid::from_raw(pid as i32));
        waitpid(pid, Some(WaitPidFlag::WUNTRACED)).expect("all its threads stop");
        work(self);
        self.signal(Signal::SIGCONT);
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub async fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        self.ended().await;
    }

    /// Sends SIGTERM, and waits until the process has exited.
    pub async fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::SIGTERM);
        self.ended().await
    }

    /// Waits until the process has exited, and returns its status.
    ///
    /// # Panics
    ///
    /// If it is not running, or does not exit in time.
    pub async fn ended(&mut self) -> ExitStatus {
        let status = self
            .process
            .as_mut()
            .unwrap_or_else(|| panic!("node {} does not run", self.id))
            .ended(DEADLINE)
            .await;
        self.process = None;
        status
            .unwrap_or_else(|why| panic!("node {}, {why}:\n{}", self.id, self.log_tail(LOG_LINES)))
    }

    /// Waits until `/readyz` returns 200.
    ///
    /// # Errors
    ///
    /// If the process exits first or the wait times out. The error includes the tail of its log.
    pub async fn ready(&mut self) -> Result<(), String> {
        self.ready_or_says(&[]).await
    }

    /// Like [`Server::ready`], but does not wait for replicas that are moving to the node. It is
    /// for tests that disturb those moves.
    ///
    /// # Errors
    ///
    /// The same as [`Server::ready`].
    pub async fn ready_or_receiving(&mut self) -> Result<(), String> {
        self.ready_or_says(&["is still being copied", "lacks a replica", "may still move replicas"])
            .await
    }

    async fn ready_or_says(&mut self, reasons: &[&str]) -> Result<(), String> {
        let deadline = Instant::now() + DEADLINE;
        let mut last = String::from("it was not asked");
        loop {
            if let Some(process) = &mut self.process
                && let Some(status) = process.child.try_wait().map_err(|error| error.to_string())?
            {
                self.process = None;
                return Err(format!(
                    "node {} ended ({status}) before it was ready:\n{}",
                    self.id,
                    self.log_tail(LOG_LINES)
                ));
            }
            match get(&self.http, "/readyz").await {
                Ok((code, body))
                    if code == 200 || reasons.iter().any(|reason| body.contains(reason)) =>
                {
                    return Ok(());
                }
                Ok((code, body)) => last = format!("/readyz said {code}: {body}"),
                Err(error) => {
                    last = format!("/readyz: {error} (before: {last})").chars().take(300).collect()
                }
            }
            if Instant::now() > deadline {
                let tail = self.log_tail(LOG_LINES);
                return Err(format!(
                    "node {} is not ready after {DEADLINE:?}: {last}\n{tail}",
                    self.id
                ));
            }
            sleep(ASK_EVERY).await;
        }
    }

    /// Waits until the log contains `words` or `or`.
    ///
    /// # Panics
    ///
    /// If neither text appears in time.
    pub async fn says(&self, words: &str, or: &str) {
        self.logs(&format!("`{words}` or `{or}`"), |log| log.contains(words) || log.contains(or))
            .await;
    }

    /// Waits until the log contains `words` at least `times` times, counted over all starts.
    ///
    /// # Panics
    ///
    /// If that does not happen in time.
    pub async fn says_often(&self, words: &str, times: usize) {
        self.logs(&format!("`{words}` {times} times"), |log| log.matches(words).count() >= times)
            .await;
    }

    async fn logs(&self, what: &str, holds: impl Fn(&str) -> bool) {
        let logged = until(DEADLINE, ASK_EVERY, || {
            std::future::ready(ensure(holds(&self.log_text()), what))
        })
        .await;
        logged.unwrap_or_else(|why| {
            panic!("node {} has not logged, {why}\n{}", self.id, self.log_text())
        });
    }

    /// Returns a handle for following the installation of a partition's snapshot. Call this before
    /// the server is started.
    pub fn receiver(&self, of: PartitionId) -> Receiver {
        Receiver::new(self.http.clone(), self.log.clone(), of)
    }

    /// Sends a GET request to the server's HTTP port, and returns the status code and body.
    ///
    /// # Errors
    /// If it cannot be reached or does not speak HTTP.
    pub async fn http_get(&self, path: &str) -> std::io::Result<(u16, String)> {
        get(&self.http, path).await
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self, lines: usize) -> String {
        program::tail(&self.log, lines)
    }

    /// Returns the whole log.
    pub fn log_text(&self) -> String {
        program::tail(&self.log, usize::MAX)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "--- the last of node {} ({})\n{}",
                self.id,
                self.addr,
                self.log_tail(LOG_LINES)
            );
        }
    }
}

/// Makes a minimal HTTP GET request, and returns the status code and body.
///
/// # Errors
///
/// If there is no HTTP response within a few seconds.
pub async fn get(addr: &str, path: &str) -> std::io::Result<(u16, String)> {
    let exchange = async {
        let mut stream = TcpStream::connect(addr).await?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        Ok::<_, std::io::Error>(String::from_utf8_lossy(&answer).into_owned())
    };
    let timed_out = |_| std::io::Error::from(std::io::ErrorKind::TimedOut);
    let answer = timeout(Duration::from_secs(5), exchange).await.map_err(timed_out)??;
    let code = answer.split(' ').nth(1).and_then(|code| code.parse().ok());
    let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    code.map(|code| (code, body.to_owned()))
        .ok_or_else(|| std::io::Error::other(format!("no HTTP answer: {answer}")))
}

/// Extracts a metric from the output of `/metrics`, ignoring labels. Returns 0 if it is missing.
pub fn figure(metrics: &str, name: &str) -> u64 {
    let line = metrics.lines().find(|line| line.starts_with(name) && !line.starts_with('#'));
    line.and_then(|line| line.split_whitespace().last())
        .and_then(|value| value.parse::<f64>().ok())
        .unwrap_or(0.0) as u64
}

/// Several servers that form one cluster.
#[derive(Debug)]
pub struct Cluster {
    servers: Vec<Server>,
    // Declared after `servers`, so that the processes are killed before their folder is removed.
    folder: TempDir,
}

impl Cluster {
    /// Starts a cluster and waits until every node is ready.
    ///
    /// # Panics
    /// If that does not happen in time.
    pub async fn start(nodes: u64, cuts: Cuts) -> Self {
        Self::launch(Self::prepare(nodes, cuts)).await
    }

    /// Like [`Cluster::start`], with leaders that are always spread.
    ///
    /// # Panics
    /// If a node does not become ready in time.
    pub async fn start_spread(nodes: u64, cuts: Cuts) -> Self {
        let mut cluster = Self::prepare(nodes, cuts);
        cluster.each_with("--spread-leaders", "true");
        Self::launch(cluster).await
    }

    async fn launch(mut cluster: Self) -> Self {
        cluster.start_all();
        cluster.all_ready().await;
        // Wait for the cluster level (feature version) to rise. Nodes may be ready before it does,
        // and it cannot rise once a test has killed one of them.
        crate::progress::level_risen(&cluster.client().await, DEADLINE)
            .await
            .expect("the cluster level rises");
        cluster
    }

    /// A cluster whose processes are not started yet.
    ///
    /// # Panics
    /// If no temporary folder can be made.
    pub fn prepare(nodes: u64, cuts: Cuts) -> Self {
        Self::prepare_in(&std::env::temp_dir(), nodes, cuts)
    }

    /// Like [`Cluster::prepare`], but creates the temporary folder inside `parent`.
    ///
    /// # Panics
    /// If no temporary folder can be made.
    pub fn prepare_in(parent: &Path, nodes: u64, cuts: Cuts) -> Self {
        let folder = tempfile::Builder::new()
            .prefix("kontiki-")
            .tempdir_in(parent)
            .expect("a temporary folder");
        let members: Vec<String> = (0..nodes).map(|_| free_addr()).collect();
        let servers =
            (1..=nodes).map(|id| Server::new(folder.path(), id, &members, &cuts)).collect();
        Self { servers, folder }
    }

    /// Creates a cluster from individually configured servers, without starting them. `make`
    /// receives the folder for their data.
    ///
    /// # Panics
    ///
    /// If no temporary folder can be made.
    pub fn of(make: impl FnOnce(&Path) -> Vec<Server>) -> Self {
        let folder =
            tempfile::Builder::new().prefix("kontiki-").tempdir().expect("a temporary folder");
        Self { servers: make(folder.path()), folder }
    }

    /// Starts one more server and waits until it is ready.
    ///
    /// # Panics
    /// If the server does not become ready in time.
    pub async fn add(&mut self, mut server: Server) {
        server.start();
        let ready = server.ready().await;
        self.servers.push(server);
        ready.unwrap_or_else(|why| panic!("{why}"));
    }

    /// Starts one more server, and waits until it has joined but not until it has its replicas.
    ///
    /// # Panics
    /// If that does not happen in time.
    pub async fn add_unfilled(&mut self, mut server: Server) {
        server.start();
        let joined = server.ready_or_receiving().await;
        self.servers.push(server);
        joined.unwrap_or_else(|why| panic!("{why}"));
    }

    /// Adds an option to every server.
    pub fn each_with(&mut self, option: &str, value: &'static str) {
        self.each_with_values(option, || value);
    }

    /// Adds an option to every server, with a separate value for each.
    pub fn each_with_values(&mut self, option: &str, mut value: impl FnMut() -> &'static str) {
        self.servers = std::mem::take(&mut self.servers)
            .into_iter()
            .map(|server| server.with(option, value()))
            .collect();
    }

    /// Starts the processes of all nodes; does not wait.
    pub fn start_all(&mut self) {
        self.servers.iter_mut().for_each(Server::start);
    }

    /// Waits until every node is ready.
    ///
    /// # Panics
    /// If a node does not become ready in time.
    pub async fn all_ready(&mut self) {
        for server in &mut self.servers {
            if let Err(why) = server.ready().await {
                panic!("{why}");
            }
        }
    }

    /// Sends SIGKILL to all nodes at once, and waits until they are gone.
    pub async fn kill_all(&mut self) {
        let all: Vec<u64> = self.servers.iter().map(Server::id).collect();
        self.kill_together(&all).await;
    }

    /// Sends SIGKILL to the given nodes at once, and waits until they are gone.
    pub async fn kill_together(&mut self, ids: &[u64]) {
        let mut chosen: Vec<&mut Server> =
            self.servers.iter_mut().filter(|server| ids.contains(&server.id)).collect();
        // Send all signals before waiting, so that no node outlives another for long.
        chosen.iter().for_each(|server| server.signal(Signal::SIGKILL));
        for server in &mut chosen {
            server.ended().await;
        }
    }

    /// The node with this id.
    pub fn node(&mut self, id: u64) -> &mut Server {
        &mut self.servers[id as usize - 1]
    }

    /// All nodes, by id.
    pub fn nodes(&self) -> &[Server] {
        &self.servers
    }

    /// Returns the gRPC addresses in order of node id. A client can connect through any of them.
    pub fn addrs(&self) -> Vec<String> {
        self.servers.iter().map(|server| server.addr.clone()).collect()
    }

    /// The folder that holds all data directories and logs.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// A client that knows all nodes.
    ///
    /// # Panics
    /// If it cannot connect.
    pub async fn client(&self) -> Client {
        self.client_with(ClientOptions::default()).await
    }

    /// A client with its own settings.
    ///
    /// # Panics
    /// If it cannot connect.
    pub async fn client_with(&self, options: ClientOptions) -> Client {
        let connected = timeout(DEADLINE, Client::connect_with(self.addrs(), options))
            .await
            .expect("connecting ends");
        connected.expect("a node answers")
    }
}

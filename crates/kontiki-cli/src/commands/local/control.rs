//! How commands reach the supervisor: one line of JSON each way, over loopback. A Unix socket would
//! limit the length of the directory's path. A request carries a token from a file that only the
//! owner can read, because it can name a program to run.
//!
//! **Invariant:** the lock on that file tells whether a supervisor runs. Process ids are never
//! trusted for that.

use std::fs::{File, TryLockError};
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use kontiki_tls::is_same_secret;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::layout::Layout;
use super::relay::Faults;
use crate::failure::Failure;

const LINE_BYTES_MAX: u64 = 64 * 1024;
/// How long a request may take. It covers the time that nodes get to stop.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a supervisor waits for the lock, which a command holds briefly when it looks for a
/// supervisor.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the nodes have to stop cleanly.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The polling interval of all waits.
pub const POLL_EVERY: Duration = Duration::from_millis(25);

/// What a command asks of the supervisor.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Change nothing.
    State,
    /// Start a node, with another program if one is named.
    Start(u8, Option<PathBuf>),
    Kill(u8),
    /// Stop a node cleanly.
    Stop(u8),
    /// Stop a node that is no member, and leave it out from now on.
    Retire(u8),
    Pause(u8),
    Resume(u8),
    /// Cut a node's links.
    Isolate(u8),
    /// Delay a node's links by this many milliseconds.
    Slow(u8, u64),
    /// Repair the links of one node, or of all.
    Heal(Option<u8>),
    /// Stop all nodes, and exit.
    Down,
}

/// The cluster after a request.
#[derive(Debug, Serialize, Deserialize)]
pub struct State {
    pub console: SocketAddr,
    /// The current nodes, in order.
    pub nodes: Vec<NodeState>,
}

impl State {
    /// Returns a node's state, if its process runs.
    pub fn running(&self, node: u8) -> Option<&NodeState> {
        self.nodes.iter().find(|one| one.node == node && one.pid.is_some())
    }
}

/// One node's process and faults.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeState {
    pub node: u8,
    /// Its process, if it runs.
    pub pid: Option<u32>,
    pub is_paused: bool,
    #[serde(flatten)]
    pub faults: Faults,
}

impl NodeState {
    /// Returns whether the node can exchange messages with the others.
    pub fn takes_part(&self) -> bool {
        self.pid.is_some() && !self.is_paused && !self.faults.is_isolated
    }
}

/// What the supervisor did and the resulting state, or why it refused.
pub type Answer = Result<(String, State), String>;

#[derive(Serialize, Deserialize)]
struct Contact {
    address: SocketAddr,
    token: String,
}

async fn send(stream: &mut TcpStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await
}

async fn receive<T: DeserializeOwned>(stream: &mut TcpStream) -> io::Result<T> {
    let mut line = String::new();
    timeout(ANSWER_TIMEOUT, BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line))
        .await??;
    Ok(serde_json::from_str(&line)?)
}

/// Returns whether a process holds an exclusive lock on a file.
fn is_locked(path: &std::path::Path) -> bool {
    File::open(path)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Returns whether the cluster has a supervisor.
pub fn is_supervised(layout: &Layout) -> bool {
    is_locked(&layout.supervisor_file())
}

/// Sends a request to the supervisor. Returns what it did, and the resulting state.
pub async fn ask(layout: &Layout, request: Request) -> Result<(String, State), Failure> {
    let path = layout.supervisor_file();
    let deadline = Instant::now() + ANSWER_TIMEOUT;

    // A supervisor that has just taken the lock may not have written its address yet.
    let (mut stream, token) = loop {
        if !is_supervised(layout) {
            return Err(Failure::refused(format!(
                "the cluster in {} does not run; start it with `up`",
                layout.dir.display()
            )));
        }
        let connected = async {
            let Contact { address, token } = serde_json::from_slice(&std::fs::read(&path)?)?;
            io::Result::Ok((TcpStream::connect(address).await?, token))
        };
        match connected.await {
            Ok(connected) => break connected,
            Err(error) if Instant::now() > deadline => {
                return Err(Failure::file("reaching the cluster's supervisor", &error));
            }
            Err(_) => sleep(POLL_EVERY).await,
        }
    };

    let exchange = async {
        send(&mut stream, &(token, request)).await?;
        receive::<Answer>(&mut stream).await
    };
    let advice = "if `kontiki local` is suspended in its terminal, continue it with `fg`";
    let answer = exchange.await.map_err(|error| {
        Failure::file("asking the cluster's supervisor", &error).with_advice(advice)
    })?;
    answer.map_err(Failure::refused)
}

/// The right to supervise a cluster or to remove it. It lasts until it is dropped.
pub struct Lock(File);

impl Lock {
    /// Takes the lock, unless a supervisor holds it. It also waits for the nodes of a supervisor
    /// that was killed, which stop by themselves.
    pub async fn take(layout: &Layout) -> Result<Self, Failure> {
        let path = layout.supervisor_file();
        let failed = Failure::on_path("locking", &path);
        let file =
            File::options().create(true).append(true).mode(0o600).open(&path).map_err(failed)?;

        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => break,
                Err(TryLockError::Error(error)) => return Err(failed(error)),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    sleep(POLL_EVERY).await
                }
                Err(TryLockError::WouldBlock) => {
                    let dir = layout.dir.display();
                    return Err(Failure::refused(format!(
                        "the cluster in {dir} runs already; `status` shows it, and `down` stops it"
                    )));
                }
            }
        }
        file.set_len(0).map_err(failed)?;

        let deadline = Instant::now() + STOP_TIMEOUT;
        for data in layout.all().into_iter().map(|node| layout.data(node)) {
            while is_locked(&data.join("LOCK")) {
                if Instant::now() > deadline {
                    let why = format!("a process still uses {}; stop it yourself", data.display());
                    return Err(Failure::refused(why));
                }
                sleep(POLL_EVERY).await;
            }
        }
        Ok(Self(file))
    }

    /// Publishes an address in the locked file, and returns the calls that arrive there.
    pub async fn listen(&mut self) -> io::Result<mpsc::Receiver<(Request, Caller)>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let contact =
            Contact { address: listener.local_addr()?, token: Uuid::new_v4().simple().to_string() };
        self.0.write_all(&serde_json::to_vec(&contact)?)?;

        let (sender, calls) = mpsc::channel(16);
        tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => {
                        drop(tokio::spawn(admit(stream, contact.token.clone(), sender.clone())))
                    }
                    Err(_) => sleep(POLL_EVERY).await,
                }
            }
        });
        Ok(calls)
    }
}

async fn admit(mut stream: TcpStream, token: String, calls: mpsc::Sender<(Request, Caller)>) {
    let Ok((given, request)) = receive::<(String, Request)>(&mut stream).await else { return };
    if is_same_secret(&given, &token) {
        // An error means that the supervisor is exiting.
        let _ = calls.send((request, Caller(stream))).await;
    }
}

/// A command that waits for its answer.
pub struct Caller(TcpStream);

impl Caller {
    /// Returns whether the command has ended. A request that nothing waits for must not be carried
    /// out late.
    pub fn is_gone(&self) -> bool {
        self.0.try_read(&mut [0]).is_ok()
    }

    pub async fn answer(mut self, answer: &Answer) {
        // An error means that the command was interrupted.
        let _ = send(&mut self.0, answer).await;
    }
}

/// Asks the supervisor for the state of the nodes. Fails if the cluster does not run.
pub async fn state(layout: &Layout) -> Result<State, Failure> {
    Ok(ask(layout, Request::State).await?.1)
}

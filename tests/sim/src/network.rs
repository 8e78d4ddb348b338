//! The faults of a network that concern connections and names, where `links` fails a link as a
//! whole. They act at the end that dials, which resolves names with the production code.
//!
//! ```text
//!   node-2:7601 ── lookup ──> 10.0.0.2:7601 ── open ──> the simulated network ── Filtered: holds back what a defect drops
//! ```
//!
//! Dropped data blocks its connection until the defect ends, as it does with TCP.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use futures::FutureExt as _;
use futures::future::{BoxFuture, pending};
use kontiki_client::Dial;
use kontiki_client::dial::{Io, Names};
use kontiki_server::env::Env;
use kontiki_testing::SimulatedDial;
use kontiki_testing::links::{Set, has};
use kontiki_testing::machines::PORT;
use kontiki_tls::{Credentials, Guard};
use kontiki_types::Error;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The name that has the addresses of all nodes, the caller's own first.
pub const ALL_NODES: &str = "kv";
/// The most bytes of one write that pass a link with a wrong MTU.
const PACKET_BYTES_MAX: usize = 1400;
/// The third byte of the nodes' addresses, and of the addresses at which nothing answers.
const LIVE_SUBNET: u8 = 0;
const SILENT_SUBNET: u8 = 1;

/// The faults in force. Each set holds machines with nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Defects {
    /// Everything that is sent to their port is dropped. Their own connections work.
    pub closed: Set,
    /// Like `closed`, but established connections still work.
    pub closed_to_new: Set,
    /// Large packets between them and other nodes are dropped.
    pub wrong_mtu: Set,
    /// Their names have a first address at which nothing answers.
    pub extra_address: Set,
    /// Whether every lookup fails.
    pub fails_lookups: bool,
}

/// The state of one run's network.
pub struct Network {
    /// The host name of each node.
    hosts: Vec<String>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    defects: Defects,
    blocked: Vec<Waker>,
}

impl Network {
    /// Creates a network without defects between nodes with these host names.
    pub fn new(hosts: Vec<String>) -> Arc<Self> {
        Arc::new(Self { hosts, state: Mutex::default() })
    }

    /// Returns the defects in force.
    pub fn defects(&self) -> Defects {
        self.state.lock().defects
    }

    /// Applies these defects, and ends all others.
    pub fn settle(&self, defects: Defects) {
        let before =
            std::mem::replace(&mut *self.state.lock(), State { defects, blocked: Vec::new() });
        before.blocked.into_iter().for_each(Waker::wake);
    }

    /// Returns the dialer of a new process on a node's machine, or on a client's.
    pub fn dial(self: &Arc<Self>, node: Option<usize>) -> Arc<dyn Dial> {
        Arc::new(Dialer { network: Arc::clone(self), node, names: Names::default() })
    }

    /// Returns the function that makes each process of a node dial through this network.
    pub fn for_node(self: &Arc<Self>, node: usize) -> impl Fn(Env) -> Env + Clone + use<> {
        let network = Arc::clone(self);
        move |env| Env { dial: network.dial(Some(node)), ..env }
    }

    fn block<T>(&self, context: &Context<'_>) -> Poll<T> {
        let blocked = &mut self.state.lock().blocked;
        if !blocked.iter().any(|waker| waker.will_wake(context.waker())) {
            blocked.push(context.waker().clone());
        }
        Poll::Pending
    }
}

#[derive(Clone)]
struct Dialer {
    network: Arc<Network>,
    node: Option<usize>,
    names: Names,
}

impl Dialer {
    fn look_up(&self, addr: &str) -> io::Result<Vec<SocketAddr>> {
        let defects = self.network.defects();
        if defects.fails_lookups {
            return Err(io::Error::other("temporary failure in name resolution"));
        }

        let (host, port) = addr.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
        let port: u16 = port.parse().map_err(io::Error::other)?;
        let hosts = &self.network.hosts;
        let mut nodes: Vec<_> =
            (0..hosts.len()).filter(|node| host == ALL_NODES || hosts[*node] == host).collect();
        nodes.sort_by_key(|node| Some(*node) != self.node);

        let address =
            |subnet: u8, node: usize| SocketAddr::from(([10, 0, subnet, node as u8 + 1], port));
        let silent = nodes
            .iter()
            .filter(|node| has(defects.extra_address, **node))
            .map(|node| address(SILENT_SUBNET, *node));
        Ok(silent.chain(nodes.iter().map(|node| address(LIVE_SUBNET, *node))).collect())
    }

    async fn open(self, addr: SocketAddr) -> io::Result<Box<dyn Io>> {
        let IpAddr::V4(ip) = addr.ip() else {
            return Err(io::ErrorKind::NetworkUnreachable.into());
        };
        let [10, 0, LIVE_SUBNET, number] = ip.octets() else { return pending().await };
        let to = usize::from(number) - 1;
        let is_node_port = addr.port() == PORT;
        let defects = self.network.defects();
        if is_node_port && has(defects.closed | defects.closed_to_new, to) {
            return pending().await;
        }

        let io = SimulatedDial.dial(format!("{}:{}", self.network.hosts[to], addr.port())).await?;
        let ends = self.node.filter(|from| *from != to).map_or(0, |from| 1 << from | 1 << to);
        let port = if is_node_port { 1 << to } else { 0 };
        Ok(Box::new(Filtered {
            io,
            network: self.network,
            port,
            ends,
            is_write_stuck: false,
            unread: Vec::new(),
        }))
    }
}

impl Dial for Dialer {
    fn process_label(&self) -> String {
        "simulated".to_owned()
    }

    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        self.dial_from(addr, 0)
    }

    fn dial_from(&self, addr: String, first: usize) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let this = self.clone();
        if let Ok(ip) = addr.parse() {
            return this.open(ip).boxed();
        }
        let lookup = std::future::ready(self.look_up(&addr));
        let names = self.names.clone();
        async move { names.connect(addr, first, lookup, move |ip| this.clone().open(ip)).await }
            .boxed()
    }

    fn addresses_of_name(&self, addr: String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let lookup = std::future::ready(self.look_up(&addr));
        let names = self.names.clone();
        async move { names.addresses(addr, lookup).await }.boxed()
    }

    fn guard(&self, credentials: Credentials) -> Result<Arc<dyn Guard>, Error> {
        SimulatedDial.guard(credentials)
    }
}

/// The dialing end of a connection.
struct Filtered {
    io: Box<dyn Io>,
    network: Arc<Network>,
    /// The node to whose port it leads.
    port: Set,
    /// Both ends, if they are different nodes.
    ends: Set,
    /// Whether a large packet was dropped, behind which all later ones wait.
    is_write_stuck: bool,
    /// A large packet that has not arrived yet.
    unread: Vec<u8>,
}

impl AsyncRead for Filtered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let defects = self.network.defects();
        let drops_large = defects.wrong_mtu & self.ends != 0;
        if defects.closed & self.port != 0 || (drops_large && !self.unread.is_empty()) {
            return self.network.block(context);
        }
        if !self.unread.is_empty() {
            let length = self.unread.len().min(buf.remaining());
            buf.put_slice(self.unread.drain(..length).as_slice());
            return Poll::Ready(Ok(()));
        }

        let before = buf.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(context, buf))?;
        if drops_large && buf.filled().len() - before > PACKET_BYTES_MAX {
            self.unread = buf.filled()[before..].to_vec();
            buf.set_filled(before);
            return self.network.block(context);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Filtered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let defects = self.network.defects();
        self.is_write_stuck = defects.wrong_mtu & self.ends != 0
            && (self.is_write_stuck || buf.len() > PACKET_BYTES_MAX);
        if self.is_write_stuck || defects.closed & self.port != 0 {
            return self.network.block(context);
        }
        Pin::new(&mut self.io).poll_write(context, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

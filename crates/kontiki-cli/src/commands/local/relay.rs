//! The network between the nodes of a local cluster. Each node opens its connections to the others
//! through the supervisor, which can hold the data back or delay it. That needs no root and no
//! second loopback address, and the nodes keep their real addresses.
//!
//! ```text
//!   node 1 ── [1, 2] ──> relay ── connects ──> node 2
//!          <── OPEN or REFUSED ──
//! ```
//!
//! **Invariant:** a stream arrives complete and in order, or it breaks at both ends. A cut link is
//! silent, as on a real network: it even holds back the end of a connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kontiki_client::Dial;
use kontiki_client::dial::{Io, TcpDial};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The variable in which the supervisor gives a node its [`Route`]. Its prefix is not that of the
/// settings.
pub const ROUTE_VARIABLE: &str = "_KONTIKI_LOCAL_ROUTE";

const OPEN: u8 = 1;
const REFUSED: u8 = 0;
/// The size of one read.
const CHUNK_BYTES: usize = 64 * 1024;
/// The maximum number of chunks in flight in one direction of a connection.
const CHUNKS_MAX: usize = 256;
/// How long a new connection has to name its two nodes. It is long because the node may be paused
/// meanwhile.
const GREETING_TIMEOUT: Duration = Duration::from_secs(600);

/// The faults on all links of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Faults {
    /// Whether the links are cut.
    pub is_isolated: bool,
    /// The delay in each direction.
    pub delay_ms: u64,
}

/// The link between two nodes, which are given by their indexes.
#[derive(Clone)]
struct Link {
    faults: watch::Receiver<Vec<Faults>>,
    ends: [usize; 2],
}

impl Link {
    /// Waits until data that was sent at this time arrives. A change of the faults also affects
    /// data in flight.
    async fn arrival(&mut self, sent: Instant) {
        loop {
            let delay = self.delay();
            let arrived = async {
                match delay {
                    // A timer that is already due would still wait for the runtime's next tick.
                    Some(delay) if sent + delay <= Instant::now() => {}
                    Some(delay) => sleep_until(sent + delay).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = arrived => return,
                Ok(()) = self.faults.changed() => {}
            }
        }
    }

    /// Returns the current delay, or `None` if the link is cut.
    fn delay(&mut self) -> Option<Duration> {
        let faults = self.faults.borrow_and_update();
        let [one, other] = self.ends.map(|end| faults[end]);
        let is_cut = one.is_isolated || other.is_isolated;
        (!is_cut).then(|| Duration::from_millis(one.delay_ms.max(other.delay_ms)))
    }
}

/// Relays connections to the `nodes` for ever. `faults` has one entry for each of them.
pub async fn serve(
    listener: TcpListener,
    nodes: Vec<SocketAddr>,
    faults: watch::Receiver<Vec<Faults>>,
) {
    loop {
        match listener.accept().await {
            Ok((near, _)) => drop(tokio::spawn(relay(near, nodes.clone(), faults.clone()))),
            Err(_) => sleep(Duration::from_millis(10)).await,
        }
    }
}

async fn relay(
    mut near: TcpStream,
    nodes: Vec<SocketAddr>,
    faults: watch::Receiver<Vec<Faults>>,
) -> io::Result<()> {
    let mut greeting = [0; 2];
    timeout(GREETING_TIMEOUT, near.read_exact(&mut greeting)).await??;
    let ends = greeting.map(usize::from);
    if ends.iter().any(|end| *end >= nodes.len()) {
        return Ok(());
    }

    // The dialer sends nothing before the answer, so a read ends only if it has given up.
    let mut link = Link { faults, ends };
    let handshake = async {
        link.arrival(Instant::now()).await;
        link.arrival(Instant::now()).await;
    };
    tokio::select! {
        () = handshake => {}
        _ = near.read_u8() => return Ok(()),
    }

    let Ok(mut far) = TcpStream::connect(nodes[ends[1]]).await else {
        return near.write_u8(REFUSED).await;
    };
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    near.write_u8(OPEN).await?;

    let (from_near, to_near) = near.split();
    let (from_far, to_far) = far.split();
    tokio::try_join!(pump(link.clone(), from_near, to_far), pump(link, from_far, to_near)).map(drop)
}

/// Forwards one direction of a connection until it ends.
async fn pump(mut link: Link, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<()> {
    let (sender, mut in_flight) = mpsc::channel(CHUNKS_MAX);

    // The end of the stream travels like data, as an empty chunk or an error.
    let send = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let chunk = from.read(&mut buffer).await.map(|length| buffer[..length].to_vec());
            let is_last = !chunk.as_ref().is_ok_and(|chunk| !chunk.is_empty());
            if sender.send((Instant::now(), chunk)).await.is_err() || is_last {
                return Ok(());
            }
        }
    };
    let deliver = async move {
        while let Some((sent, chunk)) = in_flight.recv().await {
            link.arrival(sent).await;
            match chunk?.as_slice() {
                [] => to.shutdown().await?,
                bytes => to.write_all(bytes).await?,
            }
        }
        Ok(())
    };
    tokio::try_join!(send, deliver).map(drop)
}

/// How one node reaches the others.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Route {
    pub relay: SocketAddr,
    /// The gRPC addresses of all nodes.
    pub nodes: Vec<String>,
    /// This node's index in `nodes`.
    pub own: u8,
}

impl Route {
    /// Returns this process's route, if it is a node of a local cluster.
    pub fn from_environment() -> Option<Self> {
        serde_json::from_str(&std::env::var(ROUTE_VARIABLE).ok()?).ok()
    }
}

impl Dial for Route {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        self.dial_from(addr, 0)
    }

    fn dial_from(&self, addr: String, first: usize) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let peer =
            (0_u8..).zip(&self.nodes).find(|(index, node)| **node == addr && *index != self.own);
        let Some((peer, _)) = peer else { return TcpDial.dial_from(addr, first) };
        let greeting = [self.own, peer];
        let relay = TcpDial.dial(self.relay.to_string());

        Box::pin(async move {
            // A refusal tells a node that its peer has died, so the relay's own refusal must look
            // different.
            let mut io = relay.await.map_err(io::Error::other)?;
            io.write_all(&greeting).await?;
            match io.read_u8().await? {
                OPEN => Ok(io),
                _ => Err(io::ErrorKind::ConnectionRefused.into()),
            }
        })
    }
}

/// Returns how this process opens connections: by its route if it has one, and otherwise directly.
pub fn dial() -> Arc<dyn Dial> {
    match Route::from_environment() {
        Some(route) => Arc::new(route),
        None => Arc::new(TcpDial),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a connection from node 0 to node 1 with both its ends, and the switch for the
    /// faults.
    async fn connected() -> (Box<dyn Io>, TcpStream, watch::Sender<Vec<Faults>>, Route) {
        let relay = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let peer = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let nodes = vec![relay.local_addr().expect("bound"), peer.local_addr().expect("bound")];
        let route = Route {
            relay: nodes[0],
            nodes: nodes.iter().map(ToString::to_string).collect(),
            own: 0,
        };
        let faults = watch::Sender::new(vec![Faults::default(); 2]);
        tokio::spawn(serve(relay, nodes, faults.subscribe()));

        let near = route.dial(route.nodes[1].clone()).await.expect("relayed");
        let (far, _) = peer.accept().await.expect("accepted");
        (near, far, faults, route)
    }

    #[tokio::test]
    async fn a_cut_link_holds_back_data_and_the_end_of_the_stream_until_it_is_healed() {
        let (mut near, mut far, faults, _) = connected().await;
        faults.send_modify(|faults| faults[1].is_isolated = true);
        near.write_all(b"held").await.expect("written");
        drop(near);

        assert!(
            timeout(Duration::from_millis(200), far.read_u8()).await.is_err(),
            "something has crossed a cut link"
        );
        faults.send_modify(|faults| faults[1].is_isolated = false);
        let mut arrived = String::new();
        far.read_to_string(&mut arrived).await.expect("read");
        assert_eq!(arrived, "held");
    }

    #[tokio::test]
    async fn a_slow_node_delays_both_directions_and_a_stopped_one_refuses() {
        let (mut near, mut far, faults, route) = connected().await;
        faults.send_modify(|faults| faults[0].delay_ms = 100);

        let began = Instant::now();
        near.write_u8(7).await.expect("written");
        let byte = far.read_u8().await.expect("read");
        far.write_u8(byte).await.expect("written");
        assert_eq!(near.read_u8().await.expect("read"), 7);
        assert!(began.elapsed() >= Duration::from_millis(200));

        let refusal =
            route.dial(route.nodes[1].clone()).await.err().expect("the peer no longer listens");
        assert_eq!(refusal.kind(), io::ErrorKind::ConnectionRefused);
    }
}

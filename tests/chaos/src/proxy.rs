//! The network of a run without Linux network namespaces. Every connection to a node passes through
//! that node's proxy. The source address identifies the dialing machine, because the preloaded
//! library binds each socket of a server to the server's own address.
//!
//! ```text
//!   node 1 ── from 127.77.1.2 ──> 127.77.1.3:p ── proxy ── 127.0.0.1:p   node 2
//!   client ── from 127.77.0.2 ──>      (the address that it knows for node 2)
//! ```
//!
//! Each direction of a connection is a `pump` that looks up in `Links` when a chunk may arrive. A
//! cut link holds everything back, even the close of a connection, so the peers see silence rather
//! than a reset.
//!
//! **Invariant:** a stream arrives complete and in order, or it breaks at both ends. Faults only
//! delay data.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, sleep_until};

use crate::links::Links;
use crate::links::link::{QUEUE_MAX, SEGMENT_BYTES};

/// The size of one read. It is only a few packets, so that a rate limit is noticeable.
const PIECE_BYTES: usize = 8 * SEGMENT_BYTES;
/// The maximum number of chunks in flight in one direction of a connection.
const PIECES_MAX: usize = 256;
/// The size of the socket's receive buffer. It is small, because otherwise a slow link would seem
/// fast for a while.
const UNREAD_BYTES_MAX: u32 = 64 * 1024;
/// The maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 256;
/// The pause after a failed accept.
const AFTER_ERROR: Duration = Duration::from_millis(10);

/// A running proxy. Dropping it closes all its connections.
#[derive(Debug)]
pub struct Proxy(JoinHandle<()>);

impl Proxy {
    /// Listens on `address`, and forwards to the same port on 127.0.0.1. Must be called inside a
    /// runtime.
    ///
    /// # Errors
    /// If it cannot listen.
    pub fn open(links: &Links, address: Ipv4Addr, port: u16) -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.set_recv_buffer_size(UNREAD_BYTES_MAX)?;
        socket.bind((address, port).into())?;
        let listener = socket.listen(BACKLOG)?;
        Ok(Self(tokio::spawn(accept(
            listener,
            links.clone(),
            address,
            (Ipv4Addr::LOCALHOST, port).into(),
        ))))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn accept(listener: TcpListener, links: Links, address: Ipv4Addr, behind: SocketAddr) {
    let mut carried = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((near, who)) => {
                    if let IpAddr::V4(who) = who.ip() {
                        carried.spawn(carry(links.clone(), (who, address), near, behind));
                    }
                }
                Err(_) => sleep(AFTER_ERROR).await,
            },
            Some(_) = carried.join_next() => {}
        }
    }
}

/// Forwards one connection from `ends.0` to the node behind `ends.1`, until it closes.
async fn carry(links: Links, ends: (Ipv4Addr, Ipv4Addr), mut near: TcpStream, behind: SocketAddr) {
    let (from, to) = ends;

    // The TCP handshake needs both directions. The dialer is already connected to the proxy, but
    // receives nothing while either direction is cut.
    while links.is_cut(from, to) || links.is_cut(to, from) {
        links.opens(from, to).await;
        links.opens(to, from).await;
    }

    links.port_opens(from, to, behind.port()).await;
    sleep(links.greeting(from, to)).await;
    let Ok(mut far) = connect(behind).await else {
        let _ = near.set_zero_linger();
        return;
    };
    let _ = (near.set_nodelay(true), far.set_nodelay(true));

    let broken = {
        let (near_read, near_write) = near.split();
        let (far_read, far_write) = far.split();
        let there = pump(&links, (from, to), Some(behind.port()), near_read, far_write);
        let back = pump(&links, (to, from), None, far_read, near_write);
        tokio::try_join!(there, back).err()
    };
    if let Some(Broken { end, other }) = broken {
        links.opens(end, other).await;
        let _ = (near.set_zero_linger(), far.set_zero_linger());
    }
}

async fn connect(behind: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(UNREAD_BYTES_MAX)?;
    socket.connect(behind).await
}

/// A connection that failed at `end`. The failure must be passed on to `other`.
struct Broken {
    end: Ipv4Addr,
    other: Ipv4Addr,
}

/// Forwards one direction until the stream ends. `port` is the one that was dialed, if the
/// direction leads to it.
async fn pump(
    links: &Links,
    (from, to): (Ipv4Addr, Ipv4Addr),
    port: Option<u16>,
    mut read: ReadHalf<'_>,
    mut write: WriteHalf<'_>,
) -> Result<(), Broken> {
    let (under_way, mut arriving) = mpsc::channel::<(Instant, Vec<u8>)>(PIECES_MAX);
    let leave = async move {
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            let length =
                read.read(&mut piece).await.map_err(|_| Broken { end: from, other: to })?;
            links.opens(from, to).await;
            if let Some(port) = port {
                links.port_opens(from, to, port).await;
            }
            let passage = links.carry(from, to, Instant::now(), length);
            // If the send fails, the half of this pump that writes to the socket has failed, and
            // that half returns the error.
            if under_way.send((passage.arrives, piece[..length].to_vec())).await.is_err()
                || length == 0
            {
                return Ok(());
            }
            // Apply backpressure when a slow link's queue is full.
            if let Some(full_until) =
                passage.leaves.checked_sub(QUEUE_MAX).filter(|until| *until > Instant::now())
            {
                sleep_until(full_until.into()).await;
            }
        }
    };

    let arrive = async move {
        while let Some((at, piece)) = arriving.recv().await {
            if at > Instant::now() {
                sleep_until(at.into()).await;
            }
            // An empty chunk marks the end of the stream.
            let done = if piece.is_empty() {
                write.shutdown().await
            } else {
                write.write_all(&piece).await
            };
            done.map_err(|_| Broken { end: to, other: from })?;
        }
        Ok(())
    };
    tokio::try_join!(leave, arrive).map(|_| ())
}

#[cfg(test)]
mod tests;

//! Incoming connections, for gRPC and HTTP alike. All of them break when the node stops: a peer's stream never ends by
//! itself, and a stopped node must release its files at once.
//!
//! Each address has a share of the file descriptors of the process. Connections beyond it wait in the kernel's queue
//! until another one ends: the raft log and the engine always find descriptors for their files, and probes are answered
//! however many clients are connected.
//!
//! On a node with TLS, each handshake is a task of its own, and strangers cannot keep others out: a connection that has
//! not made a permitted call yields its place, the oldest first.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _, future};
use kontiki_types::access::Proof;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected as _;

use super::connection::Connection;
use super::handshake::Acceptor;
use crate::base::env::{Accepted, Listener};
use crate::state::origin::{Link, Origin};

/// After a failed accept (too many open files, mostly): trying at once would only burn a core.
const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(100);
/// Connections are refused or held back for as long as the reason lasts: one line in the log tells of many.
const TELL_EVERY: Duration = Duration::from_secs(60);
/// A connection must make a permitted call before this many newer ones have come. That bounds the memory of handshakes.
const NEWCOMERS_MAX: usize = 4096;
/// When all places are taken, a connection has this long to make a permitted call.
const NEWCOMER_TIME: Duration = Duration::from_millis(250);
/// A connection whose certificate was refused stays for this long, so that the refusal reaches the caller.
const REFUSED_TIME: Duration = Duration::from_secs(2);
/// Of the descriptors, gRPC has one in so many...
pub(crate) const GRPC_SHARE: u64 = 2;
/// ...and HTTP one in so many. Tables of the engine have a quarter. The port of etcd takes half of gRPC's.
pub(crate) const HTTP_SHARE: u64 = 16;

/// Closes every connection at once while this node cannot answer. The caller learns that there is nothing to wait for:
/// it may be in the same state, and the two would wait for each other.
pub(crate) async fn turn_away(listener: &mut dyn Listener) -> Infallible {
    loop {
        if listener.accept().await.is_err() {
            sleep(ACCEPT_AGAIN_AFTER).await;
        }
    }
}

/// The connections made to one address.
pub(crate) struct Incoming(BoxStream<'static, Connection>);

impl Incoming {
    /// Takes connections from `listener`, so many at once; all of them break when `cut` is set.
    pub(crate) fn new(
        listener: Box<dyn Listener>,
        acceptor: Option<Acceptor>,
        connections_max: u64,
        cut: CancellationToken,
    ) -> Self {
        let places_max = usize::try_from(connections_max).unwrap_or(usize::MAX).clamp(1, Semaphore::MAX_PERMITS);
        let places = Arc::new(Semaphore::new(places_max));
        let port = Port { listener, cut: cut.clone(), places, places_max, told: None, newcomers: VecDeque::new() };
        let connections = match acceptor.map(Arc::new) {
            None => stream::unfold(port, |mut port| async { Some((port.next_plain().await, port)) }).boxed(),
            Some(acceptor) => {
                let handshakes = stream::unfold((port, acceptor), |(mut port, acceptor)| async {
                    let handshake = port.next_guarded(acceptor.clone()).await;
                    Some((tokio::spawn(handshake), (port, acceptor)))
                });
                handshakes.buffer_unordered(2 * NEWCOMERS_MAX).filter_map(|done| future::ready(done.ok().flatten())).boxed()
            }
        };
        Self(connections.take_until(cut.cancelled_owned()).boxed())
    }

    /// The connections as a stream, for tonic. Ends when they are cut.
    pub(crate) fn into_stream(self) -> impl Stream<Item = io::Result<Connection>> + Send {
        self.0.map(Ok)
    }
}

/// One of the newest connections.
struct Newcomer {
    since: Instant,
    cut: CancellationToken,
    /// Gone when the connection has ended; empty during the handshake.
    link: Weak<OnceLock<Arc<Link>>>,
}

impl Newcomer {
    /// Cuts the connection unless it has made a permitted call. Returns whether that frees a place.
    fn evict(self) -> bool {
        let is_stranger = self.link.upgrade().is_some_and(|link| link.get().is_none_or(|link| link.admitted.get().is_none()));
        if is_stranger {
            self.cut.cancel();
        }
        is_stranger
    }
}

/// A listener, and the places of its connections.
struct Port {
    listener: Box<dyn Listener>,
    cut: CancellationToken,
    /// One for each connection that may be open.
    places: Arc<Semaphore>,
    places_max: usize,
    told: Option<Instant>,
    newcomers: VecDeque<Newcomer>,
}

impl Port {
    async fn next_plain(&mut self) -> Connection {
        let (Accepted { io, peer }, place) = self.accept().await;
        Connection::new(io, Link::new(&peer.addr, Proof::PLAIN), self.cut.child_token().cancelled_owned(), place)
    }

    /// Waits for a connection, and returns its handshake.
    async fn next_guarded(&mut self, acceptor: Arc<Acceptor>) -> impl Future<Output = Option<Connection>> + use<> {
        let (accepted, place) = self.accept().await;
        let (cut, slot) = (self.cut.child_token(), Arc::new(OnceLock::new()));
        self.newcomers.push_back(Newcomer { since: Instant::now(), cut: cut.clone(), link: Arc::downgrade(&slot) });
        if self.newcomers.len() > NEWCOMERS_MAX {
            self.newcomers.pop_front().map(Newcomer::evict);
        }
        async move {
            let (io, link, lasts) = cut.run_until_cancelled(acceptor.accept(accepted)).await??;
            let own = slot.get_or_init(|| link.clone()).clone();
            let ended = async move {
                let refused = async {
                    own.refused.notified().await;
                    sleep(REFUSED_TIME).await;
                };
                let _ = timeout(lasts, cut.run_until_cancelled(refused)).await;
                drop(slot);
            };
            Some(Connection::new(io, link, ended, place))
        }
    }

    async fn accept(&mut self) -> (Accepted, Option<OwnedSemaphorePermit>) {
        let place = self.place().await;
        loop {
            match self.listener.accept().await {
                Ok(accepted) => return (accepted, place),
                Err(error) => {
                    if self.tells() {
                        tracing::warn!(%error, "a connection could not be accepted; retrying every {} ms", ACCEPT_AGAIN_AFTER.as_millis());
                    }
                    sleep(ACCEPT_AGAIN_AFTER).await;
                }
            }
        }
    }

    /// Waits until one more connection may be open. `None` if the semaphore was closed, which never happens.
    async fn place(&mut self) -> Option<OwnedSemaphorePermit> {
        if let Ok(place) = self.places.clone().try_acquire_owned() {
            return Some(place);
        }
        if self.tells() {
            tracing::warn!(
                open = self.places_max,
                "new connections wait until others end: these are all that the limit of open files of this process allows; raise it (ulimit -n, \
                 LimitNOFILE), or close connections that are not used"
            );
        }
        loop {
            while self.newcomers.front().is_some_and(|oldest| oldest.since.elapsed() >= NEWCOMER_TIME) {
                if self.newcomers.pop_front().is_some_and(Newcomer::evict) {
                    break;
                }
            }
            if let Ok(place) = timeout(NEWCOMER_TIME / 4, self.places.clone().acquire_owned()).await {
                return place.ok();
            }
        }
    }

    /// Whether the log is to tell of a connection that is not taken.
    fn tells(&mut self) -> bool {
        let tells = self.told.is_none_or(|told| told.elapsed() >= TELL_EVERY);
        if tells {
            self.told = Some(Instant::now());
        }
        tells
    }
}

impl axum::serve::Listener for Incoming {
    type Io = Connection;
    type Addr = ();

    async fn accept(&mut self) -> (Connection, ()) {
        match self.0.next().await {
            Some(connection) => (connection, ()),
            None => future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

impl axum::extract::connect_info::Connected<axum::serve::IncomingStream<'_, Incoming>> for Origin {
    fn connect_info(stream: axum::serve::IncomingStream<'_, Incoming>) -> Self {
        stream.io().connect_info()
    }
}

//! Accepts incoming connections, for both gRPC and HTTP. All of them are closed when the node
//! stops, because a peer's stream never ends by itself and a stopped node must release its files
//! immediately.
//!
//! Each port has a share of the process's file descriptors. Connections beyond that share wait in
//! the kernel's queue until another one ends. So the Raft log and the engine always find
//! descriptors for their files, and probes are served however many clients are connected.
//!
//! On a node with TLS, each handshake runs in its own task, and unauthenticated peers cannot lock
//! others out. Connections that have not made an authorized call are evicted to make room, oldest
//! first.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, future};
use kontiki_types::access::Proof;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected as _;

use super::connection::Connection;
use super::handshake::Acceptor;
use crate::base::env::{Accepted, Listener};
use crate::state::origin::{Link, Origin};
use crate::state::port_limit::PortLimit;

/// The pause after a failed accept, which usually means too many open files. An immediate retry
/// would only burn a core.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The minimum interval between warnings about refused or delayed connections, which recur for as
/// long as the cause lasts.
const WARN_EVERY: Duration = Duration::from_secs(60);
/// A connection is evicted unless it makes an authorized call before this many newer connections
/// arrive. That bounds the memory used by handshakes.
const NEWCOMERS_MAX: usize = 4096;
/// When all connection slots are taken, a connection is evicted unless it makes an authorized call
/// within this time.
const NEWCOMER_TIME: Duration = Duration::from_millis(250);
/// A connection whose certificate was refused stays open for this long, so that the refusal reaches
/// the caller.
const REFUSED_TIME: Duration = Duration::from_secs(2);
/// The gRPC port may use the file descriptor limit divided by this. If etcd is served, its port
/// takes half of that share.
pub(crate) const GRPC_SHARE: u64 = 2;
/// The HTTP port may use the file descriptor limit divided by this. The storage engine's table
/// files get a quarter of the limit.
pub(crate) const HTTP_SHARE: u64 = 16;

/// Closes every incoming connection immediately while this node cannot serve, so that the caller
/// does not wait for it. The caller may be another node in the same state, and the two would
/// otherwise wait for each other.
pub(crate) async fn turn_away(listener: &mut dyn Listener) -> Infallible {
    loop {
        if listener.accept().await.is_err() {
            sleep(ACCEPT_BACKOFF).await;
        }
    }
}

/// The connections made to one address.
pub(crate) struct Incoming {
    /// Ends when `abort` is cancelled.
    pub connections: BoxStream<'static, Connection>,
    pub(crate) limit: Arc<PortLimit>,
}

impl Incoming {
    /// Accepts connections from `listener`, with at most `connections_max` open at a time. All of
    /// them close when `abort` is cancelled.
    pub(crate) fn new(
        listener: Box<dyn Listener>,
        acceptor: Option<Acceptor>,
        connections_max: u64,
        abort: CancellationToken,
    ) -> Self {
        let places_max =
            usize::try_from(connections_max).unwrap_or(usize::MAX).clamp(1, Semaphore::MAX_PERMITS);
        let places = Arc::new(Semaphore::new(places_max));
        let limit = Arc::new(PortLimit::new(listener.local_addr().unwrap_or_default(), places_max));
        let port = Port {
            listener,
            abort: abort.clone(),
            places,
            limit: limit.clone(),
            warned_at: None,
            newcomers: VecDeque::new(),
        };
        let connections = match acceptor.map(Arc::new) {
            None => {
                stream::unfold(port, |mut port| async { Some((port.next_plain().await, port)) })
                    .boxed()
            }
            Some(acceptor) => {
                let handshakes = stream::unfold((port, acceptor), |(mut port, acceptor)| async {
                    let handshake = port.next_guarded(acceptor.clone()).await;
                    Some((tokio::spawn(handshake), (port, acceptor)))
                });
                handshakes
                    .buffer_unordered(2 * NEWCOMERS_MAX)
                    .filter_map(|done| future::ready(done.ok().flatten()))
                    .boxed()
            }
        };
        Self { connections: connections.take_until(abort.cancelled_owned()).boxed(), limit }
    }
}

/// A recent connection, which may be evicted.
struct Newcomer {
    since: Instant,
    abort: CancellationToken,
    /// The connection's link. The cell is empty during the handshake, and is dropped when the
    /// connection ends.
    link: Weak<OnceLock<Arc<Link>>>,
}

impl Newcomer {
    /// Closes the connection unless it has made an authorized call. Returns whether that frees a
    /// slot.
    fn evict(self) -> bool {
        let is_stranger = self
            .link
            .upgrade()
            .is_some_and(|link| link.get().is_none_or(|link| link.admitted.get().is_none()));
        if is_stranger {
            self.abort.cancel();
        }
        is_stranger
    }
}

/// A listener and the slots for its connections.
struct Port {
    listener: Box<dyn Listener>,
    abort: CancellationToken,
    /// One permit for each connection that may be open.
    places: Arc<Semaphore>,
    limit: Arc<PortLimit>,
    warned_at: Option<Instant>,
    newcomers: VecDeque<Newcomer>,
}

impl Port {
    async fn next_plain(&mut self) -> Connection {
        let (Accepted { io, peer }, place) = self.accept().await;
        Connection::new(
            io,
            Link::new(&peer, Proof::PLAIN),
            self.abort.child_token().cancelled_owned(),
            place,
        )
    }

    /// Accepts a connection, and returns the future that performs its TLS handshake.
    async fn next_guarded(
        &mut self,
        acceptor: Arc<Acceptor>,
    ) -> impl Future<Output = Option<Connection>> + use<> {
        let (accepted, place) = self.accept().await;
        let abort = self.abort.child_token();
        let slot = Arc::new(OnceLock::new());
        self.newcomers.push_back(Newcomer {
            since: Instant::now(),
            abort: abort.clone(),
            link: Arc::downgrade(&slot),
        });
        if self.newcomers.len() > NEWCOMERS_MAX {
            self.newcomers.pop_front().map(Newcomer::evict);
        }
        async move {
            let (io, link, lasts) = abort.run_until_cancelled(acceptor.accept(accepted)).await??;
            let own = slot.get_or_init(|| link.clone()).clone();
            let ended = async move {
                let refused = async {
                    own.refused.notified().await;
                    sleep(REFUSED_TIME).await;
                };
                let _ = timeout(lasts, abort.run_until_cancelled(refused)).await;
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
                    if self.should_warn() {
                        tracing::warn!(
                            %error,
                            "a connection could not be accepted; retrying every {} ms",
                            ACCEPT_BACKOFF.as_millis()
                        );
                    }
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Waits until one more connection may be open. `None` if the semaphore was closed, which never
    /// happens.
    async fn place(&mut self) -> Option<OwnedSemaphorePermit> {
        if let Ok(place) = self.places.clone().try_acquire_owned() {
            return Some(place);
        }
        if self.should_warn() {
            tracing::warn!(
                open = self.limit.connections_max,
                "new connections wait until others close: this process has reached its limit of \
                 open files; raise it (ulimit -n, LimitNOFILE), or close connections that are not \
                 used"
            );
        }

        self.limit.set_reached(true);
        loop {
            while self
                .newcomers
                .front()
                .is_some_and(|oldest| oldest.since.elapsed() >= NEWCOMER_TIME)
            {
                if self.newcomers.pop_front().is_some_and(Newcomer::evict) {
                    break;
                }
            }
            if let Ok(place) = timeout(NEWCOMER_TIME / 4, self.places.clone().acquire_owned()).await
            {
                self.limit.set_reached(false);
                return place.ok();
            }
        }
    }

    /// Returns whether a warning about an unaccepted connection should be logged now.
    fn should_warn(&mut self) -> bool {
        let should_warn = self.warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARN_EVERY);
        if should_warn {
            self.warned_at = Some(Instant::now());
        }
        should_warn
    }
}

impl axum::serve::Listener for Incoming {
    type Io = Connection;
    type Addr = ();

    async fn accept(&mut self) -> (Connection, ()) {
        match self.connections.next().await {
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

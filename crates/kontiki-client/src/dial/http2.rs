//! The HTTP/2 settings of every connection, at both ends.
//!
//! A stream carries at most one flow-control window per round trip, so 4 MiB allow up to 50 MB/s at
//! 80 ms. A connection's window bounds the unread data in memory. It holds the windows of several
//! streams, so that a stalled one does not block the others.
//!
//! **Invariant:** hyper's limit stays on, which closes a connection after 1,024 malformed requests
//! (RUSTSEC-2024-0003). Late data of a cancelled call counts as malformed once h2 has forgotten the
//! call. Before 0.4.21 it remembered only 50 such calls, which is why this crate's manifest names
//! h2.

use hyper::client::conn::http2::Builder as ClientBuilder;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto::Builder as ServerBuilder;
use tonic::transport::Endpoint;

use super::monitor::KeepAlive;

const MIB: u32 = 1024 * 1024;
/// The least window that a memory budget leaves to a connection.
const CONNECTION_WINDOW_BYTES_MIN: u32 = 8 * MIB;

/// The settings of one kind of connection. hyper sends pings but never times them out, so the
/// connection must be `Monitored`.
#[derive(Clone, Copy, Debug)]
pub struct Http2 {
    /// The bytes that the peer may send ahead on one stream.
    pub stream_window_bytes: u32,
    /// The bytes that the peer may send ahead on all streams together.
    pub connection_window_bytes: u32,
    /// The most concurrent calls that a server accepts.
    streams_max: u32,
    /// Whether a client pings while it has no call.
    pings_while_idle: bool,
}

impl Http2 {
    /// A node's gRPC port, and its connections to its peers. A stream's window holds several of the
    /// largest appends.
    pub const NODE: Self = Self {
        stream_window_bytes: 8 * MIB,
        connection_window_bytes: 64 * MIB,
        streams_max: 16 * 1024,
        pings_while_idle: true,
    };
    /// The calls that a node forwards. Their windows are small, because many callers may stop
    /// reading.
    pub const RELAY: Self = Self { stream_window_bytes: MIB / 4, ..Self::NODE };
    /// A client of a node, or of an instance in the service registry.
    pub const CLIENT: Self =
        Self { stream_window_bytes: 4 * MIB, connection_window_bytes: 16 * MIB, ..Self::NODE };
    /// The etcd port. Each write has its own stream, and a client may open another for each of its
    /// watchers.
    pub const ETCD_PORT: Self =
        Self { stream_window_bytes: 2 * MIB, streams_max: 64 * 1024, ..Self::CLIENT };
    /// The import, which reads large pages. etcd disconnects a client that pings without a call.
    pub const ETCD_IMPORT: Self =
        Self { stream_window_bytes: 16 * MIB, pings_while_idle: false, ..Self::NODE };

    /// Shrinks both windows in proportion, to fit a connection's share of the memory budget.
    #[must_use]
    pub fn within(self, share_bytes: usize) -> Self {
        let share_bytes =
            u32::try_from(share_bytes).unwrap_or(u32::MAX).max(CONNECTION_WINDOW_BYTES_MIN);
        let connection_window_bytes = share_bytes.min(self.connection_window_bytes);
        let streams = self.connection_window_bytes / self.stream_window_bytes;
        Self {
            stream_window_bytes: connection_window_bytes / streams,
            connection_window_bytes,
            ..self
        }
    }

    /// Configures a server.
    pub fn server(self, keep_alive: KeepAlive) -> ServerBuilder<TokioExecutor> {
        let mut builder = ServerBuilder::new(TokioExecutor::new());
        builder
            .http2()
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .keep_alive_interval(keep_alive.interval)
            .keep_alive_timeout(KeepAlive::LIBRARY_TIMEOUT)
            .initial_stream_window_size(self.stream_window_bytes)
            .initial_connection_window_size(self.connection_window_bytes)
            .max_concurrent_streams(self.streams_max)
            // A server that was paused may find all waiting calls cancelled, which is not an
            // attack.
            .max_pending_accept_reset_streams(self.streams_max as usize);
        builder
    }

    /// Configures a channel of tonic.
    pub fn channel(self, endpoint: Endpoint, keep_alive: KeepAlive) -> Endpoint {
        endpoint
            .http2_keep_alive_interval(keep_alive.interval)
            .keep_alive_timeout(KeepAlive::LIBRARY_TIMEOUT)
            .keep_alive_while_idle(self.pings_while_idle)
            .initial_stream_window_size(self.stream_window_bytes)
            .initial_connection_window_size(self.connection_window_bytes)
    }

    /// Configures a single client connection.
    pub fn connection(self, keep_alive: KeepAlive) -> ClientBuilder<TokioExecutor> {
        let mut builder = ClientBuilder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(keep_alive.interval)
            .keep_alive_timeout(KeepAlive::LIBRARY_TIMEOUT)
            .keep_alive_while_idle(self.pings_while_idle)
            .initial_stream_window_size(self.stream_window_bytes)
            .initial_connection_window_size(self.connection_window_bytes);
        builder
    }
}

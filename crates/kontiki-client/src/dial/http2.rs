//! The HTTP/2 settings of every connection, at both ends.
//!
//! A stream carries at most one flow-control window per round trip, so 4 MiB allow up to 50 MB/s at
//! 80 ms. A connection's window bounds the unread data in memory. It holds the windows of many
//! streams, so that a stalled one does not block the others.
//!
//! **Invariant:** a connection's window is at least 33 times a stream's. h2 charges each unread
//! frame the bytes by which it is shorter than 256, and closes the connection when the charges
//! exceed half of its window. gRPC for Go sends each message in its own frame, and flow control
//! must stop a burst of 15-byte messages before then. hyper has no other way to set that limit.
//!
//! **Invariant:** hyper's limit stays on, which closes a connection after 1,024 malformed requests
//! (RUSTSEC-2024-0003). Late data of a cancelled call counts as malformed once h2 has forgotten the
//! call. Before 0.4.21 it remembered only 50 such calls, so this crate requires that version.

use std::error::Error;

use hyper::client::conn::http2::Builder as ClientBuilder;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto::Builder as ServerBuilder;
use tonic::transport::Endpoint;

use super::monitor::KeepAlive;

const MIB: u32 = 1024 * 1024;
/// The least number of streams whose windows fit into their connection's.
const STREAM_WINDOWS_MIN: u32 = 33;
/// The least window that a memory budget leaves to a stream.
const STREAM_WINDOW_BYTES_MIN: u32 = MIB / 2;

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
        stream_window_bytes: 4 * MIB,
        connection_window_bytes: STREAM_WINDOWS_MIN * 4 * MIB,
        streams_max: 16 * 1024,
        pings_while_idle: true,
    };
    /// The calls that a node forwards. Their windows are small, because many callers may stop
    /// reading.
    pub const RELAY: Self =
        Self { stream_window_bytes: MIB / 4, connection_window_bytes: 64 * MIB, ..Self::NODE };
    /// A client of a node, or of an instance in the service registry.
    pub const CLIENT: Self = Self::NODE;
    /// The etcd port. Each write has its own stream, and a client may open another for each of its
    /// watchers. A lease renewal can be shorter than 15 bytes, so the windows are far enough apart
    /// for a burst of empty messages.
    pub const ETCD_PORT: Self = Self {
        stream_window_bytes: MIB / 4,
        connection_window_bytes: 32 * MIB,
        streams_max: 64 * 1024,
        ..Self::NODE
    };
    /// The import, which reads large pages. etcd disconnects a client that pings without a call.
    pub const ETCD_IMPORT: Self = Self {
        stream_window_bytes: 16 * MIB,
        connection_window_bytes: STREAM_WINDOWS_MIN * 16 * MIB,
        pings_while_idle: false,
        ..Self::NODE
    };

    /// Shrinks both windows in proportion, to fit a connection's share of the memory budget.
    #[must_use]
    pub fn within(self, share_bytes: usize) -> Self {
        let streams = self.connection_window_bytes / self.stream_window_bytes;
        let stream_window_bytes = (u32::try_from(share_bytes).unwrap_or(u32::MAX) / streams)
            .max(STREAM_WINDOW_BYTES_MIN)
            .min(self.stream_window_bytes);
        Self { stream_window_bytes, connection_window_bytes: streams * stream_window_bytes, ..self }
    }

    /// Logs why a connection to `port` has failed. Most such failures are a client's affair, but an
    /// operator needs to know if the node has closed a connection at one of h2's limits.
    pub fn log_failure(port: &str, error: &(dyn Error + 'static)) {
        // hyper's own message is only "http2 error".
        let causes = std::iter::successors(Some(error), |&error| error.source());
        let cause = causes.last().unwrap_or(error);
        let is_at_limit = cause.downcast_ref::<h2::Error>().is_some_and(|cause| {
            cause.is_library() && cause.reason() == Some(h2::Reason::ENHANCE_YOUR_CALM)
        });
        if is_at_limit {
            tracing::warn!(
                port,
                %cause,
                "closed a connection that sent too many small frames, or too many malformed or \
                 cancelled requests; the client was told which"
            );
        } else {
            tracing::debug!(port, %cause, "a connection failed");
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_connection_holds_the_windows_of_enough_streams() {
        let all = [Http2::NODE, Http2::RELAY, Http2::CLIENT, Http2::ETCD_PORT, Http2::ETCD_IMPORT];
        let shrunk = [0, 20_000_000, 64 << 20, usize::MAX].map(|share| Http2::NODE.within(share));
        for http2 in all.into_iter().chain(shrunk) {
            let streams = http2.connection_window_bytes / http2.stream_window_bytes;
            assert!(streams >= STREAM_WINDOWS_MIN, "{http2:?}");
        }
    }
}

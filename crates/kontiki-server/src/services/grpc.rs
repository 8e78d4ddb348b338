//! The gRPC server of a node. It serves Kontiki's services, the standard health service and reflection on one port, and limits
//! all resources that callers can use.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::{Client, KeepAlive};
use kontiki_proto::FILE_DESCRIPTOR_SET;
use kontiki_proto::v1::access_server::AccessServer;
use kontiki_proto::v1::cluster_server::ClusterServer;
use kontiki_proto::v1::diagnostics_server::DiagnosticsServer;
use kontiki_proto::v1::kv_server::KvServer;
use kontiki_proto::v1::leases_server::LeasesServer;
use kontiki_proto::v1::namespaces_server::NamespacesServer;
use kontiki_proto::v1::partitioning_server::PartitioningServer;
use kontiki_proto::v1::peer_server::PeerServer;
use kontiki_proto::v1::pinned_server::PinnedServer;
use kontiki_proto::v1::watch_server::WatchServer;
use kontiki_types::limits::{
    ANSWER_BYTES_MAX, CLIENT_SILENCE_MS_MAX, LOG_RECORD_BYTES_MAX, MESSAGE_BYTES_MAX, PEER_MESSAGE_BYTES_MAX,
};
use kontiki_types::{Error, ErrorKind};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::local::Local;
use crate::services::{
    AccessService, ClusterService, DiagnosticsService, Gate, KvService, LeasesService, Metered, NamespacesService,
    PartitioningService, PeerService, Relay, WatchService, only_this_cluster, only_this_founded_cluster,
};
use crate::state::metrics::Metrics;
use crate::state::this_node::ThisNode;
use crate::transport::incoming::Incoming;
use crate::transport::{CONNECTION_WINDOW_BYTES, KEEP_ALIVE, Peers, STREAM_WINDOW_BYTES};

/// The maximum number of concurrent calls on one connection. A peer has one append stream for each group that it leads, and
/// an embedded client makes many small calls.
const STREAMS_PER_CONNECTION_MAX: u32 = 16 * 1024;
/// The maximum number of calls that a client may cancel before the server has accepted them. After a pause there may be many such
/// calls, which is not an attack.
const RESET_STREAMS_MAX: usize = 16 * 1024;
/// The maximum size of a health or reflection request, which holds just one name. Unauthenticated callers may send them,
/// and each is buffered whole.
const PUBLIC_REQUEST_BYTES_MAX: usize = 4096;
/// The minimum HTTP/2 flow control window of a connection, which gives each stream 1 MiB. Nodes with the smallest memory budgets
/// use it.
const WINDOW_BYTES_MIN: u32 = 8 * 1024 * 1024;
/// The services that report their health by name; the empty name is the node as a whole.
const NAMED: [&str; 3] = ["", "kontiki.v1.Kv", "kontiki.v1.Cluster"];

/// The services, ready to be served.
pub(crate) struct Services {
    gate: Gate,
    health: HealthReporter,
    /// The flow control window of each connection.
    window_bytes: u32,
}

impl Services {
    /// All services of a node.
    pub(crate) fn new(this: ThisNode, client: Client, metrics: Metrics, peers: Arc<Peers>) -> Result<Self, Error> {
        let (health, health_service) = tonic_health::server::health_reporter();
        let reflection = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let refused = |error| Error::with_source(ErrorKind::Internal, format!("the reflection service: {error}"), error);
        let reflection_v1 = reflection().build_v1().map_err(refused)?;
        // Tools from before 2023 know the reflection protocol only as `v1alpha`.
        let reflection_v1alpha = reflection().build_v1alpha().map_err(refused)?;
        let also_while_founding = only_this_cluster(this.clone());
        let only_this_cluster = only_this_founded_cluster(this.clone());
        let local = Local::new(this.clone());
        let kv = KvServer::new(KvService::new(local.clone(), client.clone()))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(ANSWER_BYTES_MAX);
        let pinned =
            PinnedServer::new(KvService::new(local.clone(), client.clone())).max_decoding_message_size(LOG_RECORD_BYTES_MAX);
        let pinned = Relay::new(Metered::new(pinned, this.buffers()), this.clone(), peers.clone());
        let access = AccessServer::new(AccessService::new(local.clone(), client.clone()));
        let access = Relay::new(Metered::new(access, this.buffers()), this.clone(), peers.clone());
        let partitioning = PartitioningServer::new(PartitioningService::new(local.clone(), client.clone()));
        let partitioning = Relay::new(Metered::new(partitioning, this.buffers()), this.clone(), peers.clone());
        let watch =
            WatchServer::new(WatchService::new(local.clone(), client.clone())).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let watch = Relay::new(Metered::new(watch, this.buffers()), this.clone(), peers.clone());
        let leases = LeasesServer::new(LeasesService::new(local.clone(), client.clone()));
        let leases = Relay::new(Metered::new(leases, this.buffers()), this.clone(), peers.clone());
        let namespaces = NamespacesServer::new(NamespacesService::new(local.clone(), client.clone()));
        let namespaces = Relay::new(Metered::new(namespaces, this.buffers()), this.clone(), peers.clone());
        let cluster = ClusterServer::new(ClusterService::new(local, client, metrics))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let kv = Relay::new(Metered::new(kv, this.buffers()), this.clone(), peers.clone());
        let cluster = Relay::new(Metered::new(cluster, this.buffers()), this.clone(), peers.clone());
        let diagnostics = DiagnosticsServer::new(DiagnosticsService(Local::new(this.clone())));
        let diagnostics = Relay::new(Metered::new(diagnostics, this.buffers()), this.clone(), peers.clone());
        let peer = PeerServer::new(PeerService::new(this.clone(), peers));
        let routes = Routes::new(health_service.max_decoding_message_size(PUBLIC_REQUEST_BYTES_MAX))
            .add_service(reflection_v1.max_decoding_message_size(PUBLIC_REQUEST_BYTES_MAX))
            .add_service(reflection_v1alpha.max_decoding_message_size(PUBLIC_REQUEST_BYTES_MAX))
            .add_service(InterceptedService::new(kv, only_this_cluster.clone()))
            .add_service(InterceptedService::new(access, only_this_cluster.clone()))
            .add_service(InterceptedService::new(partitioning, only_this_cluster.clone()))
            .add_service(InterceptedService::new(watch, only_this_cluster.clone()))
            .add_service(InterceptedService::new(leases, only_this_cluster.clone()))
            .add_service(InterceptedService::new(namespaces, only_this_cluster.clone()))
            .add_service(InterceptedService::new(diagnostics, only_this_cluster.clone()))
            .add_service(InterceptedService::new(pinned, only_this_cluster))
            .add_service(InterceptedService::new(cluster, also_while_founding))
            .add_service(
                peer.max_decoding_message_size(PEER_MESSAGE_BYTES_MAX).max_encoding_message_size(PEER_MESSAGE_BYTES_MAX),
            );
        let share = this.buffers().and_then(|buffers| u32::try_from(buffers.window_bytes).ok());
        let window_bytes = share.map_or(CONNECTION_WINDOW_BYTES, |share| share.clamp(WINDOW_BYTES_MIN, CONNECTION_WINDOW_BYTES));
        Ok(Self { gate: Gate::new(this, routes), health, window_bytes })
    }

    /// Returns the handle for reporting the services' health.
    pub(crate) fn health(&self) -> HealthReporter {
        self.health.clone()
    }

    /// Serves until `stopped` is cancelled, and then until the calls in flight have finished or the connections are closed.
    pub(crate) async fn serve(self, incoming: Incoming, stopped: CancellationToken) {
        // For connections from other nodes, `Gate` shortens this keep-alive timeout.
        let keep_alive = KeepAlive::new(KEEP_ALIVE.interval, Duration::from_millis(CLIENT_SILENCE_MS_MAX));
        let connections = incoming.into_stream().map_ok(move |connection| connection.monitored(keep_alive));
        let server = Server::builder()
            .http2_keepalive_interval(Some(keep_alive.interval))
            .http2_keepalive_timeout(Some(KeepAlive::LIBRARY_TIMEOUT))
            .initial_stream_window_size(self.window_bytes / (CONNECTION_WINDOW_BYTES / STREAM_WINDOW_BYTES))
            .initial_connection_window_size(self.window_bytes)
            .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
            .http2_max_pending_accept_reset_streams(Some(RESET_STREAMS_MAX));
        let serving = server.serve_with_incoming_shutdown(self.gate, connections, stopped.cancelled_owned());
        if let Err(error) = serving.await {
            tracing::error!(%error, "gRPC is no longer served");
        }
    }
}

/// Keeps the health service up to date until the node stops. It checks at the interval `every` until the node is ready, and
/// then less often, because the cost grows with the number of partitions.
pub(crate) async fn report_health(this: ThisNode, health: HealthReporter, every: Duration) {
    let mut told = None;
    loop {
        let ready = this.is_ready();
        if told != Some(ready) {
            let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
            for service in NAMED {
                health.set_service_status(service, status).await;
            }
            told = Some(ready);
        }
        if this.stopping().is_cancelled() {
            return;
        }
        tokio::select! {
            () = sleep(if ready { 4 * every } else { every }) => {}
            () = this.stopping().cancelled() => {}
        }
    }
}
